"""The options of a restore, and the directory that it fills.

No node may start from a half-written directory. Two things prevent that until the restore is done:

- The folder `.restore` marks the directory, and `raftlog up` refuses to start while it exists.
- The settings files of the nodes have another name, so that `raftlog start` finds none.

The mark is created first and removed last. So a later restore recognizes what an interrupted one
has left, and deletes it. A restore never deletes a directory in which a node has run.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.flushing import FLUSH_SETTINGS
from raftlog.base.ids import (
    METADATA_TOPIC,
    new_kafka_id,
)
from raftlog.base.system.files import copy_file, patiently, sync_directory
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.local.files.machine_files import start_command
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    DATA_DIRECTORY,
    FOLDER,
    OF_ONE_NODE,
    check_path,
    config_of,
    edit_properties,
    node_numbers,
    voters_of,
)
from raftlog.ops.local.monitoring.prometheus import ALERTS_FILE
from raftlog.ops.local.monitoring.prometheus import CONFIG_FILE as PROMETHEUS_FILE
from raftlog.ops.local.nodes.new_node import (
    CLIENT_PORT,
    METRICS_PORT,
    addresses_of_voters,
    prepare_node,
)
from raftlog.ops.local.up.cluster_files import NODES_DEFAULT, prepare_cluster
from raftlog.ops.local.up.first_start import MARK, FirstStart
from raftlog.ops.local.up.last_start import FILE as LAST_START_FILE
from raftlog.ops.local.up.running import LOCK_FILE, RESTORE_FOLDER, RUNNING_FILE, locked
from raftlog.ops.local.up.up_options import UpOptions
from raftlog.ops.restore.left_out import FOLDER as LEFT_OUT_FOLDER
from raftlog.ops.restore.restore_points import At

HELD_CONFIG: Final = f"{CONFIG_FILE}.restoring"
READ_ONLY: Final = "archive.read.only"
# A directory with nothing else counts as empty.
HARMLESS: Final = frozenset({LOCK_FILE, RUNNING_FILE, "lost+found"})


@dataclass(frozen=True, kw_only=True)
class RestoreOptions:
    """The options of `raftlog restore`. Raises ClientError if they are invalid."""

    archive: str  # A directory, or s3://BUCKET/PREFIX.
    directory: Path
    nodes: int | None = None
    voters: str | None = None  # ID@HOST:PORT,… for nodes that run on other machines.
    base_port: int | None = None
    host: str | None = None
    advertise: str | None = None
    secure: bool = False
    insecure: bool = False
    security: Path | None = None  # A copy of the folder `security` of the lost cluster.
    # These settings are written into the files of all nodes.
    settings: Mapping[str, str] = field(default_factory=dict)
    topics: Sequence[str] = ()
    deleted: Sequence[str] = ()
    # A time in milliseconds, or "latest": all partitions are cut at that restore point.
    at: At = None
    keep_later: bool = False  # Without `at`: the records after the restore point are kept, too.
    download: bool = False  # The new cluster has all records on its disks, and no archive.
    verify: bool = False  # Read the contents of remote segments, too.
    read_only: bool = False
    accept_loss: bool = False
    keep_expired: bool = False  # All topics with records get retention.ms=-1, so that none expires.
    drop_expired: bool = False  # The new cluster may delete such records, however many they are.
    dry_run: bool = False
    yes: bool = False  # Take the archive even from a running cluster.

    def __post_init__(self) -> None:
        object.__setattr__(self, "directory", self.directory.absolute())
        check_path(self.directory)
        if self.nodes is not None and self.nodes < 1:
            raise InvalidArgument(f"a cluster needs at least one node, not {self.nodes}")
        if self.insecure and (self.secure or self.security is not None):
            raise InvalidArgument("--insecure excludes --secure and --security")
        if self.keep_expired and self.drop_expired:
            raise InvalidArgument("--keep-expired excludes --drop-expired")
        if self.keep_later and self.at is not None:
            raise InvalidArgument("--keep-later excludes --at")
        local_options = (self.nodes, self.host, self.advertise)
        if self.voters is not None and any(value is not None for value in local_options):
            raise InvalidArgument(
                "--voters names the nodes and their machines, so it excludes --nodes, "
                "--host and --advertise"
            )
        if self.voters is not None and len(self.node_ids) != len(self.voters.split(",")):
            raise InvalidArgument(
                f"--voters {self.voters} is not ID@HOST:PORT,… with a different id for each node"
            )
        for name in self.settings:
            if name in OF_ONE_NODE or name == "controller.quorum.voters":
                raise InvalidArgument(
                    f"--set {name} would be the same for all nodes; see --nodes, --voters, "
                    "--host and --base-port"
                )
        if isinstance(self.at, int) and self.takes_over and not self.dry_run:
            raise InvalidArgument(
                "--at TIME needs --read-only or --download, "
                "so that the archive keeps the later records. --at latest does not"
            )
        if READ_ONLY in self.settings:
            raise InvalidArgument(f"use --read-only instead of --set {READ_ONLY}")

    @property
    def takes_over(self) -> bool:
        """True if the new cluster becomes the owner of the archive."""
        return not self.read_only and not self.download

    @property
    def node_ids(self) -> list[int]:
        if self.voters is not None:
            return sorted(voters_of({"controller.quorum.voters": self.voters}))
        return list(range(1, (self.nodes or NODES_DEFAULT) + 1))


class Prepared(NamedTuple):
    """The nodes' settings files, under their temporary name, and the commands that start them."""

    configs: list[Path]
    start_commands: list[str]


def check_is_empty(directory: Path) -> None:
    """Raise ClientError unless a restore may use the directory.

    It must be missing, be empty, or have only what an interrupted restore has left. Raises OSError.
    """
    names = {path.name for path in directory.iterdir()} - HARMLESS if directory.exists() else set()
    has_run = any(directory.glob(f"node-*/{DATA_DIRECTORY}/{METADATA_TOPIC}-0/*"))
    if RESTORE_FOLDER in names and not has_run:
        names -= {path.name for path in _written(directory)}
    if names:
        raise ClientError(
            f"{directory} is not empty: it has {min(names)}. A restore makes a new cluster, "
            "so choose another --dir"
        )


def _written(directory: Path) -> list[Path]:
    """Return all paths that a restore may have written, with `.restore` last.

    So if their removal is interrupted, the directory is still marked.
    """
    nodes = (config_of(directory, number).parent for number in node_numbers(directory))
    names = (FOLDER, LEFT_OUT_FOLDER, PROMETHEUS_FILE, ALERTS_FILE, LAST_START_FILE, MARK)
    files = (directory / name for name in names)
    return [*nodes, *files, *directory.glob("*.tmp"), directory / RESTORE_FOLDER]


def _remove(paths: Sequence[Path]) -> None:
    for path in paths:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


@contextlib.contextmanager
def filling(directory: Path) -> Iterator[Path]:
    """Lock the directory, and yield a folder for downloads.

    After an error, the directory is empty again. Raises ClientError, OSError.
    """
    # Check before locking, which creates a file, and again after it, when nothing can change.
    check_is_empty(directory)
    with locked(directory):
        check_is_empty(directory)
        _remove(_written(directory))
        folder = directory / RESTORE_FOLDER
        folder.mkdir(mode=0o700)
        sync_directory(str(directory))

        try:
            yield folder
        except BaseException:
            # If the cleanup fails, the mark stays, and the next restore cleans up.
            with contextlib.suppress(OSError):
                _remove(_written(directory))
            raise

        for held in directory.glob(f"node-*/{HELD_CONFIG}"):
            patiently(held.replace, held.with_name(CONFIG_FILE))
            sync_directory(str(held.parent))
        shutil.rmtree(folder)
        sync_directory(str(directory))


def ignores_case(folder: Path) -> bool:
    """Return True if the folder's file system is case-insensitive. Raises OSError."""
    (folder / "case").touch()
    return (folder / "CASE").exists()


def prepare_nodes(
    options: RestoreOptions, directory: Path, settings: Mapping[str, str], *, is_secure: bool
) -> Prepared:
    """Write the files of nodes without data.

    A secure cluster has its folder `security` already. Raises ClientError, ConfigError, OSError.
    """
    configs = [config_of(directory, number) for number in options.node_ids]
    if options.voters is not None:
        commands = _prepare_for_machines(
            options, options.voters, directory, settings, is_secure=is_secure
        )
    else:
        up_options = _up_options(options, directory, settings, is_secure=is_secure)
        prepare_cluster(up_options, warn=lambda _: None)
        FirstStart(directory).done()
        for config in configs:
            edit_properties(config, settings)
        commands = [shell_command("raftlog", "up", "--dir", directory)]
    for config in configs:
        patiently(config.replace, config.with_name(HELD_CONFIG))
    return Prepared([config.with_name(HELD_CONFIG) for config in configs], commands)


def _up_options(
    options: RestoreOptions, directory: Path, settings: Mapping[str, str], *, is_secure: bool
) -> UpOptions:
    """Raises InvalidArgument."""
    return UpOptions(
        directory=directory,
        nodes=len(options.node_ids),
        base_port=options.base_port,
        host=options.host,
        advertise=options.advertise,
        secure=is_secure,
        insecure=options.insecure,
        settings={name: settings[name] for name in FLUSH_SETTINGS if name in settings},
    )


def _prepare_for_machines(
    options: RestoreOptions,
    voters: str,
    directory: Path,
    settings: Mapping[str, str],
    *,
    is_secure: bool,
) -> list[str]:
    """Give each node a directory that is complete in itself, as `raftlog quorum init` does."""
    cluster_id = new_kafka_id()
    commands = []
    port = options.base_port
    clients = addresses_of_voters(voters, port or CLIENT_PORT, 1)
    metrics = addresses_of_voters(
        voters, METRICS_PORT if port is None else port + 2 * len(clients), 1
    )
    for node_id in options.node_ids:
        home = config_of(directory, node_id).parent
        if is_secure:
            home.mkdir()
            shutil.copytree(directory / FOLDER, home / FOLDER, copy_function=copy_file)
            sync_directory(home / FOLDER)
        overrides = {"metrics.listener": metrics[node_id], **settings}
        node = prepare_node(
            home,
            node_id=node_id,
            voters=voters,
            cluster_id=cluster_id,
            listener=clients[node_id],
            secure=is_secure,
            overrides=overrides,
        )
        if node.is_exposed and not options.insecure:
            raise InvalidArgument(
                "everybody who reaches these machines would have access; add --secure, "
                "or --insecure to allow that"
            )
        commands.append(start_command(node.config, insecure=node.is_exposed))
    _remove([directory / FOLDER])
    return commands


def check_outside(directory: Path, url: str) -> None:
    """Raise InvalidArgument if the new cluster would be inside its archive."""
    if "://" not in url and Path(os.path.realpath(directory)).is_relative_to(os.path.realpath(url)):
        raise InvalidArgument(f"{directory} is inside the archive {url}: choose another --dir")
