"""Unclean recovery: elects the most complete log when no ISR or ELR member can lead.

Brokers report where their logs of such partitions end. The logs are compared by their last leader
epoch, then by their end offset. `last_known_elr` lists the replicas that had all committed records
until they crashed. They are called the *members* here. A log is *untrusted* (`is_doubtful`) if it
replaces a lost log or comes from a stale clone of a disk. It is compared like any other, but it
never proves that a log is complete.

Invariant: unless the topic or the operator allows an unclean election, a replica is elected only if
no other replica can have a committed record that it lacks. That is proven in one of two ways:

- A trusted member had flushed every record before it acknowledged it, and the winner's log is at
  least as complete as that member's.
- All replicas have reported, and no member's log is untrusted. Replicas that left the ISR earlier
  must report, too: they may have on disk what the members had only in memory. If only the
  leader has flushed (metadata/shared_disk.py), their logs must be trusted as well.

Brokers of Kafka and of earlier releases can't report. The second proof only requires that they are
able to lead, so it does not cover their logs. `Candidates.best` says when such a broker wins.

A replica that left the ISR earlier, or has an untrusted log, can win only if its log contains the
best log of a member. Two logs that have the same epoch at an offset are equal up to there, so one
epoch decides that. A newer last epoch is not enough: the replica may be a deposed leader whose
records were never committed (figure 8 of the Raft paper), or an unclean election may have discarded
them. If its report can't settle this, only the first kind of proof counts.

After the operator has recovered the controller quorum, it is unknown which replicas were in sync.
`last_known_elr` then lists all replicas that still have their disks, and all of them must report.

The new leader is always RECOVERING, so the other replicas set aside the records that they truncate.
They need not if the election is *lossless*: it is proven, each committed record was on a disk, and
at least two trusted logs were compared. Then a record that the leader lacks was never committed, as
after a clean election.

Source: KIP-966.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import (
    NO_LEADER_EPOCH,
    NO_NODE,
    BrokerEpoch,
    LeaderEpoch,
    NodeId,
    Offset,
    TopicId,
    TopicPartition,
)
from raftlog.base.protocol.log_ends import NOT_REPORTED, LogEnd, most_complete
from raftlog.node.core.controller.elections import (
    Election,
    allows_unclean,
    change_partition,
    isr_min_of,
    may_lead,
)
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import LOG_REPORTS_FEATURE
from raftlog.node.core.metadata.history import Elections
from raftlog.node.core.metadata.image import MetadataImage, Partition
from raftlog.node.core.metadata.shared_disk import shares_flushes

PREFERRED: Final = 0  # The types of ElectLeaders.
UNCLEAN: Final = 1
# After the recovery of a quorum, each partition is without a leader in a multiple of this epoch.
EPOCHS_SKIPPED: Final = 1_000_000


class Lineage(enum.Enum):
    """How a log relates to that of a replica which was in sync."""

    AGREES = enum.auto()  # It contains that log, or is behind and loses the comparison anyway.
    DIVERGES = enum.auto()
    UNKNOWN = enum.auto()


class Report(NamedTuple):
    """A broker's report about its log of a partition without a leader.

    The log does not change while the broker epoch and the leader epoch stay the same.
    """

    broker_epoch: BrokerEpoch
    leader_epoch: LeaderEpoch
    end: LogEnd
    was_durable: bool = False  # The replica flushed every record before it acknowledged it.
    is_doubtful: bool = False  # The log is untrusted: it may lack records that it once had.
    last_epochs: tuple[tuple[LeaderEpoch, Offset], ...] = ()  # With their first offsets.
    high_watermark: Offset = NOT_REPORTED

    def lineage(self, in_sync: LogEnd, elections: Elections) -> Lineage:
        """Tell whether this log contains that of a replica which was in sync."""
        is_ahead = most_complete({0: in_sync, 1: self.end}) == 1
        if not is_ahead or in_sync.last_epoch == NO_LEADER_EPOCH:
            return Lineage.AGREES
        epoch = self._epoch_at(in_sync.end_offset - 1)
        if in_sync.last_epoch in (epoch, self.end.last_epoch):
            return Lineage.AGREES

        # A high watermark counts only if no later election can have discarded the records below it.
        is_valid = elections.are_clean_after(max(self.end.last_epoch, 0))
        shorter_end = min(self.end.end_offset, in_sync.end_offset)
        is_committed = is_valid and self.high_watermark >= shorter_end
        if epoch == NO_LEADER_EPOCH and self.end.end_offset > in_sync.end_offset:
            # The record is deleted, or the report does not reach back to it.
            return Lineage.AGREES if is_committed else Lineage.UNKNOWN
        # The logs differ. If this one is right, a power loss has undone a truncation of the other.
        return Lineage.UNKNOWN if is_committed else Lineage.DIVERGES

    def _epoch_at(self, offset: Offset) -> LeaderEpoch:
        """Return the epoch of a record, or NO_LEADER_EPOCH if the report does not have it."""
        epochs = [
            epoch for epoch, start in self.last_epochs if start <= offset < self.end.end_offset
        ]
        return epochs[-1] if epochs else NO_LEADER_EPOCH


type Reports = Mapping[tuple[TopicId, int], Mapping[NodeId, Report]]


class Candidates:
    """The replicas of one partition without a leader, and their reports.

    Attributes:
        reports: The reports that are from the current broker epochs and leader epoch.
        able: The replicas that can lead now, in the order in which they win a tie.
    """

    def __init__(self, image: MetadataImage, name: TopicPartition, reports: Reports) -> None:
        topic = image.topics[name.topic]
        self.partition: Partition = topic.partitions[name.partition]
        self.reports = {
            node_id: report
            for node_id, report in reports.get((topic.topic_id, name.partition), {}).items()
            if node_id in self.partition.replicas
            and node_id in image.brokers
            and (report.broker_epoch, report.leader_epoch)
            == (image.brokers[node_id].epoch, self.partition.leader_epoch)
        }
        # Among equal logs the first one wins, unless the preferred leader does (see `best`).
        # `last_known_elr` begins with the last leader.
        ordered = dict.fromkeys((*self.partition.last_known_elr, *self.partition.replicas))
        self.able = [
            node_id
            for node_id in ordered
            if node_id in self.partition.replicas and may_lead(image, self.partition, node_id)
        ]
        self._members = [
            node_id
            for node_id in self.partition.last_known_elr
            if node_id in self.partition.replicas
        ]
        self._is_quorum_recovered = (
            self.partition.leader_epoch > 0 and self.partition.leader_epoch % EPOCHS_SKIPPED == 0
        )
        self._shares_flushes = not self._is_quorum_recovered and shares_flushes(
            image, name.topic, self.partition.replicas
        )
        # The members claim to be durable as soon as a replica is out of sync. Without a claim, all
        # were in sync until the crash, and any of them may have the flushed copy.
        self._has_one_copy = self._shares_flushes and not any(
            report.was_durable for report in self.reports.values()
        )
        # Brokers of Kafka and of earlier releases do not report.
        self._non_reporting = [
            node_id
            for node_id in self.able
            if LOG_REPORTS_FEATURE not in image.brokers[node_id].features
        ]

    @property
    def awaits_reports(self) -> bool:
        """True if a broker that could lead is about to report."""
        return any(
            node_id not in self.reports and node_id not in self._non_reporting
            for node_id in self.able
        )

    @property
    def are_all_known(self) -> bool:
        """True if all replicas can lead, and no report is outstanding."""
        return (
            all(node_id in self.able for node_id in self.partition.replicas)
            and not self.awaits_reports
        )

    def best(self) -> NodeId:
        """Return the replica with the most complete log among those that can lead, or NO_NODE.

        A broker that does not report has a log of unknown length. It wins if all reported logs are
        empty. If it was the last leader, it also wins unless another log is proven complete, as in
        Kafka. The other replicas set aside the records that it lacks, and it could not do the same
        for them.
        """
        known = [node_id for node_id in self.able if node_id in self.reports]
        agreeing = [
            node_id for node_id in known if self._lineage(node_id, among=known) is Lineage.AGREES
        ]
        ends = {node_id: self.reports[node_id].end for node_id in agreeing}
        best = most_complete(ends)
        preferred = self.partition.preferred_leader
        if (
            preferred in self._members
            and preferred in ends
            and ends[preferred] == ends[best]
            and not self.reports[preferred].is_doubtful
        ):
            # Otherwise one broker would win every tie: after a power loss of all machines, it is
            # the last leader of all partitions.
            best = preferred
        if not self._non_reporting or (best != NO_NODE and self._has_durable_proof(best)):
            return best

        unreported = self._non_reporting[0]
        is_last_leader = unreported in self.partition.last_known_elr[:1]
        if best == NO_NODE or ends[best].end_offset == 0 or is_last_leader:
            return unreported
        return best

    def is_proven(self, winner: NodeId) -> bool:
        """True if no replica can have a committed record that `winner` lacks."""
        if self._lineage(winner, among=self.reports) is not Lineage.AGREES:
            return False
        if self._has_durable_proof(winner):
            return True
        if any(
            self._lineage(node_id, among=self.reports) is Lineage.UNKNOWN
            for node_id in self.reports
        ):
            return False

        # The second kind of proof: every replica that can have committed records was compared.
        partition = self.partition
        needed = self._members if self._is_quorum_recovered else partition.replicas
        if (
            partition.isr
            or partition.elr
            or not self._members
            or self.awaits_reports
            or any(node_id not in self.able for node_id in needed)
        ):
            return False
        return all(
            node_id in self._non_reporting or not self.reports[node_id].is_doubtful
            for node_id in (needed if self._has_one_copy else self._members)
        )

    def is_lossless(self, winner: NodeId) -> bool:
        """True if `winner` is proven, and the crash can't have taken a record from all replicas."""
        compared = [self.reports[node_id] for node_id in self.able if node_id in self.reports]
        trusted = [report for report in compared if not report.is_doubtful]
        # Damage to the end of a log looks like a torn write, and the log stays trusted. So one disk
        # alone must not allow the other replicas to delete their records.
        if len(trusted) < 2:
            return False
        has_flushed_copy = self._shares_flushes and len(trusted) == len(self.partition.replicas)
        return self.is_proven(winner) and (has_flushed_copy or self._has_durable_proof(winner))

    def _lineage(self, node_id: NodeId, *, among: Iterable[NodeId]) -> Lineage:
        """Compare a replica's log with the most complete trusted log of the members in `among`."""
        report = self.reports.get(node_id)
        if report is None or (
            node_id in self._members and (self._is_quorum_recovered or not report.is_doubtful)
        ):
            return Lineage.AGREES
        is_emptied = report.end.last_epoch == NO_LEADER_EPOCH and not report.is_doubtful
        if is_emptied and self._has_one_copy:
            return Lineage.AGREES  # The leader has deleted records that only it had flushed.
        members = [self.reports[other] for other in among if other in self._members]
        ends = [member.end for member in members if not member.is_doubtful]
        return report.lineage(max(ends), self.partition.elections) if ends else Lineage.AGREES

    def _has_durable_proof(self, winner: NodeId) -> bool:
        """True if `winner` is at least as complete as a trusted member that flushed each record."""
        proofs = [
            report
            for node_id in self._members
            if (report := self.reports.get(node_id))
            and report.was_durable
            and not report.is_doubtful
        ]
        is_known = winner in self.reports and not self._is_quorum_recovered
        return is_known and any(
            most_complete({0: self.reports[winner].end, 1: proof.end}) == 0 for proof in proofs
        )


def leaderless(image: MetadataImage, name: TopicPartition) -> bool:
    """True if the partition exists and has no leader."""
    partition = image.partition(name)
    return partition is not None and partition.leader == NO_NODE


def is_restored(partition: Partition) -> bool:
    """True if a partition has had no leader since `raftlog restore`.

    A restore skips only leader epochs. The recovery of a quorum skips partition epochs, too.
    """
    return (
        partition.partition_epoch < EPOCHS_SKIPPED <= partition.leader_epoch
        and partition.leader_epoch % EPOCHS_SKIPPED == 0
    )


def decide_recoveries(
    image: MetadataImage,
    settings: Settings,
    *,
    reports: Reports,
    waited: Mapping[TopicPartition, bool],
) -> Deciding[r.MetadataRecord, None]:
    """Elect the logs that are proven complete, or whose topics allow unclean elections.

    `waited` maps each partition to True once the wait for its offline replicas has timed out.
    """
    records: list[r.MetadataRecord] = []
    for name, is_over in waited.items():
        yield
        if not leaderless(image, name):
            continue
        candidates = Candidates(image, name, reports)
        if candidates.awaits_reports or not (is_over or candidates.are_all_known):
            continue
        winner = candidates.best()
        if winner != NO_NODE and (
            candidates.is_proven(winner) or allows_unclean(image, settings, name.topic)
        ):
            records += [
                msgspec.structs.replace(change, is_lossless=candidates.is_lossless(winner))
                for change in _election(image, settings, name, winner)
            ]
    return Decision(records, None)


def _election(
    image: MetadataImage, settings: Settings, name: TopicPartition, winner: NodeId
) -> list[r.PartitionChangeRecord]:
    topic = image.topics[name.topic]
    change = change_partition(
        topic.partitions[name.partition],
        topic_id=topic.topic_id,
        partition_id=name.partition,
        acceptable=lambda node_id: node_id == winner,
        election=Election.UNCLEAN,
        isr_min=isr_min_of(image, settings, name.topic),
        brokers=image.brokers,
    )
    return [] if change is None or change.leader == r.NO_LEADER_CHANGE else [change]


def asked_partitions(image: MetadataImage, request: Any) -> Iterable[tuple[str, Iterable[int]]]:
    """Return the topics and partitions of an ElectLeaders request.

    A null list of topics means all partitions.
    """
    if request.topic_partitions is None:
        return ((name, topic.partitions) for name, topic in image.topics.items())
    return ((topic.topic, topic.partitions) for topic in request.topic_partitions)


def decide_elect_leaders(
    image: MetadataImage, request: Any, *, settings: Settings, reports: Reports
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide ElectLeaders.

    Type 0 elects preferred leaders. Type 1 is an unclean election: a partition without a leader
    gets the most complete log, even if that is not proven to have all committed records.

    The reply to a request for all partitions leaves out those that need no election. An unknown
    type is an error of the request and of each partition in it. Source: KIP-460.
    """
    if request.election_type not in (PREFERRED, UNCLEAN):
        problem = {
            "error_code": ErrorCode.invalid_request,
            "error_message": f"Unknown election type {request.election_type}",
        }
        refused = [
            {
                "topic": topic.topic,
                "partition_result": [
                    {"partition_id": partition_id, **problem} for partition_id in topic.partitions
                ],
            }
            for topic in request.topic_partitions or ()
        ]
        return Decision(
            (), {"error_code": ErrorCode.invalid_request, "replica_election_results": refused}
        )
    records: dict[TopicPartition, r.MetadataRecord] = {}
    results = []
    for topic, partition_ids in asked_partitions(image, request):
        partition_results = []
        for partition_id in partition_ids:
            code, message = _elect_one(
                image,
                settings,
                TopicPartition(topic, partition_id),
                request.election_type,
                reports,
                records,
            )
            if not (request.topic_partitions is None and code is ErrorCode.election_not_needed):
                partition_results.append(
                    {"partition_id": partition_id, "error_code": code, "error_message": message}
                )
            yield
        results.append({"topic": topic, "partition_result": partition_results})
    return Decision(
        list(records.values()), {"error_code": ErrorCode.none, "replica_election_results": results}
    )


def preview_elections(
    image: MetadataImage, request: Any, *, reports: Reports
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Answer RaftlogPreviewElections with the replicas that an unclean election would elect now."""
    winners = []
    for topic, partition_ids in asked_partitions(image, request):
        for partition_id in partition_ids:
            yield
            name = TopicPartition(topic, partition_id)
            if not leaderless(image, name):
                continue
            candidates = Candidates(image, name, reports)
            winner = NO_NODE if candidates.awaits_reports else candidates.best()
            if winner != NO_NODE:
                winners.append(
                    {"topic": topic, "partition_index": partition_id, "broker_id": winner}
                )
    return Decision((), {"error_code": ErrorCode.none, "winners": winners})


def _elect_one(
    image: MetadataImage,
    settings: Settings,
    name: TopicPartition,
    kind: int,
    reports: Reports,
    records: dict[TopicPartition, r.MetadataRecord],
) -> tuple[ErrorCode, str | None]:
    """Add the election of one partition to `records`, and return its error code and message."""
    topic = image.topics.get(name.topic)
    if topic is None:
        return ErrorCode.unknown_topic_or_partition, f"No such topic as {name.topic}"
    partition = topic.partitions.get(name.partition)
    if partition is None:
        return ErrorCode.unknown_topic_or_partition, f"No such partition as {name}"

    if kind == PREFERRED:
        is_needed = partition.leader != partition.preferred_leader
    else:
        is_needed = partition.leader == NO_NODE
    if not is_needed:
        return ErrorCode.election_not_needed, "Leader election not needed for topic partition."

    if kind == PREFERRED:
        change = change_partition(
            partition,
            topic_id=topic.topic_id,
            partition_id=name.partition,
            acceptable=partial(may_lead, image, partition),
            election=Election.PREFERRED,
            isr_min=isr_min_of(image, settings, name.topic),
            brokers=image.brokers,
        )
        if change is None or change.leader == r.NO_LEADER_CHANGE:
            return (
                ErrorCode.preferred_leader_not_available,
                "The preferred leader was not available.",
            )
        records[name] = change
        return ErrorCode.none, None

    candidates = Candidates(image, name, reports)
    if candidates.awaits_reports:
        return (
            ErrorCode.eligible_leaders_not_available,
            "Not all running replicas have reported where their logs end. Try again.",
        )
    changes = _election(image, settings, name, candidates.best())
    if not changes:
        return (
            ErrorCode.eligible_leaders_not_available,
            "Eligible topic partition leaders are not available.",
        )
    records[name] = changes[0]
    return ErrorCode.none, None
