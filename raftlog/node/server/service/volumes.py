"""Decides whether a node that is configured only by variables may prepare an empty volume.

The volume may be new, lost, or just not mounted. The node must never treat the last two as new.

| the node                                      | prepares the volume                           |
|-----------------------------------------------|-----------------------------------------------|
| has an id that a working quorum does not know | at once                                       |
| is a voter of a cluster that has never worked | only within an hour of `--new-cluster-at`     |
| any other                                     | only after `raftlog disk accept`              |

The permission to bootstrap a cluster (messages say "found") is a time, because a variable stays in
a deployment forever. A flag would bootstrap an empty cluster on the day when all volumes are
missing. For the same reason the cluster id is not a variable. The voter with the lowest id draws a
new one, and the others ask for it. So a cluster that is bootstrapped by mistake has another id.
Nodes with records refuse it, and it can't begin to work without them, because a new cluster needs
all its voters.

Bootstrapping needs an answer from every other voter: that it is empty, or that it belongs to the
new cluster. A process never bootstraps a cluster once it has seen a working one.

A sole voter has no other voter to ask. So it adds no voter while its variable names only itself
(apis/voters.py). That variable may have been changed back, so the node first listens for other
controllers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.config.variables import NEW_CLUSTER_AT
from raftlog.base.environment import Environment, Files
from raftlog.base.errors import ConfigError, StorageError
from raftlog.base.ids import NodeId, new_kafka_id
from raftlog.base.text.shell import shell_command
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.quorum.peers.transport import DIAL_TIMEOUT_MS, PATIENCE_MS
from raftlog.node.server.service.answering import WaitingVoter
from raftlog.node.server.service.asking import (
    ControllerAnswer,
    Reply,
    Silence,
    ask_controllers,
    read_metadata,
)
from raftlog.node.storage.directories.directory_names import is_trash
from raftlog.node.storage.side_files import checkpoints, inventory

BOOTSTRAP_WINDOW_MS: Final = 3_600_000
# A controller connects to a missing voter within this time.
LISTENING_MS: Final = PATIENCE_MS + DIAL_TIMEOUT_MS
PAUSE_S: Final = 0.5
REMINDER_MS: Final = 60_000

logger = logging.getLogger(__name__)


class Verdict(NamedTuple):
    """Prepare the volume for `cluster_id`, or wait if that is None. The reason is for the log."""

    reason: str
    cluster_id: str | None = None


class Evidence(NamedTuple):
    """The facts that the node knows besides the latest replies."""

    may_found: bool = False  # The time is within an hour of --new-cluster-at.
    # True if the metadata has the node's id. None until an active controller has sent the metadata.
    is_known: bool | None = None
    seen_working: str | None = None  # The id of a cluster that has worked, from an earlier reply.
    is_dialled: bool = False  # A controller with a volume has tried to connect.
    is_observed: bool = False  # A broker with a volume has tried to connect.
    has_listened: bool = True  # The node has listened for at least LISTENING_MS.
    is_accepted: bool = False  # The operator has accepted the loss of all log directories.
    accepted_cluster_id: str | None = None


def is_empty(files: Files, settings: Settings) -> bool:
    """True if no directory has an identity file, an inventory or a partition.

    Return False if a directory can't be read. The start of the node then reports the error.
    """
    try:
        directories = {*settings.log_dirs, settings.metadata_directory}
        names = [
            name
            for directory in directories
            for name in files.list(directory)
            if not is_trash(files, directory, name)
        ]
    except StorageError:
        return False
    has_identity = checkpoints.META_PROPERTIES in names or inventory.INVENTORY in names
    return not has_identity and not any(map(_is_partition_directory, names))


def _is_partition_directory(name: str) -> bool:
    _, _, partition = name.rpartition("-")
    return partition.isdigit()


def decide(settings: Settings, replies: Sequence[Reply], evidence: Evidence) -> Verdict:
    """Decide from the replies of the other controllers."""
    answers = [reply for reply in replies if isinstance(reply, ControllerAnswer)]
    clusters = sorted({answer.cluster_id for answer in answers})
    known_cluster_id = evidence.accepted_cluster_id or evidence.seen_working
    named = sorted({*clusters, known_cluster_id}) if known_cluster_id else clusters
    if len(clusters) > 1:
        members = ", ".join(
            (
                f"node {answer.node_id} to "
                f"{answer.cluster_id}{'' if answer.has_worked else ' (never worked)'}"
            )
            for answer in answers
        )
        return Verdict(
            f"the controllers belong to different clusters: {members}. "
            "Stop those of the wrong cluster, and give them empty volumes"
        )
    if evidence.is_accepted and len(named) > 1:
        return Verdict(
            "its loss is accepted, but the acceptance and the controllers name different "
            f"clusters: {', '.join(named)}"
        )
    # A sole voter would elect itself at once, whatever data other controllers have.
    if [voter.node_id for voter in settings.voters] == [settings.node_id]:
        if evidence.is_dialled:
            return Verdict(
                "another controller has tried to connect, so this node is not the only one. "
                "Mount the volume. If that is lost, first name "
                "all controllers in RAFTLOG_CONTROLLER_QUORUM_VOTERS and restart the node"
            )
        if not evidence.has_listened and (evidence.is_accepted or evidence.may_found):
            return Verdict(
                f"it listens for other controllers for {LISTENING_MS // 1000} s, "
                "before it prepares the volume"
            )
    if evidence.is_accepted and named:
        return Verdict("its loss is accepted", *named)
    if any(answer.has_worked for answer in answers):
        return _decide_join(settings, answers, is_known=evidence.is_known)
    verdict = _decide_bootstrap(settings, replies, evidence)
    if evidence.is_accepted and verdict.cluster_id is None:
        return Verdict(
            "its loss is accepted, but no controller tells the id of the cluster. Start one, "
            f"or run this here: {_accept_with(settings)}"
        )
    return verdict


def _decide_join(
    settings: Settings, answers: Sequence[ControllerAnswer], *, is_known: bool | None
) -> Verdict:
    """Decide whether the node may join a cluster that has worked: only if it is new there."""
    node_id = settings.node_id
    cluster_id = answers[0].cluster_id
    if is_known or is_voter(node_id, answers):
        accept = " && ".join(map(inventory.accept_command, settings.log_dirs))
        return Verdict(
            f"cluster {cluster_id} knows node {node_id}. Mount its volume. If that is lost, "
            f"run this here: {accept}"
        )
    if is_known is None:
        return Verdict(
            f"cluster {cluster_id} has no active controller that can tell whether node "
            f"{node_id} is new"
        )
    add_voter = shell_command("raftlog", "quorum", "add-voter", str(node_id))
    advice = f". It does not vote until you run this: {add_voter}" if settings.is_controller else ""
    return Verdict(f"node {node_id} is new in cluster {cluster_id}{advice}", cluster_id)


def _decide_bootstrap(settings: Settings, replies: Sequence[Reply], evidence: Evidence) -> Verdict:
    """Decide whether to bootstrap a cluster, while no controller of a working one answers."""
    new_cluster_id = next(
        (reply.cluster_id for reply in replies if isinstance(reply, ControllerAnswer)), None
    )
    voters = {voter.node_id for voter in settings.voters}
    why = "".join(f" ({reply.reason})" for reply in replies if isinstance(reply, Silence))
    nobody = f"no controller of a working cluster answers{why}"
    if settings.node_id not in voters:
        return Verdict(nobody)
    if evidence.seen_working is not None:
        accept = _accept_with(settings, evidence.seen_working)
        return Verdict(
            f"{nobody}, but cluster {evidence.seen_working} has worked. Mount the volume. "
            f"If that is lost, run this here: {accept}"
        )
    lost = ""
    if len(voters) == 1:
        lost = (
            "If this one is lost, the cluster begins again without topics when you run this "
            f"here: {_accept_with(settings)}. "
        )
    if (evidence.is_dialled or evidence.is_observed) and new_cluster_id is None:
        return Verdict(
            f"{nobody}, but a node of an existing cluster has tried to connect. Mount the volume. "
            f"{lost}This process founds no cluster"
        )
    if not evidence.may_found:
        return Verdict(
            f"{nobody}. If the cluster has had data, mount its volumes. {lost}"
            "To found a new cluster, start all controllers with the present time in "
            f"{NEW_CLUSTER_AT}; it is valid for one hour"
        )
    if new_cluster_id is None and settings.node_id != min(voters):
        return Verdict(f"node {min(voters)} has not founded the cluster yet{why}")
    answered = {reply.node_id for reply in replies if not isinstance(reply, Silence)}
    unanswered = voters - {settings.node_id} - answered
    if why or unanswered:
        return Verdict(
            f"a cluster is founded only when all controllers answer that they have no data{why}"
        )
    if new_cluster_id is not None:
        return Verdict(
            f"node {settings.node_id} is one of the founders of cluster {new_cluster_id}",
            new_cluster_id,
        )
    return Verdict(f"founding a new cluster, as {NEW_CLUSTER_AT} allows", new_kafka_id())


def _accept_with(settings: Settings, cluster_id: str = "CLUSTER_ID") -> str:
    """Return the shell command that accepts the loss of all log directories."""
    return " && ".join(
        inventory.accept_command(directory, "--cluster-id", cluster_id)
        for directory in settings.log_dirs
    )


def is_voter(node_id: NodeId, answers: Sequence[ControllerAnswer]) -> bool:
    """True if a cluster that has worked has this voter.

    The node's own settings do not count: they may name voters that were never added.
    """
    return any(node_id in answer.voters for answer in answers if answer.has_worked)


def is_known(node_id: NodeId, image: MetadataImage) -> bool:
    """True if the node is registered, or has replicas.

    Replicas count because a broker that was unregistered stays assigned to them.
    """
    has_replicas = any(
        node_id in state.replicas
        for topic in image.topics.values()
        for state in topic.partitions.values()
    )
    return has_replicas or node_id in image.brokers or node_id in image.controllers


async def wait_for_cluster_id(
    settings: Settings, environment: Environment, *, new_cluster_at_ms: int | None
) -> str | None:
    """Wait until the node may prepare its empty directories, and return the cluster id for them.

    Return None as soon as they are not empty. Raises RaftlogError.

    The node waits instead of exiting, because the operator can run commands only in a running
    container.
    """
    files = environment.files
    clock = environment.clock
    node_id = settings.node_id
    if not is_empty(files, settings):
        return None
    _refuse_split_directory(files, settings)

    login = PeerLogin(settings, settings.controller_listener_names[0])
    voter = WaitingVoter(settings)
    known: bool | None = None
    seen_working: str | None = None
    logged_reason = ""
    logged_ms = 0
    async with voter.listening(environment.network):
        started_ms = clock.monotonic_ms()
        while is_empty(files, settings):
            replies = await ask_controllers(settings, environment, login)
            answers = [reply for reply in replies if isinstance(reply, ControllerAnswer)]
            clusters = {answer.cluster_id for answer in answers}
            seen_working = next(
                (answer.cluster_id for answer in answers if answer.has_worked), seen_working
            )
            voter.objection = _objection(node_id, voter, answers, seen_working)

            # Only the metadata shows whether the cluster knows a node that is not a voter.
            has_leader = len(clusters) == 1 and any(answer.has_leader for answer in answers)
            if has_leader and not known and not is_voter(node_id, answers):
                image = await read_metadata(settings, environment, *clusters)
                known = None if image is None else is_known(node_id, image)

            now_ms = clock.wall_ms()
            may_bootstrap = (
                new_cluster_at_ms is not None
                and abs(now_ms - new_cluster_at_ms) <= BOOTSTRAP_WINDOW_MS
            )
            evidence = Evidence(
                may_found=may_bootstrap,
                is_known=known,
                seen_working=seen_working,
                is_dialled=voter.is_dialled,
                is_observed=voter.is_observed,
                has_listened=clock.monotonic_ms() - started_ms >= LISTENING_MS,
                is_accepted=all(
                    inventory.may_format(files, directory, settings.log_dirs, now_ms=now_ms)
                    for directory in settings.log_dirs
                ),
                accepted_cluster_id=inventory.accepted_cluster_id(
                    files, settings.data_directory, now_ms=now_ms
                ),
            )
            verdict = decide(settings, replies, evidence)
            if verdict.cluster_id is not None:
                logger.info("preparing the empty volume: %s", verdict.reason)
                # A new cluster has lost nothing, so remove any acceptance of a loss.
                if seen_working is None and evidence.accepted_cluster_id is None:
                    for directory in {*settings.log_dirs, settings.metadata_directory}:
                        files.remove(f"{directory}/{inventory.ACCEPTANCE}")
                return verdict.cluster_id

            if verdict.reason != logged_reason or clock.monotonic_ms() - logged_ms >= REMINDER_MS:
                logger.warning(
                    "%s is empty, and the node waits: %s", settings.data_directory, verdict.reason
                )
                logged_reason = verdict.reason
                logged_ms = clock.monotonic_ms()
            await asyncio.sleep(PAUSE_S)
    return None


def _refuse_split_directory(files: Files, settings: Settings) -> None:
    """Raise ConfigError if log.dirs is really one directory with a comma in its name."""
    whole = ",".join(settings.log_dirs)
    if len(settings.log_dirs) > 1 and files.exists(whole):
        raise ConfigError(
            f"log.dirs is split at each comma. If you mean the directory {whole}, "
            f'give it in double quotes: "{whole}"'
        )


def _objection(
    node_id: NodeId,
    voter: WaitingVoter,
    answers: Sequence[ControllerAnswer],
    seen_working: str | None,
) -> str | None:
    """Return why other waiting voters must not bootstrap a cluster, or None."""
    if seen_working:
        return f"node {node_id} is empty, but has seen cluster {seen_working} work"
    if (voter.is_dialled or voter.is_observed) and not answers:
        return (
            f"node {node_id} is empty, but a node of an existing cluster has tried to connect to it"
        )
    return None
