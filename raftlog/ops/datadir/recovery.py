"""Decides whether a lost metadata quorum is recovered, and from which node's log.

A recovery discards whatever the chosen log lacks. So it is planned only if no controller leads, no
majority of the voters is known to have its log, and no controller is known to have a more complete
log. To find out, it reads the logs of the given nodes, and asks the running controllers.

The steps are:

1. `plan_recovery` chooses the log. It changes nothing.
2. The caller shows the plan to the operator.
3. `recover` locks the node, checks that its log is unchanged, and writes the new log with
   `raftlog.node.quorum.repair.recovery`.

`undo` restores the former log, as long as the node has not led the recovered quorum.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.environment import Files, Network
from raftlog.base.errors import StorageError, WrongDirectory
from raftlog.base.ids import METADATA_TOPIC, NO_NODE, NodeId, Offset, TopicId
from raftlog.node.core.metadata.features import ARCHIVE_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection
from raftlog.node.quorum.peers.handshake import QUESTION_TIMEOUT_MS, ask_log_status
from raftlog.node.quorum.repair.lineage import copy_path
from raftlog.node.quorum.repair.recovered import Recovery, RecoveryRefused, ask_all
from raftlog.node.quorum.repair.recovery import (
    remove_former_log,
    undo_recovery,
    write_recovered_log,
)
from raftlog.node.quorum.repair.stored_log import StoredLog, read_stored_log, wholly_lost_log
from raftlog.node.quorum.states import MetadataLogStatus
from raftlog.node.quorum.voter_set import (
    Address,
    VoterSet,
    addresses_of_settings,
    member_of_settings,
    voters_of_settings,
)
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import checkpoints, inventory
from raftlog.ops.datadir.lost_topics import (
    StoredReplica,
    rebuild_topics,
    stored_replicas,
    with_remote_segments,
)

__all__ = [
    "Plan",
    "RecoveryRefused",
    "StoredNode",
    "StoredQuorum",
    "plan_recovery",
    "recover",
    "stored_quorum",
    "undo",
]


class StoredNode(NamedTuple):
    """A node whose files can be read."""

    settings: Settings
    files: Files = OsFiles()

    @property
    def directory(self) -> str:
        return f"{self.settings.metadata_directory}/{METADATA_TOPIC}-0"

    def identity(self) -> checkpoints.MetaProperties | None:
        """Return the node's `meta.properties`, or None on an empty disk. Raises StorageError."""
        for directory in (*self.settings.log_dirs, self.settings.metadata_directory):
            if self.files.exists(path := f"{directory}/{checkpoints.META_PROPERTIES}"):
                return checkpoints.read(self.files, path, checkpoints.MetaProperties.parse)
        return None


class Found(NamedTuple):
    """The metadata log of one controller.

    `end_offset` is None if it is not known, and `problem` then says why.
    """

    node_id: NodeId
    place: str  # Its directory, or the address at which it was asked.
    epoch: int = 0
    end_offset: Offset | None = None
    may_vote: bool = False
    problem: str | None = None
    is_damaged: bool = False


class Plan(NamedTuple):
    """What `recover` will do. Without a `node` there is nothing to do, and `reason` says why."""

    found: Sequence[Found]
    reason: str = ""
    node: StoredNode | None = None
    log: StoredLog = StoredLog()
    voters: VoterSet = VoterSet()
    is_repeated: bool = False  # The node was recovered already, and was not started since.
    # Topics that have logs on these disks, but are not in the metadata log.
    unknown_topics: Sequence[str] = ()
    # Partitions whose logs have a newer leader epoch than the metadata log.
    newer_partitions: Sequence[str] = ()
    # Topics that a damaged metadata log has lost, wholly or in part, and that the disks have.
    rebuilt_topics: Sequence[str] = ()
    # Topics whose settings may be lost, so that they get unlimited retention.
    unlimited_topics: Sequence[str] = ()
    # Topics that have remote segments, so that tiered storage is switched on again.
    tiered_topics: Sequence[str] = ()

    @property
    def lost(self) -> list[NodeId]:
        """The voters whose logs are empty or unknown.

        A voter with a damaged log still has its disk.
        """
        return [each.node_id for each in self.found if not each.end_offset and not each.is_damaged]


class StoredQuorum(NamedTuple):
    """The voters in a metadata log.

    `controllers` has their addresses, and those of the nodes that become voters again after a
    recovery.
    """

    voters: frozenset[NodeId]
    controllers: Mapping[NodeId, Address]


def stored_quorum(directories: Sequence[str]) -> StoredQuorum | None:
    """Read the most complete metadata log in these log directories.

    Return None if only the settings have the voters. Raises StorageError.
    """
    files = OsFiles()
    paths = (f"{directory}/{METADATA_TOPIC}-0" for directory in directories)
    logs = {path: read_stored_log(files, path) for path in paths if files.exists(path)}
    newest = max(logs.values(), key=lambda log: log.rank, default=StoredLog())
    if newest.voters is None:
        return None

    recoveries = filter(None, (_recovery_in(files, path) for path in logs))
    awaited = [member for recovery in recoveries for member in recovery.awaited]
    return StoredQuorum(
        newest.voters.ids,
        {member.node_id: member.addresses[0] for member in (*awaited, *newest.voters.members)},
    )


async def plan_recovery(nodes: Sequence[StoredNode], network: Network | None = None) -> Plan:
    """Find the most complete metadata log, and plan the recovery from it. Changes nothing.

    Raises:
        RecoveryRefused: The most complete log is not on one of `nodes`, or can't be used.
        StorageError, ConfigError.
    """
    cluster_id = _cluster_id(nodes)
    logs = [(node, _log_of(node)) for node in nodes]
    node, log = max(logs, key=_preference)
    settings = node.settings

    # If the node was recovered and has not started since, the command is only being repeated.
    recovery = _recovery_in(node.files, node.directory)
    if recovery is not None and recovery.is_unused(node.files, node.directory) and not log.gaps:
        return Plan(
            [_found_in(node, log)],
            node=node,
            log=log,
            voters=VoterSet(recovery.awaited),
            is_repeated=True,
        )

    voters = log.voters or voters_of_settings(
        settings.voters, settings.controller_listener_names[0]
    )
    addresses = [
        *(voter.addresses[0] for voter in voters.members),
        *addresses_of_settings(settings),
    ]
    answers = await _ask(settings, network or OsNetwork(), addresses, cluster_id=cluster_id)
    stored = [_found_in(each, its_log) for each, its_log in logs if each.settings.is_controller]
    found = _merged(voters, answers, stored)

    reason = _why_not_lost(voters, found, answers)
    if reason is not None:
        return Plan(found, reason)
    _check_is_most_complete(node, log, found, answers)
    return _compared_with_disks(Plan(found, node=node, log=log, voters=voters), nodes)


def _preference(candidate: tuple[StoredNode, StoredLog]) -> tuple[object, ...]:
    """Prefer the most complete log, then a controller, then the lowest node id."""
    node, log = candidate
    return log.rank, node.settings.is_controller, -node.settings.node_id


def _why_not_lost(
    voters: VoterSet, found: Sequence[Found], answers: Mapping[Address, MetadataLogStatus | str]
) -> str | None:
    """Return why the quorum needs no recovery, or None if it is lost."""
    for answer in answers.values():
        if isinstance(answer, MetadataLogStatus) and answer.leader_id != NO_NODE:
            return f"the quorum is not lost: node {answer.leader_id} is the active controller"
    able = sorted(each.node_id for each in found if each.may_vote)
    if voters.is_majority(able):
        return (
            "the quorum is not lost: a majority of the voters has its metadata log "
            f"({', '.join(map(str, able))}). Start these nodes"
        )
    return None


def _compared_with_disks(plan: Plan, nodes: Sequence[StoredNode]) -> Plan:
    """Return the plan with what the partitions' directories have and the metadata log lacks.

    Topics are rebuilt only if the log is damaged. Otherwise they are only reported.
    """
    replicas = [
        replica
        for each in nodes
        for replica in stored_replicas(each.files, each.settings.log_dirs, each.settings.node_id)
    ]
    log = plan.log
    if log.gaps:
        seen = {each.settings.node_id for each in nodes}
        archived = _archived_topics(nodes, log.image)
        rebuilt = rebuild_topics(
            log.image,
            replicas,
            seen=seen,
            has_lost_snapshot=log.has_lost_snapshot,
            archived=archived,
        )
        log = replace(log, image=rebuilt.image)
        plan = plan._replace(
            log=log,
            rebuilt_topics=rebuilt.topics,
            unlimited_topics=rebuilt.unlimited,
            tiered_topics=rebuilt.tiered,
        )
    unknown, newer = _traces(replicas, log.image)
    return plan._replace(unknown_topics=unknown, newer_partitions=newer)


def recover(plan: Plan, *, now_ms: int) -> str:
    """Carry out a plan, and return where the former log is kept.

    It can be repeated after any failure. Raises RecoveryRefused, StorageError.
    """
    node = plan.node
    assert node is not None
    with stopped(node):
        # The node was not locked while the plan was made, so it may have run since.
        if read_stored_log(node.files, node.directory).rank != plan.log.rank:
            raise RecoveryRefused(
                f"the metadata log of node {node.settings.node_id} has changed meanwhile; "
                "repeat the command"
            )
        if plan.is_repeated:
            recovery = Recovery.read(node.files, node.directory)
            assert recovery is not None
            remove_former_log(node.files, node.directory)
            return copy_path(node.directory, recovery.former_end_offset)
        identity = node.identity()
        assert identity is not None
        own = member_of_settings(node.settings, identity.directory_id)
        return write_recovered_log(
            node.files,
            node.directory,
            plan.log,
            own=own,
            former=plan.voters,
            lost=plan.lost,
            now_ms=now_ms,
        )


def undo(node: StoredNode) -> bool:
    """Restore the metadata log that a node had before its recovery.

    Return False if the node was not recovered.
    Raises RecoveryRefused if it has led the quorum since, and StorageError.
    """
    recovery = Recovery.read(node.files, node.directory)
    if recovery is None:
        return False
    with stopped(node):
        if recovery.is_unused(node.files, node.directory):
            undo_recovery(node.files, node.directory, recovery)
            return True
        if read_stored_log(node.files, node.directory).image.offset < recovery.start_offset:
            return False
    raise RecoveryRefused(
        f"node {node.settings.node_id} has led the recovered quorum, "
        "so the recovery can't be undone"
    )


@contextlib.contextmanager
def stopped(node: StoredNode) -> Iterator[None]:
    """Keep the node from starting. Raises RecoveryRefused if it is running."""
    with contextlib.ExitStack() as locks:
        for directory in filter(node.files.exists, node.settings.log_dirs):
            try:
                locks.callback(node.files.lock(f"{directory}/{checkpoints.LOCK}").release)
            except WrongDirectory:
                raise RecoveryRefused(
                    f"node {node.settings.node_id} is running: stop it, and repeat the command"
                ) from None
        yield


def _archived_topics(nodes: Sequence[StoredNode], image: MetadataImage) -> set[TopicId]:
    """Return the topics that have remote segments. Raises StorageError."""
    found: set[TopicId] = set()
    for node in nodes:
        # A broker that has given its archive up would not start with a tiered topic. Its
        # registration shows an archive that was named in a variable or an option, and not in its
        # file.
        broker = image.brokers.get(node.settings.node_id)
        if node.settings.archive_url or broker is None or ARCHIVE_FEATURE in broker.features:
            found |= with_remote_segments(node.files, node.settings.log_dirs)
    return found


def _cluster_id(nodes: Sequence[StoredNode]) -> str:
    """Return the id of the nodes' cluster.

    Raises RecoveryRefused unless they belong to one cluster, and each directory to its node.
    """
    clusters = set()
    for node in nodes:
        if (identity := node.identity()) is not None:
            if identity.node_id != node.settings.node_id:
                raise RecoveryRefused(
                    f"{node.settings.data_directory} belongs to node {identity.node_id}, "
                    f"not {node.settings.node_id}"
                )
            clusters.add(identity.cluster_id)
    if len(clusters) > 1:
        raise RecoveryRefused(
            f"these nodes belong to several clusters: {', '.join(sorted(clusters))}"
        )
    if not clusters:
        raise RecoveryRefused(
            f"{nodes[0].settings.data_directory} is empty: "
            "run the command on a controller that still has its disk"
        )
    return clusters.pop()


async def _ask(
    settings: Settings, network: Network, addresses: Sequence[Address], *, cluster_id: str
) -> dict[Address, MetadataLogStatus | str]:
    """Ask the controllers, with the login that this node has for them."""
    login = PeerLogin(settings, settings.controller_listener_names[0])

    async def ask(address: Address) -> MetadataLogStatus:
        connection = await PeerConnection.open(
            network,
            address.host,
            address.port,
            client_id="raftlog-recovery",
            timeout_ms=QUESTION_TIMEOUT_MS,
            login=login,
        )
        return await ask_log_status(connection, cluster_id=cluster_id, node_id=settings.node_id)

    answers = await ask_all(ask, addresses)
    await asyncio.sleep(0)  # Let the connections close.
    return answers


def _log_of(node: StoredNode) -> StoredLog:
    """Read a node's metadata log.

    If the only controller has partitions but no metadata log, the result is a wholly lost log.
    """
    settings = node.settings
    log = read_stored_log(node.files, node.directory)
    is_alone = [voter.node_id for voter in settings.voters] == [settings.node_id]
    if (
        log != StoredLog()
        or not is_alone
        or not any(stored_replicas(node.files, settings.log_dirs, settings.node_id))
    ):
        return log

    # A broker's epoch is the offset of its registration, so the log reached at least that far.
    inventories = filter(
        None, (inventory.read(node.files, directory) for directory in settings.log_dirs)
    )
    last_offset = max([0, *(each.broker_epoch for each in inventories)])
    return wholly_lost_log(node.files, node.directory, end_offset=last_offset + 1)


def _recovery_in(files: Files, directory: str) -> Recovery | None:
    """Return the record of a recovery, or None if it is missing or damaged.

    The next start or recovery writes a damaged one again.
    """
    try:
        return Recovery.read(files, directory)
    except StorageError:
        return None


def _found_in(node: StoredNode, log: StoredLog) -> Found:
    return Found(
        node.settings.node_id,
        node.directory,
        *log.whole,
        log.may_vote,
        log.problem,
        is_damaged=bool(log.gaps),
    )


def _merged(
    voters: VoterSet, answers: Mapping[Address, MetadataLogStatus | str], stored: Sequence[Found]
) -> list[Found]:
    """Return what is known of each controller. Its files override its answer."""
    found = {}
    for voter in voters.members:
        address = voter.addresses[0]
        answer = answers[address]
        problem = answer if isinstance(answer, str) else f"node {answer.node_id} is at its address"
        found[voter.node_id] = Found(
            voter.node_id, f"{address.host}:{address.port}", problem=problem
        )
    for address, answer in answers.items():
        if isinstance(answer, MetadataLogStatus):
            place = f"{address.host}:{address.port}"
            may_vote = answer.end_offset > 0 and not answer.has_lost_log
            found[answer.node_id] = Found(
                answer.node_id,
                place,
                answer.epoch,
                answer.end_offset,
                may_vote,
            )
    found |= {
        each.node_id: each
        for each in sorted(stored, key=lambda each: (each.epoch, each.end_offset))
    }
    return [found[node_id] for node_id in sorted(found)]


def _check_is_most_complete(
    node: StoredNode,
    log: StoredLog,
    found: Sequence[Found],
    answers: Mapping[Address, MetadataLogStatus | str],
) -> None:
    """Raise RecoveryRefused unless the node is a controller with the most complete known log."""
    node_id = node.settings.node_id
    best = max(
        (each for each in found if each.end_offset),
        key=lambda each: (each.epoch, each.end_offset),
        default=None,
    )
    if best is not None and (best.epoch, best.end_offset or 0) > log.whole:
        raise RecoveryRefused(
            f"node {best.node_id} ({best.place}) has the most complete metadata log, "
            f"up to offset {best.end_offset} in epoch {best.epoch}; "
            f"that of node {node_id} ends at offset {log.whole.end_offset} in epoch "
            f"{log.whole.epoch}. Stop node {best.node_id}, and run this there"
        )
    if not log.image.features:
        problem = "" if log.problem is None else f" that can be read ({log.problem})"
        raise RecoveryRefused(
            f"node {node_id} has no metadata log{problem}: "
            "run the command on a controller that still has its disk"
        )
    if not node.settings.is_controller:
        raise RecoveryRefused(
            f"node {node_id} has a metadata log, but is not a controller: "
            "add controller to its process.roles"
        )


def _traces(replicas: Sequence[StoredReplica], image: MetadataImage) -> tuple[list[str], list[str]]:
    """Return the topics and the partitions whose files show decisions that the image lacks."""
    unknown = set()
    newer = set()
    for replica in replicas:
        partition = image.partition(replica.name)
        if partition is None or replica.topic_id not in image.topic_names:
            unknown.add(replica.name.topic)
        elif replica.leader_epoch > partition.leader_epoch:
            newer.add(str(replica.name))
    return sorted(unknown), sorted(newer)
