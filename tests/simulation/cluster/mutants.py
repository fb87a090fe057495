"""Planted bugs that the simulation must catch.

Each replaces a method or function of the product for as long as its context lasts.
"""

from __future__ import annotations

import contextlib
import dataclasses
import types
from collections.abc import Iterable, Iterator
from typing import Any, Final
from unittest import mock

import msgspec

from raftlog.base.errors import ApiError, OffsetOutOfRange, OutOfOrderSequenceNumber
from raftlog.base.ids import NO_NODE
from raftlog.base.protocol.batches import BatchHeader
from raftlog.node.broker.cluster.lifecycle import BrokerLifecycle
from raftlog.node.broker.coordinators.loader import LogLoader
from raftlog.node.broker.coordinators.log import CoordinatorLog
from raftlog.node.broker.coordinators.partition import _answer
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.broker.replication.follower.leader_fetcher import LeaderFetcher
from raftlog.node.broker.replication.leader.in_sync_fetches import InSyncFetches
from raftlog.node.broker.replication.partitions.partition import Change, Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.replication.roles import ReplicaRoles
from raftlog.node.controller.controller import Controller
from raftlog.node.core.controller import brokers, elections, partitions, producers
from raftlog.node.core.controller.assignments import Assignment
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.consumer.reconciliation import Reconciliation
from raftlog.node.core.coordinators.shard import LATER
from raftlog.node.core.decision import Decision
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.core.log.unknown_producers import UnknownProducers
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata import replay
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.node.core.replication.follower import FollowerState
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.quorum.applying import Applier
from raftlog.node.quorum.disk.journal import Journal
from raftlog.node.quorum.disk.state_file import STATE_FILE
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.states import CommittedBatch
from raftlog.node.quorum.voter import Voter
from raftlog.node.storage.log import loading
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.producer_snapshots import ProducerSnapshots
from raftlog.node.storage.segments import segment
from raftlog.node.storage.segments.scanning import Scan
from raftlog.testing.simulation.shrink import checkers_of
from tests.simulation.cluster import (
    clock_mutants,  # noqa: F401 - registers its own bugs
    compaction_mutants,  # noqa: F401 - registers its own bugs
    deletion_mutants,  # noqa: F401 - registers its own bugs
    disk_mutants,  # noqa: F401 - registers its own bugs
    flush_mark_mutants,  # noqa: F401 - registers its own bugs
    full_disk_runs,  # noqa: F401 - registers its own bugs
    link_mutants,  # noqa: F401 - registers its own bugs
    logged,
    machine_mutants,  # noqa: F401 - registers its own bugs
    metadata_event_mutants,  # noqa: F401 - registers its own bugs
    mirror_mutants,  # noqa: F401 - registers its own bugs
    overload_mutants,  # noqa: F401 - registers its own bugs
    permission_mutants,  # noqa: F401 - registers its own bugs
    recreation_runs,  # noqa: F401 - registers its own bugs
    shared_disk_mutants,  # noqa: F401 - registers its own bugs
    sharing_mutants,  # noqa: F401 - registers its own bugs
    sick_mutants,  # noqa: F401 - registers its own bugs
    standby_mutants,  # noqa: F401 - registers its own bugs
    transaction_mutants,  # noqa: F401 - registers its own bugs
    vanished_runs,  # noqa: F401 - registers its own bugs
    windows_mutants,  # noqa: F401 - registers its own bugs
)
from tests.simulation.cluster.archive import mutants as archive_mutants  # noqa: F401 - registers its own bugs
from tests.simulation.cluster.archive import run as archive_run
from tests.simulation.cluster.damage import mutants as damage_mutants  # noqa: F401 - registers its own bugs
from tests.simulation.cluster.flush_mark_runs import WrongMark, run_marks
from tests.simulation.cluster.machine_runs import run_machines
from tests.simulation.cluster.operating import losses
from tests.simulation.cluster.operating import mutants as operator_mutants  # noqa: F401 - registers its own bugs
from tests.simulation.cluster.operating import run as operating
from tests.simulation.cluster.plans import (
    FAULTS_UNTIL_S,
    all_powerless,
    isolated_in_turn,
    killed_at_swaps,
    last_copies_cut_off,
    plan,
    powerless_in_turn,
    with_disks,
)
from tests.simulation.cluster.planting import MUTANTS, Mutant, around, mutant
from tests.simulation.cluster.share_runs import run_sharing
from tests.simulation.cluster.simulate import Outcome, run_plan
from tests.simulation.cluster.standby_runs import run_unclean
from tests.simulation.quorum.late_sync import late_sync

__all__ = ["MUTANTS", "SEEDS_MAX", "Caught", "hunt"]

SEEDS_MAX: Final = 60


@dataclasses.dataclass(frozen=True, slots=True)
class Caught:
    """The number of seeds it took, the checks that failed, and the first problem."""

    seeds: int
    checkers: tuple[str, ...]
    problem: str


def hunt(
    planted: Mutant,
    *,
    first: int = 1,
    seeds_max: int = SEEDS_MAX,
    faults_until_s: float = FAULTS_UNTIL_S,
) -> Caught | None:
    """Simulate seeds from `first` on with a planted bug until a check fails.

    Return None if `seeds_max` seeds pass.

    A logged error alone does not count: a patch that is itself broken also logs errors. Against an
    operator, only the checker of losses counts.
    """
    with planted.planted():
        for count, seed in enumerate(range(first, first + seeds_max), 1):
            if planted.needs_flush_marks:
                try:
                    run_marks(seed)
                except WrongMark as error:
                    return Caught(count, ("flush mark",), f"flush mark: {error}")
                continue
            outcome = (
                _run(planted, seed, faults_until_s)
                if planted.scene is None
                else operating.run_plan(planted.scene(seed))
            )
            checkers = (
                checkers_of(outcome) - {logged.CHECKER}
                if planted.scene is None
                else checkers_of(outcome) & losses.CHECKERS
            )
            if checkers:
                return Caught(
                    count,
                    tuple(sorted(checkers)),
                    next(
                        problem
                        for problem in outcome.problems
                        if problem.partition(":")[0] in checkers
                    ),
                )
    return None


def _run(planted: Mutant, seed: int, faults_until_s: float) -> Outcome:
    if planted.needs_archive:
        return archive_run.simulate(seed, faults_until_s=faults_until_s, damage=False)
    if planted.own_run is not None:
        return planted.own_run(seed)
    if planted.needs_machines:
        return run_machines(seed)
    drawn = plan(seed, until_s=faults_until_s, windows=planted.needs_windows)
    if planted.needs_isolation:
        drawn = isolated_in_turn(drawn)
    elif planted.needs_power_losses:
        drawn = powerless_in_turn(drawn)
    if planted.needs_swaps:
        drawn = killed_at_swaps(drawn)
    elif planted.needs_durability:
        drawn = all_powerless(drawn)
    drawn = last_copies_cut_off(drawn) if planted.needs_last_copies else drawn
    drawn = with_disks(drawn) if planted.needs_disks and not drawn.disks else drawn
    transactions = drawn.transactions or planted.needs_transactions
    permissions = drawn.permissions or planted.needs_permissions
    if planted.needs_sharing:
        run = run_sharing
    elif planted.needs_unclean_election:
        run = run_unclean
    else:
        run = run_plan
    sharing = drawn.sharing or planted.needs_sharing
    return run(
        dataclasses.replace(
            drawn, transactions=transactions, permissions=permissions, sharing=sharing
        )
    )


def _without(**guards: bool) -> contextlib.AbstractContextManager[Any]:
    return around(
        Voter,
        "__init__",
        lambda right, self, **kwargs: right(self, **{**kwargs, "guards": Guards(**guards)}),
    )


# --- replication ----------------------------------------------------------------------------------


@mutant("acks=all is answered before the high watermark has passed the batch")
def acknowledge_before_high_watermark() -> Any:
    def wrong(
        self: Partition, appended: Any, acks: int, timeout_ms: int, on_end: Any, *_: Any
    ) -> None:
        on_end(None)

    return mock.patch.object(Partition, "after_acks", wrong)


@mutant("the fast path counts records as replicated when it sends them to a follower")
def in_sync_fetch_counts_sent_records() -> Any:
    def wrong(right: Any, self: InSyncFetches, watch: Any) -> None:
        sent = [(place.watched, place.target) for place in watch.session.stale]
        right(self, watch)
        for partition, target in sent:
            if partition is not None and partition.is_in_step(watch.replica_id, target):
                at_end = target._replace(fetch_offset=partition.log.log_end_offset)
                with contextlib.suppress(ApiError):
                    self._progress.note_fetch(
                        partition, partition.leading, self._limits, at_end, watch.fetched_ms
                    )

    return around(InSyncFetches, "due", wrong)


@mutant("a durable cluster acknowledges records before they are on disk", needs_durability=True)
def acknowledge_before_fsync() -> Any:
    return mock.patch.object(Log, "is_settled", property(lambda self: True))


@mutant(
    "a follower of a durable cluster fetches before its records are on disk", needs_durability=True
)
def follower_fetches_before_fsync() -> Any:
    async def wrong(self: LeaderFetcher) -> None:
        self._unsettled.clear()

    return mock.patch.object(LeaderFetcher, "_settle", wrong)


@mutant("a start after a power cut does not replay the journal", needs_durability=True)
def journal_is_not_replayed() -> Any:
    return mock.patch("raftlog.node.storage.journal.replay.restore_segment", mock.AsyncMock())


@mutant("a half of the journal is reused before its segments are on disk", needs_durability=True)
def journal_is_reused_early() -> Any:
    return mock.patch("raftlog.node.storage.journal.writer._sync_segments", mock.AsyncMock())


@mutant("consumers read above the high watermark")
def consumers_read_above_high_watermark() -> Any:
    return mock.patch.object(
        Partition, "readable_end", lambda self, limits: self.log.log_end_offset
    )


@mutant("a follower serves consumers above its high watermark")
def follower_serves_above_high_watermark() -> Any:
    def wrong(right: Any, self: Partition, limits: Any) -> Any:
        return self.log.log_end_offset if self.leading is None else right(self, limits)

    return around(Partition, "readable_end", wrong)


@mutant("acks=all is accepted and committed with an ISR below min.insync.replicas")
def min_insync_replicas_ignored() -> Any:
    return mock.patch.object(LeaderState, "min_isr", lambda self, _minimum: 1)


@mutant("the high watermark ignores replicas whose ISR expansion is pending")
def high_watermark_ignores_pending_expansion() -> Any:
    def wrong(
        self: LeaderState, *, leader_end_offset: int, min_insync_replicas: int, **_: Any
    ) -> bool:
        if not self.has_enough_replicas(min_insync_replicas):
            return False
        mark = min(
            [
                leader_end_offset,
                *(f.log_end_offset for node, f in self.followers.items() if node in self.isr),
            ]
        )
        moved = mark > self.high_watermark
        self.high_watermark = max(mark, self.high_watermark)
        return moved

    return mock.patch.object(LeaderState, "advance", wrong)


@mutant("the high watermark ignores a replica before its removal from the ISR is committed")
def high_watermark_anticipates_removal() -> Any:
    def wrong(
        right: Any, self: LeaderState, added: Any, removed: Any, own_broker_epoch: int
    ) -> Any:
        change = right(self, added, removed, own_broker_epoch)
        self.maximal_isr = self.isr - removed
        return change

    return around(LeaderState, "_propose", wrong)


@mutant("the high watermark needs only a majority of the ISR")
def high_watermark_by_majority() -> Any:
    def wrong(
        self: LeaderState, *, leader_end_offset: int, min_insync_replicas: int, **_: Any
    ) -> bool:
        ends = sorted(
            [
                leader_end_offset,
                *(f.log_end_offset for node, f in self.followers.items() if node in self.isr),
            ],
            reverse=True,
        )
        mark = ends[len(ends) // 2]
        moved = mark > self.high_watermark
        self.high_watermark = max(mark, self.high_watermark)
        return moved

    return mock.patch.object(LeaderState, "advance", wrong)


@mutant("followers join the ISR before they have caught up")
def isr_expansion_without_catching_up() -> Any:
    def wrong(right: Any, self: LeaderState, brokers: Any, **kwargs: Any) -> Any:
        mark = self.high_watermark
        start = self.epoch_start_offset
        self.high_watermark = self.epoch_start_offset = 0
        try:
            return right(self, brokers, **kwargs)
        finally:
            self.high_watermark = mark
            self.epoch_start_offset = start

    return around(LeaderState, "propose_expansion", wrong)


@mutant("a new follower truncates its log to its high watermark, as before KIP-101")
def truncate_to_high_watermark() -> Any:
    def wrong(right: Any, self: Partition, image: Any) -> None:
        self.log.truncate_to(self.high_watermark)
        right(self, image)

    return around(Partition, "_follow", wrong)


@mutant("the leader does not return a diverging epoch")
def fetch_without_divergence() -> Any:
    def wrong(self: Partition, target: Any) -> None:
        if not self.log.local_start_offset <= target.fetch_offset <= self.log.log_end_offset:
            raise OffsetOutOfRange("out of range")

    return mock.patch.object(Partition, "check_fetch", wrong)


@mutant("fetches are served whatever their leader epoch")
def fetch_without_leader_epoch_check() -> Any:
    return mock.patch(
        "raftlog.node.broker.replication.partitions.partition.check_leader_epoch",
        lambda _requested, _current: None,
    )


@mutant("a follower's high watermark may pass the end of its log")
def follower_mark_beyond_its_log() -> Any:
    def wrong(self: FollowerState, leader_high_watermark: int, *, log_end_offset: int) -> bool:
        self.high_watermark = max(self.high_watermark, leader_high_watermark)
        return True

    return mock.patch.object(FollowerState, "learn_high_watermark", wrong)


@mutant("a follower accepts a lower high watermark from a new leader")
def follower_mark_moves_back() -> Any:
    def wrong(self: FollowerState, leader_high_watermark: int, *, log_end_offset: int) -> bool:
        self.high_watermark = min(leader_high_watermark, log_end_offset)
        return True

    return mock.patch.object(FollowerState, "learn_high_watermark", wrong)


@mutant("a deposed leader keeps leading")
def deposed_leader_keeps_leading() -> Any:
    def wrong(
        right: Any, self: Partition, image: Any, *, node_id: int, lag_ms_max: int, now_ms: int
    ) -> Change:
        if self.leading is not None and image.leader != node_id:
            return Change.NOTHING
        changed: Change = right(self, image, node_id=node_id, lag_ms_max=lag_ms_max, now_ms=now_ms)
        return changed

    return around(Partition, "become", wrong)


# --- idempotence and recovery ---------------------------------------------------------------------


@mutant("the sequence numbers of producers are not checked")
def sequences_unchecked() -> Any:
    return mock.patch.object(ProducerStates, "check", lambda self, header, **_: None)


@mutant("duplicates are found by sequence alone, without the producer epoch")
def deduplicated_without_the_epoch() -> Any:
    def wrong(right: Any, self: ProducerStates, header: BatchHeader, **kwargs: Any) -> Any:
        state = self.get(header.producer_id)
        for batch in state.batches if state is not None else ():
            if (batch.first_sequence, batch.last_sequence) == (
                header.base_sequence,
                header.last_sequence,
            ):
                return batch
        return right(self, header, **kwargs)

    return around(ProducerStates, "check", wrong)


@mutant(
    "a new leader refuses producers that were forgotten, as if their first batches had been lost"
)
def forgotten_producers_refused() -> Any:
    def wrong(
        self: UnknownProducers, producer_id: int, epoch: int, first_sequence: int, expected: int = 0
    ) -> None:
        if first_sequence > 0:
            raise OutOfOrderSequenceNumber(
                f"producer {producer_id} begins with sequence {first_sequence}, not 0"
            )

    return mock.patch.object(UnknownProducers, "check", wrong)


@mutant(
    "a new leader accepts a later batch of a producer before those that were lost "
    "with the old leader",
    needs_isolation=True,
)
def lost_first_batches_overtaken() -> Any:
    return mock.patch.object(UnknownProducers, "check", lambda *_: None)


@mutant("late batches of an earlier producer epoch are accepted")
def earlier_producer_epochs_taken() -> Any:
    def wrong(right: Any, self: ProducerStates, header: BatchHeader, **kwargs: Any) -> Any:
        state = self.get(header.producer_id)
        return (
            None
            if state is not None and header.producer_epoch < state.epoch
            else right(self, header, **kwargs)
        )

    return around(ProducerStates, "check", wrong)


@mutant("producer states are lost at a restart")
def producers_lost_at_restart() -> Any:
    def wrong(right: Any, *args: Any, **kwargs: Any) -> Any:
        _, offset = yield from right(*args, **kwargs)
        return ProducerStates(), offset

    stack = contextlib.ExitStack()
    stack.enter_context(around(ProducerSnapshots, "read", wrong))
    stack.enter_context(
        mock.patch.object(loading.Loader, "_add_producers", lambda self, found, **_: None)
    )
    return stack


@mutant("followers keep no producer states")
def producers_unknown_to_followers() -> Any:
    def wrong(right: Any, self: Any, records: Any, **options: Any) -> Any:
        known = self.producers
        self.producers = ProducerStates()
        try:
            return right(self, records, **options)
        finally:
            self.producers = known

    return around(Log, "append_as_follower", wrong)


@mutant("the same block of producer ids is allocated again and again")
def producer_ids_given_twice() -> Any:
    return around(producers, "Decision", lambda right, records, reply: right((), reply))


@mutant("the end of a log is not checked after a power loss")
def torn_tail_accepted() -> Any:
    return mock.patch.object(
        segment, "Scan", lambda start, end, *, crc: Scan(start, end, crc=False)
    )


# --- the controller -------------------------------------------------------------------------------


@mutant("leaders are elected from outside the ISR")
def elect_from_outside_the_isr() -> Any:
    def wrong(
        partition: Any, replicas: Any, isr: Any, acceptable: Any, election: Any
    ) -> tuple[int, bool]:
        for node_id in (partition.leader, *replicas):
            if node_id != NO_NODE and acceptable(node_id):
                return node_id, node_id not in isr
        return NO_NODE, False

    return mock.patch.object(elections, "_elect", wrong)


@mutant("an election does not raise the leader epoch")
def leader_epoch_not_raised() -> Any:
    def wrong(right: Any, partition: Any, change: Any) -> Any:
        return msgspec.structs.replace(
            right(partition, change), leader_epoch=partition.leader_epoch
        )

    stack = contextlib.ExitStack()
    stack.enter_context(around(replay, "changed_partition", wrong))
    stack.enter_context(around(partitions, "changed_partition", wrong))
    return stack


def _refusal_without(**ignored: str) -> Any:
    def wrong(right: Any, image: Any, partition: Any, item: Any, node_id: int, members: Any) -> Any:
        if partition is None:
            return right(image, partition, item, node_id, members)
        known = {
            name: getattr(item, name)
            for name in ("leader_epoch", "partition_epoch", "leader_recovery_state")
        }
        asked = types.SimpleNamespace(
            **known | {name: getattr(partition, field) for name, field in ignored.items()}
        )
        return right(image, partition, asked, node_id, members)

    return around(partitions, "_refusal", wrong)


@mutant("AlterPartition does not check the partition epoch")
def alter_partition_without_partition_epoch() -> Any:
    return _refusal_without(partition_epoch="partition_epoch")


@mutant("AlterPartition admits fenced brokers and brokers with another epoch")
def alter_partition_admits_anybody() -> Any:
    return mock.patch.object(partitions, "_eligible", lambda image, partition, member, epoch: True)


@mutant(
    "a restarted broker stays in the ISRs, even if it has lost records", needs_power_losses=True
)
def restarted_broker_stays_in_isr() -> Any:
    def wrong(right: Any, *args: Any, **kwargs: Any) -> Any:
        decision = yield from right(*args, **kwargs)
        return Decision(
            [
                record
                for record in decision.records
                if not isinstance(record, r.PartitionChangeRecord)
            ],
            decision.reply,
        )

    return around(brokers, "decide_register", wrong)


@mutant("a broker that has lost records stays eligible as a leader", needs_last_copies=True)
def restarted_broker_stays_eligible() -> Any:
    def wrong(right: Any, image: Any, request: Any, **kwargs: Any) -> Any:
        before = image.brokers.get(request.broker_id)
        epoch = request.previous_broker_epoch if before is None else before.epoch
        return right(
            image,
            types.SimpleNamespace(**{**vars(request), "previous_broker_epoch": epoch}),
            **kwargs,
        )

    return around(brokers, "decide_register", wrong)


@mutant("replicas stay eligible as leaders although the ISR without them has committed records")
def replicas_stay_eligible() -> Any:
    def wrong(right: Any, *args: Any, isr_min: int, **kwargs: Any) -> Any:
        return right(*args, isr_min=99, **kwargs)

    return around(elections, "_eligible", wrong)


@mutant("a broker is unfenced before it has seen its own registration")
def unfenced_without_catching_up() -> Any:
    stack = contextlib.ExitStack()
    stack.enter_context(
        around(
            brokers,
            "decide_heartbeat",
            lambda right, image, request, **kwargs: right(
                image, request, **{**kwargs, "registration_offset": -1}
            ),
        )
    )
    stack.enter_context(
        around(
            BrokerLifecycle,
            "start",
            lambda right, self: (setattr(self, "_ready", True), right(self))[1],
        )
    )
    return stack


@mutant("inactive controllers skip some records")
def followers_skip_a_record() -> Any:
    def wrong(right: Any, self: Controller, batch: CommittedBatch) -> None:
        records: Iterable[bytes] = batch.records
        if not self.is_active and batch.base_offset % 5 == 0:
            records = [
                value
                for value in records
                if not isinstance(r.decode(value), r.PartitionChangeRecord)
            ]
        right(self, msgspec.structs.replace(batch, records=list(records)))

    return around(Controller, "apply", wrong)


@mutant("metadata snapshots lack the configs")
def snapshot_misses_configs() -> Any:
    def wrong(right: Any, self: Controller) -> Iterator[bytes] | None:
        values = right(self)
        return (
            None
            if values is None
            else (value for value in values if not isinstance(r.decode(value), r.ConfigRecord))
        )

    return around(Controller, "take_snapshot", wrong)


# --- reassignments --------------------------------------------------------------------------------


@mutant("a reassignment completes at once and counts its new replicas as in sync")
def reassignment_ends_too_soon() -> Any:
    def wrong(assignment: Assignment, isr: Any) -> Any:
        if not (assignment.adding or assignment.removing):
            return None
        replicas = tuple(
            node_id for node_id in assignment.replicas if node_id not in assignment.removing
        )
        return Assignment(replicas), replicas

    return mock.patch.object(elections, "completed", wrong)


@mutant("the high watermark waits for a removed replica")
def removed_replica_counts() -> Any:
    gone: dict[Partition, set[int]] = {}

    def become(right: Any, self: Partition, image: Any, **kwargs: Any) -> Change:
        known = set(self.leading.replicas) if self.leading is not None else set()
        gone[self] = (gone.get(self, set()) | known) - set(image.replicas)
        changed: Change = right(self, image, **kwargs)
        return changed

    def advance(right: Any, self: Partition, **kwargs: Any) -> bool:
        return False if gone.get(self) else bool(right(self, **kwargs))

    stack = contextlib.ExitStack()
    stack.enter_context(around(Partition, "become", become))
    stack.enter_context(around(Partition, "advance_high_watermark", advance))
    return stack


@mutant("a broker keeps a replica that was moved away")
def removed_replica_stays() -> Any:
    return mock.patch.object(ReplicaRoles, "_remove", lambda self, partition, changes: None)


# --- the quorum -----------------------------------------------------------------------------------


@mutant("the metadata log is written but not synced")
def journal_not_synced() -> Any:
    def wrong(self: Journal) -> None:
        if self._state_dirty:
            self._files.replace(f"{self._directory}/{STATE_FILE}", self._encode_state())
            self._state_dirty = False
        if self._pending:
            self._write_pending()
        self._dirty = False
        self.synced_index = self.last_index

    return mock.patch.object(Journal, "sync", wrong)


@mutant("a voter sends messages before it has synced its log")
def speak_before_sync() -> Any:
    return late_sync()


@mutant("a voter loses its term and vote at a restart")
def vote_lost() -> Any:
    return mock.patch.object(Journal, "_read_state", lambda self: None)


@mutant("entries are removed before the snapshot that replaces them is synced")
def snapshot_durable_late() -> Any:
    return _without(snapshot_durable_first=False, reconciled_first=False)


# --- configs --------------------------------------------------------------------------------------


@mutant("changed topic defaults do not reach the existing logs")
def defaults_not_followed() -> Any:
    return mock.patch.object(
        ReplicaManager, "reconfigure", lambda self, settings: setattr(self, "_settings", settings)
    )


@mutant("the cluster-wide config overrides a broker's own")
def own_config_beneath_the_common_one() -> Any:
    def wrong(right: Any, self: BrokerConfigs) -> Any:
        return right(msgspec.structs.replace(self, own=self.common, common=self.own))

    return around(BrokerConfigs, "in_force", wrong)


# --- groups ---------------------------------------------------------------------------------------


@mutant("an offset commit is answered before it is replicated")
def offsets_answered_before_replication() -> Any:
    def wrong(right: Any, self: CoordinatorLog[Any], pairs: Any, turn: Any, *args: Any) -> None:
        right(self, pairs, turn, *args)
        if turn.ticket is not None and turn.outcome.reply is not LATER:
            _answer(turn.ticket, turn.outcome.reply)

    return around(CoordinatorLog, "append", wrong)


@mutant("a new coordinator does not load its groups")
def groups_not_loaded() -> Any:
    return mock.patch.object(LogLoader, "_replay_record", lambda self, state, record: None)


@mutant("a coordinator keeps serving after another broker was elected")
def coordinator_does_not_resign() -> Any:
    return mock.patch.object(
        CoordinatorRuntime, "resigned", lambda self, number, leader_epoch: None
    )


@mutant("a broker refuses requests about groups until it is elected")
def requests_refused_before_the_election() -> Any:
    async def wrong(self: CoordinatorRuntime[Any], *keys: str) -> None:
        return

    return mock.patch.object(CoordinatorRuntime, "ready", wrong)


@mutant("members of an old generation may commit offsets")
def commits_of_any_generation() -> Any:
    return mock.patch.object(ClassicGroup, "validate_commit", lambda self, *_, **__: None)


@mutant(
    "a consumer group's partition is assigned to another member before its owner has revoked it"
)
def assigned_while_owned() -> Any:
    return around(
        Reconciliation, "next", lambda right, self: right(msgspec.structs.replace(self, owners={}))
    )


@mutant("any client may commit offsets to a consumer group, whatever its member epoch")
def commits_of_any_epoch() -> Any:
    return mock.patch.object(ConsumerGroup, "validate_commit", lambda self, *_, **__: None)


# --- turns of the event loop ----------------------------------------------------------------------


@mutant("all metadata entries are applied in one turn of the event loop")
def metadata_log_applied_in_one_turn() -> Any:
    def wrong(right: Any, self: Applier) -> None:
        right(self)
        while self.ready:
            right(self)

    return around(Applier, "show_ready", wrong)
