"""Loads a node's settings, and checks that they do not contradict each other.

The sources are the defaults, the .properties file, the environment (`RAFTLOG_LOG_DIRS` sets
`log.dirs`) and `--set`. A later source overrides an earlier one. Configs in the metadata log
override them all, unless the setting is READ_ONLY (KIP-226).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from raftlog.base.config import ignored
from raftlog.base.config.archive import check_addresses
from raftlog.base.config.flushing import FLUSH_NEVER, is_flushed_by_time
from raftlog.base.config.node import (
    ALL_DIRECTORIES,
    ASSIGNOR_NAMES,
    KEYS,
    ONLY_OVERRIDES,
    Settings,
    connection_overrides,
    key_of,
    listener_key,
)
from raftlog.base.config.security import check_mechanisms
from raftlog.base.config.types import REQUIRED
from raftlog.base.config.variables import ENVIRONMENT_PREFIX, defaults_of_container, settings_in
from raftlog.base.errors import ConfigError, InvalidConfig
from raftlog.base.text.lists import split_paths
from raftlog.base.text.names import quoted_with_hint
from raftlog.base.text.numbers import config_value
from raftlog.base.text.properties import parse_properties

PROVIDERS: Final = "config.providers"
OF_DIRECTORIES: Final = ("log.dirs", "log.dir", "metadata.log.dir")

# Matches an escaped backslash, or a single one that seems to stand before the name of a folder.
_BACKSLASH: Final = re.compile(r"\\\\|\\(?=[\w$])(?!u[0-9a-fA-F]{4})")


def load(
    file_text: str = "",
    *,
    environ: Mapping[str, str] | None = None,
    overrides: Mapping[str, str] | None = None,
    host_name: str | None = None,
) -> Settings:
    """Return the settings from a .properties file, the environment and `--set` (`overrides`).

    `host_name` is given only for a node without a file. Its id and roles then have the defaults for
    containers.

    Raises ConfigError for a setting that is unknown, missing or invalid, or that contradicts
    another one.
    """
    texts = _merged_sources(file_text, environ or {}, overrides or {})
    if host_name is not None:
        texts = defaults_of_container(texts, host_name) | texts
    _check_names(texts)

    of_listeners = {name: text for name, text in texts.items() if listener_key(name) is not None}
    values = _field_values(texts, of_listeners)
    without_effect = {
        name: text for name, text in texts.items() if name not in KEYS and name not in of_listeners
    }
    settings = Settings(
        given=frozenset(texts),
        has_file=host_name is None,
        ignored=without_effect,
        of_listeners=of_listeners,
        **values,
    )
    _check_together(settings)
    return settings


def _merged_sources(
    file_text: str, environ: Mapping[str, str], overrides: Mapping[str, str]
) -> dict[str, str]:
    """Return the unparsed value of each setting that is given, by its name."""
    try:
        texts = parse_properties(file_text)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    later = {**settings_in(environ), **overrides}
    if problem := backslash_problem(file_text, without=later):
        raise ConfigError(problem)
    texts.update(later)
    return texts


def _check_names(texts: Mapping[str, str]) -> None:
    if any(name.startswith(f"{PROVIDERS}.") for name in texts):
        raise ConfigError(
            "config providers are not supported: give such values in variables, "
            f"such as {ENVIRONMENT_PREFIX}SSL_KEY_PASSWORD"
        )
    unknown = [
        quoted_with_hint(name, (*KEYS, *ignored.NAMES)) for name in texts if key_of(name) is None
    ]
    if unknown:
        raise ConfigError(f"unknown setting{'s' if len(unknown) > 1 else ''} {', '.join(unknown)}")


def _field_values(texts: Mapping[str, str], of_listeners: Mapping[str, str]) -> dict[str, Any]:
    """Parse the given settings, and return their values by their fields in `Settings`."""
    values: dict[str, Any] = {}
    for name in texts.keys() & (KEYS.keys() | of_listeners.keys()):
        key = key_of(name)
        assert key is not None
        try:
            value = key.parse(config_value(name, texts[name]))
        except InvalidConfig as error:
            raise ConfigError(str(error)) from None
        except ValueError as error:
            raise ConfigError(f"setting {name!r}: {error}") from None
        # A setting of one listener has no field. It is parsed here only to validate it.
        if key.field:
            values[key.field] = value

    if values.get("log_dir") is not None and "log_dirs" not in values:
        values["log_dirs"] = (values["log_dir"],)
    if is_flushed_by_time(texts):
        values["log_flush_interval_messages"] = FLUSH_NEVER
    if values.get("security_inter_broker_protocol") is not None:
        values.setdefault("inter_broker_listener_name", values["security_inter_broker_protocol"])
    if values.get("authorizer_class_name"):
        values.setdefault("schema_registry_acls_enable", True)
    for name, key in KEYS.items():
        if key.default is REQUIRED and key.field not in values:
            raise ConfigError(f"setting {name!r} is missing")
    return values


def backslash_problem(file_text: str, *, without: Collection[str] = ()) -> str | None:
    """Return an error if a Windows path in a .properties file loses its backslashes, or None.

    Such a file reads a backslash as an escape. The settings in `without` are not checked, because
    another source overrides them. Raises ValueError.
    """
    read = parse_properties(file_text)
    meant = parse_properties(_BACKSLASH.sub(r"\\\\", file_text))
    unused = {*without, "log.dir"} if "log.dirs" in (*read, *without) else without
    for name in (name for name in OF_DIRECTORIES if name not in unused):
        for path in split_paths(read.get(name, "")):
            if not path.startswith("/") and path not in split_paths(meant.get(name, "")):
                return _lost_backslashes(path)
    return None


def _lost_backslashes(path: str) -> str:
    return (
        f"the directory {path!r} seems to have lost its backslashes: in a .properties file, "
        "write / or \\\\ for each"
    )


def _check_paths(settings: Settings) -> None:
    for path in (*settings.log_dirs, settings.metadata_directory):
        if re.match(r"[A-Za-z]:([^/\\]|.*[\t\r\f])", path):
            raise ConfigError(_lost_backslashes(path))
        if path.startswith(('"', "~/")):
            raise ConfigError(
                f"the directory {path!r} begins with a quote or ~, which only a shell replaces: "
                "write the whole path, or ./ before it"
            )


def _check_together(settings: Settings) -> None:
    _check_groups(settings)
    check_addresses(settings)
    _check_connection_limits(settings)
    _check_roles_and_voters(settings)
    _check_listeners(settings)
    _check_directories(settings)


def _check_connection_limits(settings: Settings) -> None:
    overrides = settings.max_connections_per_ip_overrides
    if settings.max_connections_per_ip == 0 and not connection_overrides(overrides):
        raise ConfigError(f"setting {ONLY_OVERRIDES}")


def _check_roles_and_voters(settings: Settings) -> None:
    roles = set(settings.process_roles)
    if not roles or not roles <= {"broker", "controller"}:
        raise ConfigError(
            "setting 'process.roles' must be broker, controller or both, "
            f"not {','.join(settings.process_roles)!r}"
        )
    voters = settings.voters
    if not settings.controller_bootstrap_addresses and not voters:
        raise ConfigError(
            "one of the settings 'controller.quorum.voters' and "
            "'controller.quorum.bootstrap.servers' must name the controllers"
        )
    if len({voter.node_id for voter in voters}) != len(voters):
        raise ConfigError("setting 'controller.quorum.voters' has a node id twice")
    is_voter = any(voter.node_id == settings.node_id for voter in voters)
    if voters and settings.is_controller != is_voter:
        raise ConfigError(
            f"node {settings.node_id} must be in 'controller.quorum.voters' if it is a "
            "controller, and only then"
        )


def _check_listeners(settings: Settings) -> None:
    names = [endpoint.listener for endpoint in settings.endpoints]
    has_controller_listener = not set(names).isdisjoint(settings.controller_listener_names)
    if settings.is_controller and not settings.voters and has_controller_listener:
        # The property raises ConfigError if other controllers can't connect to the address.
        _ = settings.controller_endpoint
    if len(set(names)) != len(names):
        raise ConfigError("setting 'listeners' has a listener twice")
    if settings.is_controller and not has_controller_listener:
        raise ConfigError("a controller needs one of 'controller.listener.names' in 'listeners'")
    if settings.is_broker and settings.inter_broker_listener_name not in names:
        raise ConfigError(
            f"'inter.broker.listener.name' {settings.inter_broker_listener_name!r} is "
            "not in 'listeners'"
        )
    for endpoint in settings.advertised_endpoints if settings.is_broker else ():
        if endpoint.host in ("0.0.0.0", "::"):
            raise ConfigError(
                f"clients cannot connect to {endpoint.host}: set 'advertised.listeners'"
            )
    for name in names:
        if settings.protocol_of(name).has_sasl:
            check_mechanisms(name, settings.for_listener(name).sasl_enabled_mechanisms)


def _check_directories(settings: Settings) -> None:
    if not settings.log_dirs:
        raise ConfigError("setting 'log.dirs' must name a directory")
    _check_paths(settings)
    if problem := cordon_problem(settings, settings.cordoned_log_dirs):
        raise ConfigError(f"setting {problem}")


def cordon_problem(settings: Settings, cordoned_log_dirs: Collection[str]) -> str | None:
    """Return what is wrong with a value of cordoned.log.dirs, or None."""
    cordoned = set(cordoned_log_dirs)
    unknown = sorted(cordoned - {*settings.log_dirs, ALL_DIRECTORIES})
    if unknown:
        return f"'cordoned.log.dirs' must name directories of log.dirs, not {unknown[0]!r}"
    if ALL_DIRECTORIES in cordoned and len(cordoned) > 1:
        return "'cordoned.log.dirs' must be * or a list of directories, not both"
    return None


def _check_groups(settings: Settings) -> None:
    members = ("session_timeout_ms", "heartbeat_interval_ms")
    records = ("record_lock_duration_ms", "delivery_count_limit", "partition_max_record_locks")
    for group_type, names in (("consumer", members), ("share", (*members, *records))):
        for name in names:
            low = getattr(settings, f"group_{group_type}_min_{name}")
            value = getattr(settings, f"group_{group_type}_{name}")
            high = getattr(settings, f"group_{group_type}_max_{name}")
            if not low <= value <= high:
                setting = f"group.{group_type}.{name.replace('_', '.')}"
                raise ConfigError(
                    f"setting {setting!r} must be between {low} and {high} (its minimum and "
                    f"maximum settings), not {value}"
                )
        session_ms = getattr(settings, f"group_{group_type}_session_timeout_ms")
        interval_ms = getattr(settings, f"group_{group_type}_heartbeat_interval_ms")
        if interval_ms >= session_ms:
            raise ConfigError(
                f"setting 'group.{group_type}.heartbeat.interval.ms' must be below "
                f"'group.{group_type}.session.timeout.ms'"
            )
    unknown = set(settings.group_consumer_assignors) - set(ASSIGNOR_NAMES)
    if unknown or not settings.group_consumer_assignors:
        raise ConfigError(
            f"setting 'group.consumer.assignors' must name some of {', '.join(ASSIGNOR_NAMES)}"
        )
