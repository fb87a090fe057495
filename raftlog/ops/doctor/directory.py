"""Reads the facts from the files of a node, which may be running. Nothing is changed.

Only a running cluster knows which brokers are up and which replicas are in sync. So here all
brokers and replicas count as working.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.loading import backslash_problem, load
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import KEYS, TopicConfig
from raftlog.base.config.types import text_of
from raftlog.base.errors import ConfigError, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.system.file_systems import free_inodes_of, is_read_only, space_of
from raftlog.base.text.properties import read_text
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.ops.datadir.disks import losses
from raftlog.ops.datadir.metadata_damage import damaged_identity_files
from raftlog.ops.datadir.stored import (
    PartitionFiles,
    StoredMetadata,
    identity_of,
    is_damaged,
    is_log_directory,
    is_of_raftlog,
    partitions_in,
    read_metadata,
)
from raftlog.ops.local.files.machine_files import configs_in, why_not_all_start
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    DATA_DIRECTORY,
    META_PROPERTIES,
    config_of,
    log_directories,
    read_properties,
    remembered_cluster_id,
)
from raftlog.ops.local.up.last_start import read_last_start
from raftlog.ops.local.up.lost_nodes import GoneNodes, gone_nodes, replace_command
from raftlog.ops.local.up.running import RESTORE_FOLDER
from raftlog.ops.local.up.unready_nodes import DECIDING_SETTINGS, why_never_ready

from .archive import damages_of_archive
from .aside import set_aside_in_directory
from .certificates import damages_of_addresses
from .checks.disk_limits import HORIZONS_S
from .checks.settings import TOPIC_SETTINGS
from .facts import (
    Broker,
    Clock,
    Damage,
    Directory,
    Facts,
    Growth,
    Partition,
    Replica,
    Setting,
    kept_on_disk,
)
from .findings import listed, some, verb
from .growth import unlimited_topics
from .metadata_files import damages_of_controller, repairable
from .stored_quorum import StoredController, quorum_damages
from .topic_ids import damaged_topic_ids

# The settings of a node without a usable .properties file. No check takes them for facts.
UNKNOWN_NODE: Final = (
    "node.id=0\ncontroller.quorum.voters=0@127.0.0.1:1\n"
    "listeners=PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1"
)

WITHOUT_IDENTITY: Final = (
    "The node can't use the directory without it. Keep the logs, and write the file again: "
    "version=1, node.id, the cluster.id "
    "of the other nodes, and the directory.id that the node's registration in the metadata log has."
)


class NodeFiles(NamedTuple):
    """A node: its .properties file if there is one, and its log directories."""

    config: Path | None
    directories: tuple[Path, ...]


@dataclass
class _Collected:
    """What has been read from the nodes so far."""

    damages: list[Damage] = field(default_factory=list)
    directories: list[Directory] = field(default_factory=list)
    controllers: list[StoredController] = field(default_factory=list)
    metadata: list[StoredMetadata] = field(default_factory=list)  # The newest of each node.
    brokers: list[Settings] = field(default_factory=list)  # Only the settings that are known.
    unseen: set[str] = field(default_factory=set)  # Defaults of topics that no file has.


def read_directory(path: Path) -> Facts:
    """Read the facts about one node, or about all nodes of a machine or of `raftlog up`.

    Raises ClientError.
    """
    facts = Facts()
    found = _Collected()
    try:
        if (path / RESTORE_FOLDER).exists():
            return Facts(damages=[_unfinished_restore(path)])
        nodes = nodes_in(path)
        facts.is_raftlog = any(is_of_raftlog(place) for node in nodes for place in node.directories)
        for node in nodes:
            _read_node(node, facts, found)

        newest = max(found.metadata, key=lambda each: each.image.offset)
        found.damages += _damages_of_brokers(path, found, newest)
        of_controllers = [
            damage
            for controller in found.controllers
            for damage in damages_of_controller(path, controller)
        ]
        gone = _find_gone_nodes(path, found.damages)
        gone_controllers = [_gone_controller(path, number) for number in gone.controllers]
        facts.damages = [
            *mixed_clusters(nodes),
            *quorum_damages(path, [*found.controllers, *gone_controllers]),
            *of_controllers,
            *found.damages,
        ]
    except OSError as error:
        raise file_error(error.filename or path, error) from None
    except StorageError as error:
        raise ClientError(str(error)) from None
    facts.directories = found.directories
    add_metadata(facts, newest, next(iter(found.brokers), None), found.unseen)
    if found.unseen:
        facts.notes.append(
            f"the default of {', '.join(sorted(found.unseen))} is not checked, because it came "
            "from `raftlog up --set`: run `raftlog doctor` without a directory"
        )
    return facts


def _unseen_defaults(node: NodeFiles) -> Iterator[str]:
    """Yield the settings of topics whose default the last `raftlog up` had on its command line."""
    with contextlib.suppress(ClientError):
        if node.config is not None and (
            last := read_last_start(node.config.absolute().parent.parent)
        ):
            for name in TOPIC_SETTINGS:
                if any(synonym.setting in last.overridden for synonym in KEYS[name].synonyms):
                    yield name


def _unfinished_restore(path: Path) -> Damage:
    meaning = (
        "The cluster does not start. Unless `raftlog restore` is still running, "
        "repeat that command."
    )
    return Damage(f"the restore into {path} has not finished", meaning, path=str(path))


def _find_gone_nodes(path: Path, damages: list[Damage]) -> GoneNodes:
    """Return the nodes that are gone from the directory of `raftlog up`, and report them."""
    meaning = "`raftlog up` does not start the cluster."
    try:
        gone = gone_nodes(path)
    except ClientError as error:  # For example, `up.json` is damaged.
        damages.append(Damage(str(error), meaning, path=str(path)))
        return GoneNodes()
    if gone.numbers:
        damages.append(
            Damage(
                f"the files of {listed(gone.numbers, 'node')} are missing in {path}",
                f"{meaning} Put the files back, or mount their disk.",
                replace_command(path, gone.numbers),
                "if they are lost; recover a lost quorum first",
                str(path),
            )
        )
    return gone


def _gone_controller(path: Path, number: int) -> StoredController:
    """Return a controller without settings. Its metadata log may still be in the usual place."""
    place = config_of(path, number).with_name(DATA_DIRECTORY)
    return StoredController(number, place, read_metadata(place), None)


def _read_node(node: NodeFiles, facts: Facts, found: _Collected) -> None:
    """Read the settings, the metadata and the log directories of one node."""
    settings = settings_of(node, facts, found.damages)
    # With wrongly written paths, the directories seem to be missing although no disk has failed.
    if not _has_wrong_paths(node):
        paths = tuple(map(str, node.directories))
        settings_apply = node.config is not None and settings.log_dirs == paths
        found.damages += conflicts(node, settings if settings_apply else None)

    stored = [(place, read_metadata(place)) for place in node.directories if place.is_dir()]
    newest = max(
        (metadata for _, metadata in stored),
        key=lambda metadata: metadata.image.offset,
        default=StoredMetadata(),
    )
    found.metadata.append(newest)
    found.unseen.update(_unseen_defaults(node))
    if _is_known(settings) and settings.is_broker:
        found.brokers.append(settings)
    facts.stored_archive_url = facts.stored_archive_url or settings.archive_url
    found.controllers += controller_of(node, settings, stored)

    for place, _ in stored:
        files = partitions_in(place)
        found.directories.append(directory_of(place, files, settings, newest, found.unseen))
        found.damages += damages_in(place, files)
        found.damages += damaged_topic_ids(place, files, newest.image)
        set_aside = set_aside_in_directory(place, newest.image, found.damages)
        facts.set_aside = [*(facts.set_aside or ()), set_aside]


def _damages_of_brokers(path: Path, found: _Collected, newest: StoredMetadata) -> Iterator[Damage]:
    """Report brokers that can't start together on one machine, and problems of their archive."""
    if (path / CONFIG_FILE).exists():
        for text in why_not_all_start(path):
            yield Damage(text, "Not all brokers of this machine can start.", path=str(path))
    yield from _never_ready(path)
    yield from damages_of_archive(found.brokers, newest.image)


def _never_ready(path: Path) -> Iterator[Damage]:
    """Report the settings that `raftlog up` refuses, if this is its directory."""
    with contextlib.suppress(ClientError):  # `_find_gone_nodes` reports it.
        last = read_last_start(path)
        if last is not None and set(last.overridden).isdisjoint(DECIDING_SETTINGS):
            for config, why in why_never_ready(path, {}):
                yield Damage(why, "`raftlog up` does not start the cluster.", path=str(config))


def nodes_in(path: Path) -> list[NodeFiles]:
    """Return the nodes whose files are in a directory.

    That is the directory of `raftlog up`, of one node or of one machine, or a log directory.

    Raises ClientError, OSError.
    """
    if not path.is_dir():
        raise ClientError(
            f"{path} is a file, not the directory of a node"
            if path.exists()
            else f"{path}: no such directory"
        )
    configs = (
        configs_in(path)
        if (path / CONFIG_FILE).exists()
        else sorted(path.glob(f"node-*/{CONFIG_FILE}"))
    )
    if configs:
        return [NodeFiles(config, _log_directories(config)) for config in configs]
    if is_log_directory(path):
        return [NodeFiles(None, (path,))]
    raise ClientError(
        f"{path} is not the directory of a node: it has neither {CONFIG_FILE} nor {META_PROPERTIES}"
    )


def _log_directories(config: Path) -> tuple[Path, ...]:
    """Return the directories that the settings name, or the default one if the node was moved."""
    named = log_directories(read_properties(config))
    usual = config.parent / DATA_DIRECTORY
    was_moved = not any(place.exists() for place in named) and usual.exists()
    return (usual,) if was_moved else tuple(named)


def _has_wrong_paths(node: NodeFiles) -> bool:
    return node.config is not None and backslash_problem(read_text(node.config)) is not None


@functools.cache
def _defaults() -> Settings:
    return load(UNKNOWN_NODE)


def _is_known(settings: Settings) -> bool:
    return settings != _defaults()


def settings_of(node: NodeFiles, facts: Facts, damages: list[Damage]) -> Settings:
    """Return the settings of a node, or the defaults if it has none that raftlog accepts."""
    if node.config is not None:
        try:
            settings = load(read_text(node.config))
            facts.address_damages = [
                *facts.address_damages,
                *damages_of_addresses(node.config, settings),
            ]
            return settings
        except ConfigError as error:
            if facts.is_raftlog or _has_wrong_paths(node):
                text = f"the node can't start: {error}"
                damages.append(
                    Damage(
                        text,
                        "Correct the file.",
                        "raftlog docs configuration",
                        "lists all settings",
                        str(node.config),
                    )
                )
    return load(UNKNOWN_NODE)


def controller_of(
    node: NodeFiles, settings: Settings, stored: Sequence[tuple[Path, StoredMetadata]]
) -> list[StoredController]:
    """Return a list with the node if it is a controller or may be one, or else an empty list."""
    is_known = _is_known(settings)
    if is_known and not settings.is_controller:
        return []
    if is_known and settings.metadata_log_dir:
        place = Path(settings.metadata_log_dir)
        stored = [(place, read_metadata(place))]
    if not is_known and not stored:
        return []

    by_place = dict(stored)
    place = max(
        by_place,
        key=lambda each: by_place[each].image.offset,
        default=Path(settings.metadata_directory),
    )
    metadata = by_place.get(place, StoredMetadata())
    known_settings = settings if is_known else None
    return [StoredController(_owner_of(place, settings), place, metadata, known_settings)]


def mixed_clusters(nodes: Sequence[NodeFiles]) -> Iterator[Damage]:
    """Report nodes of one directory that belong to different clusters."""
    clusters: dict[str, list[int]] = {}
    for place in (place for node in nodes for place in node.directories[:1]):
        with contextlib.suppress(ValueError):
            if (identity := identity_of(place)) is not None:
                clusters.setdefault(identity.cluster_id, []).append(identity.node_id)
    if len(clusters) > 1:
        text = "wrong cluster id: " + ", ".join(
            f"{listed(ids, 'node')} in cluster {cluster}" for cluster, ids in clusters.items()
        )
        yield Damage(
            text,
            (
                "These nodes refuse each other. "
                "Move the data of those that belong to another cluster away."
            ),
            is_cause=True,
        )


# --- metadata -------------------------------------------------------------------------------------


def add_metadata(
    facts: Facts, stored: StoredMetadata, settings: Settings | None, unseen: Collection[str] = ()
) -> None:
    """Add what the cluster has agreed on: its brokers, its topics and their settings."""
    image = stored.image
    now_ms = time.time_ns() // 1_000_000
    facts.clocks = (
        [Clock("the controller that wrote the metadata log", stored.newest_ms - now_ms)]
        if stored.newest_ms > now_ms
        else []
    )
    if stored.is_newer:
        reason = "a later release has written the metadata log"
        facts.unknown |= dict.fromkeys(("brokers", "partitions", "topic_settings"), reason)
        return
    if not image.brokers:
        return
    endpoints = {
        node: next(iter(broker.endpoints.values()), None) for node, broker in image.brokers.items()
    }
    facts.brokers = {
        node: Broker(node, endpoint.host if endpoint else "", endpoint.port if endpoint else 0)
        for node, endpoint in endpoints.items()
    }
    facts.machines = {
        node: broker.machine
        for node, broker in image.brokers.items()
        if isinstance(broker.machine, str)
    }
    facts.partitions = [
        Partition(
            TopicPartition(name, number),
            partition.replicas[0],
            partition.replicas,
            partition.replicas,
        )
        for name, topic in image.topics.items()
        for number, partition in topic.partitions.items()
        if set(partition.replicas) <= image.brokers.keys()
    ]
    if settings is not None:
        settings = BrokerConfigs.of(settings, image, settings.node_id).in_force()
    usual = topic_settings(settings, {}, unseen)
    facts.topic_settings = {
        name: topic_settings(settings, own, unseen) if (own := image.topic_configs(name)) else usual
        for name in image.topics
    }


def topic_settings(
    settings: Settings | None, own: Mapping[str, str], unseen: Collection[str] = ()
) -> dict[str, Setting]:
    """Return the settings of a topic. Without those of a broker, only its own are known."""
    config = TopicConfig.resolve(settings or _defaults(), own)
    return {
        name: Setting(
            text_of(getattr(config, KEYS[name].field)) or "", "topic" if name in own else "default"
        )
        for name in TOPIC_SETTINGS
        if name in own or (settings is not None and name not in unseen)
    }


# --- log directories ------------------------------------------------------------------------------


def conflicts(node: NodeFiles, settings: Settings | None) -> Iterator[Damage]:
    """Report log directories that are missing, or belong to other nodes or clusters."""
    expected = None if node.config is None else read_properties(node.config).get("node.id")
    node_id = int(expected) if expected is not None and expected.isdecimal() else None
    damaged = [
        damage for place in node.directories for damage in damaged_identity_files(place, node_id)
    ]
    yield from map(repairable, damaged)
    # The node repairs the meta.properties of these directories, so they need no other report.
    rebuilt = {
        Path(damage.path).parent for damage in damaged if Path(damage.path).name == META_PROPERTIES
    }
    lost = [
        loss
        for loss in losses([str(place) for place in node.directories], settings)
        if Path(loss.path) not in rebuilt
    ]
    for loss in lost:
        yield Damage(loss.text, loss.remedy, loss.command, loss.when, loss.path)

    if node.config is not None and node.directories and not rebuilt:
        has_identity = any((place / META_PROPERTIES).exists() for place in node.directories)
        if not has_identity:
            yield _without_any_identity(node.config, node.directories, settings)
            return
    places = [place for place in node.directories if place not in rebuilt]
    yield from _wrong_identities(node, places, expected, reported={loss.path for loss in lost})


def _without_any_identity(
    config: Path, directories: Sequence[Path], settings: Settings | None
) -> Damage:
    """Describe a node that has no meta.properties in any log directory."""
    first, *others = directories
    cluster_id = remembered_cluster_id(config) or "CLUSTER_ID"
    if first.is_dir() and is_log_directory(first):
        text = f"{first / META_PROPERTIES} is missing, but the directory has logs"
        return Damage(text, WITHOUT_IDENTITY, path=str(first))

    when = "only if the records are lost: the node copies them from other brokers"
    if settings is not None and [voter.node_id for voter in settings.voters] == [settings.node_id]:
        when = (
            "only if the disk is lost: this is the only controller, "
            "so the cluster starts without topics, and other brokers set theirs aside"
        )
    if not all(place.is_dir() for place in directories):
        when += "; create the directory first"
    same = "".join(f" The same holds for {place}." for place in others)
    return Damage(
        f"the log directory {first} is {'empty' if first.is_dir() else 'missing'}",
        f"The node does not start without it. Mount its disk.{same}",
        shell_command("raftlog", "disk", "accept", *directories, "--cluster-id", cluster_id),
        when,
        str(first),
    )


def _wrong_identities(
    node: NodeFiles, places: Sequence[Path], expected: str | None, *, reported: Container[str]
) -> Iterator[Damage]:
    """Compare the meta.properties of `places` with each other, and with the `expected` node id.

    A missing directory is reported, unless its path is in `reported`.
    """
    clusters = set()
    for place in places:
        if not place.is_dir():
            if str(place) not in reported:
                yield Damage(
                    f"the log directory {place} is missing",
                    "A disk may not be mounted.",
                    path=str(place),
                )
            continue
        try:
            identity = identity_of(place)
        except ValueError as error:
            yield Damage(
                f"{place / META_PROPERTIES} is damaged: {error}", WITHOUT_IDENTITY, path=str(place)
            )
            continue
        if identity is not None:
            clusters.add(identity.cluster_id)
            if expected is not None and str(identity.node_id) != expected:
                text = (
                    f"{place} belongs to node {identity.node_id}, "
                    f"and the settings are those of node {expected}"
                )
                yield Damage(text, "The node can't start.", path=str(place))
    if len(clusters) > 1:
        yield Damage(
            f"the log directories belong to several clusters: {', '.join(sorted(clusters))}",
            "The node can't start.",
            path=str(node.config),
        )


def directory_of(
    place: Path,
    files: Iterable[PartitionFiles],
    settings: Settings,
    metadata: StoredMetadata,
    unseen: Collection[str] = (),
) -> Directory:
    """Return the space on the disk of a log directory, and how fast its partitions grow."""
    in_force = BrokerConfigs.of(settings, metadata.image, settings.node_id).in_force()
    usual = topic_settings(in_force, {})
    replicas = []
    known: dict[str, Mapping[str, Setting]] = {}  # The settings by topic.
    for each in files:
        own = metadata.image.topic_configs(each.topic)
        is_retention_known = _is_known(settings) or "retention.ms" in own
        has_unseen_limit = any("retention" in name and name not in own for name in unseen)
        growth = []
        if each.size_bytes and is_retention_known and not has_unseen_limit:
            known[each.topic] = topic_settings(in_force, own) if own else usual
            growth = growth_of(each, known[each.topic], now_s=time.time())
        replicas.append(Replica(each.partition, each.size_bytes, tuple(growth)))
    sizes = [(each.topic, each.size_bytes) for each in files]
    return Directory(
        _owner_of(place, settings),
        "",
        str(place),
        "the file system is read-only" if is_read_only(place) else None,
        *space_of(place),
        tuple(replicas),
        free_inodes_of(place),
        unlimited_topics(sizes, lambda topic: known.get(topic, {})),
    )


def _owner_of(place: Path, settings: Settings) -> int:
    try:
        identity = identity_of(place)
    except ValueError:
        identity = None
    return settings.node_id if identity is None else identity.node_id


def growth_of(
    files: PartitionFiles, config: Mapping[str, Setting], *, now_s: float
) -> list[Growth]:
    """PURE. Estimate the growth of a partition from the modification times of its segments.

    Each segment counts as written evenly between the modification time of the previous segment and
    its own.
    """
    written = dict.fromkeys((window_s for window_s, _ in HORIZONS_S), 0.0)
    if not files.segments or "delete" not in config["cleanup.policy"].value:
        return []
    began_s = files.began_s
    for segment in files.segments:
        for window_s in written:
            since_s = max(began_s, now_s - window_s)
            if segment.modified_s > since_s:
                in_window_s = segment.modified_s - since_s
                duration_s = segment.modified_s - began_s
                written[window_s] += segment.size_bytes * in_window_s / duration_s
        began_s = segment.modified_s

    # The growth ends when retention begins to delete, by time or by size.
    kept_ms, kept_bytes = kept_on_disk(config)
    by_time = (
        max(0.0, files.segments[0].modified_s + kept_ms / 1000 - now_s)
        if kept_ms >= 0
        else float("inf")
    )
    growth = []
    for window_s, size_bytes in written.items():
        pace = size_bytes / window_s
        by_size = (
            max(0.0, (kept_bytes - files.size_bytes) / pace)
            if kept_bytes >= 0 and pace
            else float("inf")
        )
        growth.append(Growth(window_s, pace, min(by_time, by_size)))
    return growth


def damages_in(place: Path, files: Iterable[PartitionFiles]) -> Iterator[Damage]:
    """Report partitions that belong to another user, or have a damaged end."""
    status = place.stat()
    owner = status.st_uid
    group = status.st_gid
    # A mount point, such as a volume in Kubernetes, can belong to root and be writable for the
    # node's group.
    if owner == 0:
        with contextlib.suppress(OSError):
            owner = (place / META_PROPERTIES).stat().st_uid
    foreign = [each.name for each in files if each.owner != owner]
    damaged = [each for each in files if each.segments and is_damaged(each.segments[-1])]
    if foreign:
        text = (
            f"{some(foreign, 'partition')} in {place} {verb(len(foreign), 'belongs', 'belong')} "
            "to another user than the directory"
        )
        meaning = (
            "The node was started once as another user. "
            "It may not be able to open these files as its own."
        )
        yield Damage(
            text,
            meaning,
            shell_command("chown", "-R", f"{owner}:{group}", names=[place]),
            path=str(place),
        )
    if damaged:
        text = (
            f"the end of {some([each.name for each in damaged], 'partition')} in {place} is damaged"
        )
        meaning = (
            "A start cuts off a write that a crash has torn. "
            "Other damage is repaired from an intact copy, if there is one. Keep the files."
        )
        command = shell_command("raftlog", "log", "dump", names=[damaged[0].segments[-1].path])
        yield Damage(text, meaning, command, "shows where", str(place), is_problem=False)
