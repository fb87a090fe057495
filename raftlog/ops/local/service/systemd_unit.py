"""The systemd unit of a node, a machine, `raftlog up` or a file of jobs, for `raftlog service`.

Source: systemd.service(5), systemd.exec(5), systemd.syntax(7).
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from raftlog.base import compiled
from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError
from raftlog.base.system import service_manager
from raftlog.base.system.permissions import owner_name, private_parent
from raftlog.base.text.shell import shell_command
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.children.variables_file import variables_path
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.node.server.run import EXIT_USAGE, exposed_addresses
from raftlog.ops.local.files.archive_options import ENVIRONMENT, KEY_VARIABLES
from raftlog.ops.local.files.machine_files import checked_configs, machine_to_run
from raftlog.ops.local.files.moved_paths import corrected_settings, prepared_directory
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    FOLDER,
    config_of,
    prepared_nodes,
    read_properties,
)
from raftlog.ops.local.up.last_start import read_last_start, was_started
from raftlog.ops.local.up.local_jobs import JOBS_FILE
from raftlog.ops.local.up.running import last_services_of, process_of
from raftlog.ops.local.up.side_services import CONSOLE, REGISTRY

# More than the node's own limits for handing over leadership and flushing its logs.
STOP_TIMEOUT_S: Final = 660
# Everybody can read a unit, so the keys for the archive are in this file of the node's directory.
KEYS_FILE: Final = "archive.env"
USER_DEFAULT: Final = "raftlog"
# The unit of a node, a machine or `raftlog up`. `own_settings` are lines that only one of them has.
UNIT: Final = """\
# {title}. Save this as /etc/systemd/system/raftlog.service. Then, as root:
{steps}

[Unit]
Description=raftlog {name}
Wants=network-online.target
After=network-online.target
RequiresMountsFor={mounts}
# Never give up: other nodes may be down for a long time.
StartLimitIntervalSec=0

[Service]
Type=notify
User={user}
WorkingDirectory={directory}
{own_settings}ExecStart={command}
SyslogIdentifier=raftlog
NoNewPrivileges=yes
LimitNOFILE=524288
# After a crash, a node checks its logs before it has started, which can take long.
TimeoutStartSec=infinity
# The watchdog is off while a node starts or stops.
WatchdogSec=60
Restart=on-failure
RestartSec=5
# A restart can't fix wrong settings or directories, and must not bring back a replaced node.
RestartPreventExitStatus={final_status}
# A node hands over leadership and flushes its logs.
TimeoutStopSec={stop_s}
KillMode=mixed

[Install]
WantedBy=multi-user.target
"""
CLUSTER_SETTINGS: Final = """\
# If one node or job runs out of memory, only that one is started again.
OOMPolicy=continue
# Write the variables of jobs into this file, NAME=VALUE on each line, with mode 0600.
# The user of this service must own it, so that `systemctl reload` can read it again.
EnvironmentFile=-{jobs_variables}
ExecReload={reload}
"""
CLUSTER_NOTE: Final = (
    "# That user must be able to read the files that jobs name, and to write their tables."
)
JOBS_UNIT: Final = """\
# Jobs of raftlog. Save this as /etc/systemd/system/raftlog-jobs.service. Then, as root:
#   {create_user}
#   systemctl enable --now raftlog-jobs
# That user must be able to read the files that the jobs name, and to write their tables.

[Unit]
Description=raftlog jobs
Wants=network-online.target
After=network-online.target raftlog.service
RequiresMountsFor={mounts}
StartLimitIntervalSec=0

[Service]
User={user}
# Write the variables of the jobs into this file, NAME=VALUE on each line, with mode 0600.
# The user of this service must own it, so that `systemctl reload` can read it again.
EnvironmentFile=-{variables}
ExecStart={command}
ExecReload={reload}
SyslogIdentifier=raftlog-jobs
NoNewPrivileges=yes
Restart=always
RestartSec=5
# If one job runs out of memory, only that job is started again.
OOMPolicy=continue
KillMode=mixed

[Install]
WantedBy=multi-user.target
"""


def unit_of(place: Path, *, user: str, insecure: bool = False, python: str = sys.executable) -> str:
    """Return the unit of the node or machine in a directory, or of a .properties file.

    Raises ClientError if a node would not start.
    """
    _check_system(user)
    config = _config_at(Path(os.path.abspath(place)))
    home = config.parent
    machine = machine_to_run(home) if place.is_dir() else None
    nodes = [
        _checked_settings(path, insecure=insecure)
        for path in (checked_configs(home) if machine else [config])
    ]

    settings = nodes[0]
    name = f"machine {machine}" if machine else f"node {settings.node_id}"
    logs = _log_directories(nodes, home)
    directories = list(dict.fromkeys([home, *logs]))
    _check_paths(python, config, *directories)

    arguments = ["start", "-c", str(home if machine else config)]
    if insecure:
        arguments.append("--insecure")
    own_directories = dict.fromkeys(_own_directories(config, settings, logs))
    return UNIT.format(
        title=f"{name[0].upper()}{name[1:]} of raftlog",
        name=name.replace("%", "%%"),
        steps=_steps(_handover(user, own_directories)),
        mounts=_words(map(str, directories)),
        user=user,
        directory=_working_directory(home),
        own_settings=_compiled_modules() + _keys_of_archive(nodes, home),
        command=_command_line(python, arguments),
        final_status=EXIT_USAGE,
        stop_s=STOP_TIMEOUT_S,
    )


def is_cluster(place: Path) -> bool:
    """Return whether a path is the directory of `raftlog up`."""
    return was_started(place) and not (place / CONFIG_FILE).exists()


def cluster_unit_of(
    place: Path, *, user: str | None = None, insecure: bool = False, python: str = sys.executable
) -> str:
    """Return the unit that runs `raftlog up`, with the console and registry of its last start.

    The default user is the owner of the directory, unless that is root. Raises ClientError if a
    node would not start.
    """
    home = Path(os.path.abspath(place))
    owner = owner_name(home)
    if user is None:
        user = owner or USER_DEFAULT
    _check_system(user)
    configs = [config_of(home, number) for number in prepared_nodes(home)]
    if not configs:
        raise ClientError(f"{home} has no nodes: create the cluster with `raftlog up`")
    nodes = [_checked_settings(config, insecure=insecure) for config in configs]
    archives = [Path(url) for node in nodes if (url := node.archive_url) and "://" not in url]
    others = [*_log_directories(nodes, home), *archives]
    directories = [home, *dict.fromkeys(path for path in others if not path.is_relative_to(home))]
    _check_paths(python, *directories)

    steps = _steps([] if user == owner else _handover(user, directories))
    cluster_settings = CLUSTER_SETTINGS.format(
        jobs_variables=_file_pattern(variables_path(home / JOBS_FILE)),
        reload=_command_line(python, ["jobs", "reload", "--dir", str(home)]),
    )
    return UNIT.format(
        title="A cluster of `raftlog up`",
        name="cluster",
        steps=f"{steps}\n{CLUSTER_NOTE}",
        mounts=_words(map(str, directories)),
        user=user,
        directory=_working_directory(home),
        own_settings=cluster_settings + _compiled_modules() + _keys_of_archive(nodes, home),
        command=_command_line(python, _up_arguments(home, insecure=insecure)),
        final_status=EXIT_USAGE,
        stop_s=STOP_TIMEOUT_S,
    )


def cluster_warnings(place: Path, *, user: str | None, python: str = sys.executable) -> list[str]:
    """Return what to do before the unit of `cluster_unit_of` is started. Raises ClientError."""
    home = Path(os.path.abspath(place))
    found = []
    if process_of(home) is not None:
        down = shell_command("raftlog", "down", "--dir", place)
        found.append(f"this cluster is running: stop it with `{down}` before you start the unit")
    last = read_last_start(home)
    overridden = () if last is None else last.overridden
    files = [read_properties(config_of(home, number)) for number in prepared_nodes(home)]
    if missing := [name for name in overridden if any(name not in file for file in files)]:
        found.append(
            f"the last `raftlog up` had --set {', '.join(missing)}, but the unit does not: "
            f"write these settings into {home}/node-*/{CONFIG_FILE} before you start it"
        )
    for path, fix in (
        (home, "move the cluster's directory"),
        (Path(python), "install raftlog and its Python"),
    ):
        if user != "root" and (parent := private_parent(path)):
            found.append(
                f"the service can't reach {path}, because only root may enter {parent}: "
                f"{fix} elsewhere, such as below /srv, and repeat this command"
            )
    return found


def _up_arguments(home: Path, *, insecure: bool) -> list[str]:
    arguments = ["up", "--dir", str(home)]
    services = last_services_of(home)
    if services is not None and CONSOLE not in services:
        arguments.append("--no-console")
    if services is not None and REGISTRY in services:
        arguments.append("--registry")
    if insecure:
        arguments += ["--set", "allow.insecure.listeners=true"]
    return arguments


def jobs_unit_of(file: Path, *, user: str, python: str = sys.executable) -> str:
    """Return the unit that runs a file of jobs. Raises ClientError."""
    _check_system(user)
    file = Path(os.path.abspath(file))
    _check_paths(python, file)
    return JOBS_UNIT.format(
        create_user=_user_creation(user),
        mounts=_words([str(file.parent)]),
        user=user,
        variables=_file_pattern(variables_path(file)),
        reload=_command_line(python, ["jobs", "reload", str(file)]),
        command=_command_line(python, ["jobs", "run", str(file)]),
    )


def _check_system(user: str) -> None:
    if not service_manager.HAS_SYSTEMD:
        raise ClientError(
            "a unit for systemd needs Linux: run this command on the machine of the node"
        )
    # systemd also accepts names such as anna.smith and anna@example.com.
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_.@-]{0,254}", user):
        raise InvalidArgument(
            f"--user {user!r} is not the name of a user: "
            "it begins with a letter or _, and has only letters, digits, and _ . @ -"
        )


def _check_paths(*paths: Path | str) -> None:
    for path in map(str, paths):
        if re.search(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]", path):
            raise ClientError(
                f"systemd can't use the path {path!r}: it has a control character, or is not UTF-8"
            )


def _log_directories(nodes: Iterable[Settings], home: Path) -> list[Path]:
    return [
        Path(os.path.normpath(home / path))
        for node in nodes
        for path in (*node.log_dirs, node.metadata_directory)
    ]


def _working_directory(home: Path) -> str:
    """This setting can't be quoted. A final slash protects a trailing space or backslash."""
    return str(home).replace("%", "%%") + ("/" if str(home).endswith((" ", "\\")) else "")


def _compiled_modules() -> str:
    """Return the line that gives the nodes the compiled modules of this command, if it has any."""
    if not os.environ.get(compiled.VARIABLE):
        return ""
    if compiled.is_turned_off():
        return f"Environment={compiled.VARIABLE}={compiled.OFF}\n"
    path = os.path.abspath(compiled.home())
    _check_paths(path)
    return "Environment=" + _words([f"{compiled.VARIABLE}={path}"]) + "\n"


def _steps(preparation: list[str]) -> str:
    """Return the comment with the commands that root runs to start the service."""
    return "\n".join(f"#   {step}" for step in [*preparation, "systemctl enable --now raftlog"])


def _handover(user: str, directories: Iterable[Path]) -> list[str]:
    """Return the commands that create a user, and make it the owner of the directories."""
    return [_user_creation(user), shell_command("chown", "-R", f"{user}:", *directories)]


def _user_creation(user: str) -> str:
    return shell_command(
        "useradd", "--system", "--user-group", "--shell", "/usr/sbin/nologin", user
    )


def _command_line(python: str, arguments: list[str]) -> str:
    words = raftlog_command(*arguments, python=python)
    # systemd refuses or changes these characters in the name of a program, but not in arguments.
    if re.search(r"""["'\\$]""", python):
        words = ["/bin/sh", "-c", 'exec "$@"', "sh", *words]
    return _words(word.replace("$", "$$") for word in words)


def _file_pattern(path: Path) -> str:
    """Return a path for EnvironmentFile, which takes a glob pattern and can't be quoted."""
    return re.sub(r"([*?\[\\])", r"\\\1", str(path)).replace("%", "%%")


def _keys_of_archive(nodes: Iterable[Settings], home: Path) -> str:
    """Return the lines that give the nodes the variables for their archive, if they need any."""
    if all(node.archive_s3_credentials != ENVIRONMENT for node in nodes):
        return ""
    path = _file_pattern(home / KEYS_FILE)
    return (
        f"# Write {' and '.join(f'{name}=VALUE' for name in KEY_VARIABLES)} into this file, "
        f"a line each, with mode 0600.\nEnvironmentFile={path}\n"
    )


def _checked_settings(config: Path, *, insecure: bool) -> Settings:
    """Return the settings of a node. Raises ClientError if it would not start."""
    try:
        settings = load(overrides=corrected_settings(config))
    except ConfigError as error:
        raise ClientError(f"{config}: {error}") from None
    if insecure or settings.allow_insecure_listeners:
        return settings
    if exposed := exposed_addresses(settings):
        raise InvalidArgument(
            f"everybody who can reach {' and '.join(exposed)} would have access, "
            "so the node starts only with --insecure"
        )
    return settings


def _own_directories(config: Path, settings: Settings, logs: list[Path]) -> list[Path]:
    """Return the directories that the node's user must own.

    The directory of the settings may be /etc, so it is included only if it was prepared for the
    node.
    """
    home = config.parent
    prepared = prepared_directory(config)
    if (
        config.name != CONFIG_FILE
        or prepared is None
        or (prepared != home and not home.name.startswith("node-"))
    ):
        return logs
    # The nodes of `raftlog up` share the folder `security` of their cluster.
    is_shared = (
        prepared != home
        and Path(settings.ssl_truststore_location or "").parent == prepared / FOLDER
    )
    return [
        home,
        *(path for path in logs if not path.is_relative_to(home)),
        *([prepared / FOLDER] if is_shared else []),
    ]


def _config_at(place: Path) -> Path:
    if place.is_file():
        return place
    if (place / CONFIG_FILE).is_file():
        return place / CONFIG_FILE
    if numbers := prepared_nodes(place):
        raise InvalidArgument(
            f"`raftlog up` has not run in {place}, so a unit runs one node of it: "
            f"name {config_of(place, numbers[0]).parent}"
        )
    raise ClientError(
        f"{place} has no {CONFIG_FILE}: prepare the node with `raftlog quorum init` or "
        "`raftlog cluster add`"
    )


def _words(words: Iterable[str]) -> str:
    """Return a value from which systemd reads exactly these words."""
    quoted = (
        word if re.fullmatch(r"[\w/.=-]+", word) else '"' + re.sub(r'(["\\])', r"\\\1", word) + '"'
        for word in words
    )
    return " ".join(quoted).replace("%", "%%")
