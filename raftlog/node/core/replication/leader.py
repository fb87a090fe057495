"""The state of a partition on its leader: the followers' progress, the ISR and the high watermark.

Invariant: every replica that the controller may elect from the ISR has all records below the high
watermark.

For that, the leader keeps two ISRs. The *committed* ISR is the one in the metadata log. The
*maximal* ISR also has the replicas that this leader has asked the controller to add, because the
controller may have added them already. A replica that is to be removed stays in both until the
removal is committed. The high watermark never passes the smallest log end in the maximal ISR.

An ISR change has three steps:

1. `propose_expansion` or `propose_shrink` makes the change pending.
2. The broker sends it to the controller.
3. `change_committed`, `change_refused` or `apply_metadata` records the outcome.

Source: KIP-497, KIP-903, KIP-966.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from msgspec import Struct

from raftlog.base.errors import (
    ErrorCode,
    FencedLeaderEpoch,
    NotLeaderOrFollower,
    UnknownLeaderEpoch,
)
from raftlog.base.ids import (
    DIRECTORY_UNASSIGNED,
    NO_BROKER_EPOCH,
    NO_LEADER_EPOCH,
    BrokerEpoch,
    DirectoryId,
    LeaderEpoch,
    NodeId,
    Offset,
    PartitionEpoch,
)
from raftlog.node.core.log.unknown_producers import UnknownProducers
from raftlog.node.core.metadata.entities import Broker, separate_copies
from raftlog.node.core.progress import Route
from raftlog.node.core.replication.waits import (
    TIMED_EVERY_MS,
    TIMED_WRITES_MAX,
    TimedWrite,
    WaitTimes,
)

UNKNOWN_OFFSET: Final[Offset] = -1
LONG_AGO_MS: Final = -(2**62)
# The high watermark waits this long for the next fetch of a follower that is about to join the ISR.
JOIN_WAIT_MS_MIN: Final = 750


Brokers = Mapping[NodeId, Broker]


@dataclass(slots=True, eq=False)
class Progress:
    """The progress of one follower, known from its fetches in this leader epoch."""

    caught_up_ms: int  # The last time at which it had the leader's whole log.
    log_end_offset: Offset = UNKNOWN_OFFSET
    log_start_offset: Offset = UNKNOWN_OFFSET
    broker_epoch: BrokerEpoch = NO_BROKER_EPOCH
    # The leader's log end at an earlier fetch, and the time of that fetch.
    goal_offset: Offset = UNKNOWN_OFFSET
    goal_ms: int = LONG_AGO_MS
    fetched_ms: int = LONG_AGO_MS
    # Outside the ISR: by when its next fetch must come. It may have lost its link, or stopped.
    expected_until_ms: int = LONG_AGO_MS
    round_ms: int = 0  # Outside the ISR: the time between its last two fetches.
    timed: tuple[TimedWrite, ...] = ()

    def is_caught_up(self, *, leader_end_offset: Offset, now_ms: int, lag_ms_max: int) -> bool:
        return self.log_end_offset == leader_end_offset or now_ms - self.caught_up_ms <= lag_ms_max


class IsrChange(Struct, frozen=True):
    """A new ISR that the controller is asked to commit.

    `isr` has the broker epoch of each member, -1 if it is not known.
    """

    isr: tuple[tuple[NodeId, BrokerEpoch], ...]
    added: frozenset[NodeId]
    removed: frozenset[NodeId]
    leader_epoch: LeaderEpoch
    partition_epoch: PartitionEpoch


class AfterRefusal(Enum):
    """What to do after a refused IsrChange."""

    RETRY = "send the request again"
    RESET = "the change was not applied: use the committed ISR again"
    AWAIT_METADATA = "wait for the next metadata"


# With these errors the change was not applied. After any other error an earlier attempt may have
# been applied, so the change stays pending and in the maximal ISR.
_SURELY_NOT_APPLIED: Final = frozenset(
    {ErrorCode.operation_not_attempted, ErrorCode.ineligible_replica}
)
_METADATA_IS_COMING: Final = frozenset(
    {
        ErrorCode.unknown_topic_or_partition,
        ErrorCode.unknown_topic_id,
        ErrorCode.fenced_leader_epoch,
        ErrorCode.invalid_update_version,
        ErrorCode.invalid_request,
        ErrorCode.new_leader_elected,
    }
)


def check_leader_epoch(requested: LeaderEpoch, current: LeaderEpoch) -> None:
    """Check the leader epoch of a request, unless it is -1. Source: KIP-320.

    Raises FencedLeaderEpoch for an older epoch, and UnknownLeaderEpoch for a newer one.
    """
    if requested in (current, NO_LEADER_EPOCH):
        return
    if requested < current:
        raise FencedLeaderEpoch(f"leader epoch {requested} is over; the current one is {current}")
    raise UnknownLeaderEpoch(
        f"leader epoch {requested} is not known here yet; the current one is {current}"
    )


class LeaderState:
    """One leader epoch of one partition. Each new epoch has a new LeaderState.

    Invariants: `high_watermark` never moves back. `isr` is the committed one of `partition_epoch`.
    At most one change is pending, and it is based on this `partition_epoch`.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        replicas: Sequence[NodeId],
        isr: Iterable[NodeId],
        leader_epoch: LeaderEpoch,
        partition_epoch: PartitionEpoch,
        epoch_start_offset: Offset,
        high_watermark: Offset,
        lag_ms_max: int,
        now_ms: int,
        adding: Collection[NodeId] = (),
        directories: Sequence[DirectoryId] = (),
        is_reassigning: bool = False,
        waits: WaitTimes | None = None,
    ) -> None:
        """Begin a leader epoch.

        Args:
            isr: The committed ISR. Its members have `lag_ms_max` from `now_ms` on to fetch.
            epoch_start_offset: The leader's log end at its election.
            adding: The replicas that a reassignment adds.
            directories: The log directory of each of `replicas`.
            waits: Gets the times for which writes have waited for each replica.
        """
        assert high_watermark <= epoch_start_offset
        self.node_id = node_id
        self.leader_epoch = leader_epoch
        self.partition_epoch = partition_epoch
        self.epoch_start_offset = epoch_start_offset
        self.high_watermark = high_watermark
        self.lag_ms_max = lag_ms_max
        self.elected_ms = now_ms
        # True while the broker is isolated, and another replica may have been elected.
        self.is_suspended = False
        # No writer waits for the records below this offset, but they may still be committed.
        self.inherited_end_offset = epoch_start_offset
        self.unknown_producers = UnknownProducers()
        self.replicas: tuple[NodeId, ...] = ()
        self.adding: frozenset[NodeId] = frozenset(adding)
        self._is_reassigning = is_reassigning
        self.followers: dict[NodeId, Progress] = {}
        self.pending: IsrChange | None = None
        self.isr: frozenset[NodeId] = frozenset(isr)
        self.maximal_isr = self.isr  # With the replicas that are to be added.
        self._set_replicas(replicas, directories, now_ms)
        self.timing_due_ms = now_ms  # The next append from this time on should be timed.
        self._waits = waits or WaitTimes()
        self._timed_load_bytes: int | None = None
        self._timed_flushes: tuple[TimedWrite, ...] = ()

    def suspend(self, *, log_end_offset: Offset) -> None:
        """Stop taking writes. The caller answers the waiting ones with an error."""
        self.is_suspended = True
        self.inherited_end_offset = log_end_offset

    # --- The waits of writes ---

    def time_write(
        self,
        *,
        end_offset: Offset,
        is_settled: bool,
        load_bytes: int,
        now_ms: int,
        brokers: Brokers,
    ) -> None:
        """Begin to time an append. `load_bytes` is a running total for the partition."""
        self.timing_due_ms = now_ms + TIMED_EVERY_MS
        before_bytes = load_bytes if self._timed_load_bytes is None else self._timed_load_bytes
        self._timed_load_bytes = load_bytes
        own_directory = self._directories.get(self.node_id, DIRECTORY_UNASSIGNED)

        def extended(timed: tuple[TimedWrite, ...], node_id: NodeId) -> tuple[TimedWrite, ...]:
            directory = self._directories.get(node_id, DIRECTORY_UNASSIGNED)
            route = Route(node_id, own_directory, directory, node_id in self.isr)
            write = TimedWrite(end_offset, now_ms, load_bytes - before_bytes, route)
            return (*timed, write)[:TIMED_WRITES_MAX]

        for node_id, progress in self.followers.items():
            # A faulty follower returns when it follows closely again.
            if node_id in self.isr or (node_id in brokers and brokers[node_id].faults):
                progress.timed = extended(progress.timed, node_id)
        # If no other replica could lead, a slow flush is no reason to move anything.
        if not is_settled and len(self.isr) > 1:
            self._timed_flushes = extended(self._timed_flushes, self.node_id)

    def note_settled(self, settled_offset: Offset, *, now_ms: int) -> None:
        """Note that the leader's own records are on disk up to this offset."""
        if self._timed_flushes:
            self._timed_flushes = self._waits.end(
                self._timed_flushes, reached_offset=settled_offset, now_ms=now_ms
            )

    # --- Fetches of followers ---

    def record_fetch(
        self,
        follower: NodeId,
        *,
        fetch_offset: Offset,
        log_start_offset: Offset,
        broker_epoch: BrokerEpoch,
        leader_end_offset: Offset,
        now_ms: int,
        brokers: Brokers,
    ) -> bool:
        """Note a follower's fetch: it has all records below `fetch_offset`.

        The caller must have refused an offset beyond the leader's log. Return True if the
        follower's log end has moved.

        Raises:
            UnknownLeaderEpoch: The node is not a replica. The leader's metadata may be out of date.
            NotLeaderOrFollower: The fetch has an old broker epoch. The follower has restarted
                since, and may have lost records (KIP-903).
        """
        assert fetch_offset <= leader_end_offset
        progress = self.followers.get(follower)
        if progress is None:
            raise UnknownLeaderEpoch(
                f"node {follower} is not a replica in leader epoch {self.leader_epoch}"
            )
        if broker_epoch != NO_BROKER_EPOCH:
            broker = brokers.get(follower)
            if broker is not None and broker_epoch < broker.epoch:
                raise NotLeaderOrFollower(
                    f"broker epoch {broker_epoch} of node {follower} is over; "
                    f"the current one is {broker.epoch}"
                )

        if fetch_offset >= leader_end_offset:
            progress.caught_up_ms = max(progress.caught_up_ms, now_ms)
        elif fetch_offset >= progress.goal_offset:
            # The follower has all records that existed at an earlier fetch. That must be enough,
            # because under steady writes it never reaches the current end.
            progress.caught_up_ms = max(progress.caught_up_ms, progress.goal_ms)
        # A member of the ISR keeps its goal, because the waiting writes may fill many fetches.
        # Another follower must reach it with one, or it would hold back writes from far behind.
        if fetch_offset >= progress.goal_offset or follower not in self.maximal_isr:
            progress.goal_offset = max(progress.goal_offset, leader_end_offset)
            progress.goal_ms = now_ms
        if follower not in self.isr:
            # A follower with a slow disk or link must be able to join, too.
            round_ms = 0 if progress.fetched_ms == LONG_AGO_MS else now_ms - progress.fetched_ms
            progress.expected_until_ms = (
                now_ms + JOIN_WAIT_MS_MIN + min(round_ms, progress.round_ms)
            )
            progress.round_ms = round_ms
        if progress.timed:
            progress.timed = self._waits.end(
                progress.timed, reached_offset=fetch_offset, now_ms=now_ms
            )
        progress.fetched_ms = now_ms
        progress.log_start_offset = log_start_offset
        progress.broker_epoch = broker_epoch
        moved = progress.log_end_offset != fetch_offset
        progress.log_end_offset = fetch_offset
        return moved

    def still_caught_up(
        self,
        follower: NodeId,
        *,
        broker_epoch: BrokerEpoch,
        fetched_ms: int,
        leader_end_offset: Offset,
    ) -> None:
        """Note an incremental fetch at `fetched_ms` that left out this unchanged partition."""
        progress = self.followers.get(follower)
        if (
            progress is not None
            and progress.log_end_offset == leader_end_offset
            and progress.broker_epoch == broker_epoch
        ):
            progress.fetched_ms = max(progress.fetched_ms, fetched_ms)
            progress.caught_up_ms = max(progress.caught_up_ms, fetched_ms)

    def expects_joiner(self, *, now_ms: int) -> bool:
        """True while a follower outside the ISR may hold back the high watermark."""
        return any(now_ms <= progress.expected_until_ms for progress in self.followers.values())

    def forget_progress(self, followers: Iterable[NodeId]) -> None:
        """Forget that these followers had caught up, unless they are in the maximal ISR.

        They neither hold back the high watermark nor join the ISR before they fetch again.
        """
        for node_id in followers:
            progress = self.followers.get(node_id)
            if progress is not None and node_id not in self.maximal_isr:
                progress.caught_up_ms = progress.goal_ms = progress.fetched_ms = LONG_AGO_MS
                progress.log_end_offset = UNKNOWN_OFFSET
                progress.timed = ()

    # --- The high watermark ---

    def advance(
        self,
        *,
        leader_end_offset: Offset,
        settled_offset: Offset | None = None,
        min_insync_replicas: int,
        now_ms: int,
        brokers: Brokers,
    ) -> bool:
        """Move the high watermark as far as possible. Return True if it has moved.

        If `settled_offset` is given, the leader's own records count only up to there. The later
        ones must reach its disk first.
        """
        # Do not advance while the committed ISR is too small for acks=all: records that consumers
        # have read must survive an election (KIP-966).
        if len(self.isr) < min_insync_replicas and not self.has_enough_replicas(
            min_insync_replicas
        ):
            return False
        # A replica that moves to another broker on the same machine counts only once for that.
        if self.adding and self._separate_copies(brokers) < self.min_isr(min_insync_replicas):
            return False

        # Wait for the maximal ISR, and also for followers that have caught up but are not in it
        # yet. Otherwise they might never reach the high watermark, and never join the ISR.
        mark = leader_end_offset if settled_offset is None else settled_offset
        maximal = self.maximal_isr
        for node_id, progress in self.followers.items():
            if progress.log_end_offset < mark and (
                node_id in maximal
                or (
                    progress.is_caught_up(
                        leader_end_offset=leader_end_offset,
                        now_ms=now_ms,
                        lag_ms_max=self.lag_ms_max,
                    )
                    and now_ms <= progress.expected_until_ms
                    and self._is_eligible(node_id, progress, brokers, min_insync_replicas)
                )
            ):
                mark = progress.log_end_offset
        if mark <= self.high_watermark:
            return False
        assert self.high_watermark < mark <= leader_end_offset
        self.high_watermark = mark
        return True

    def _separate_copies(self, brokers: Brokers) -> int:
        """Return the size of the committed ISR for the check of `min.insync.replicas`.

        A replica that is being added does not count if its machine has another member.
        """
        if self.adding.isdisjoint(self.isr):
            return len(self.isr)
        return separate_copies(self.isr, adding=self.adding, brokers=brokers)

    def low_watermark(self, *, log_start_offset: Offset, brokers: Brokers) -> Offset:
        """Return the smallest log start of all live replicas, -1 if one of them is not known yet.

        After a crash, a follower's log may start at a lower offset. So it is unknown until the
        restarted broker fetches.
        """
        low_watermark = log_start_offset
        for node_id, progress in self.followers.items():
            broker = brokers.get(node_id)
            if broker is None or broker.fenced:
                continue
            if NO_BROKER_EPOCH < progress.broker_epoch < broker.epoch:
                return UNKNOWN_OFFSET
            low_watermark = min(low_watermark, progress.log_start_offset)
        return low_watermark

    def min_isr(self, min_insync_replicas: int) -> int:
        """Return `min.insync.replicas`, or the number of replicas if that is smaller.

        Replicas that are being added do not count.
        """
        return min(min_insync_replicas, len(self.replicas) - len(self.adding))

    def has_enough_replicas(self, min_insync_replicas: int) -> bool:
        """True if the committed ISR is large enough for acks=all."""
        return len(self.isr) >= self.min_isr(min_insync_replicas)

    # --- Changes of the ISR ---

    def propose_expansion(
        self,
        brokers: Brokers,
        *,
        log_start_offset: Offset,
        own_broker_epoch: BrokerEpoch,
        min_insync_replicas: int = 1,
    ) -> IsrChange | None:
        """Return a change that adds the followers that have caught up, or None.

        The change becomes the pending one. A follower must meet two conditions:

        - It has reached both the high watermark and the start of this leader epoch. This leader's
          high watermark may still be below records that the previous leader acknowledged.
        - Its log does not begin before `log_start_offset`. Otherwise deleted records would come
          back if it were elected. Kafka does not have this condition.
        """
        if self.pending is not None:
            return None
        reached = max(self.high_watermark, self.epoch_start_offset)
        added = frozenset(
            node_id
            for node_id, progress in self.followers.items()
            if progress.log_end_offset >= reached
            and progress.log_start_offset >= log_start_offset
            and node_id not in self.isr
            and self._is_eligible(node_id, progress, brokers, min_insync_replicas)
        )
        return self._propose(added, frozenset(), own_broker_epoch) if added else None

    def propose_completion(
        self,
        retained_replicas: frozenset[NodeId],
        *,
        settled_offset: Offset,
        own_broker_epoch: BrokerEpoch,
    ) -> IsrChange | None:
        """Return a change that keeps the ISR, once these replicas have flushed what is committed.

        It completes a reassignment: see `unflushed_retained_replicas`. The change becomes the
        pending one.
        """
        if self.pending is not None or not retained_replicas <= self.isr:
            return None
        flushed_offset = min(
            settled_offset if node_id == self.node_id else self.followers[node_id].log_end_offset
            for node_id in retained_replicas
        )
        if flushed_offset < max(self.high_watermark, self.epoch_start_offset):
            return None
        return self._propose(frozenset(), frozenset(), own_broker_epoch)

    def propose_shrink(
        self, *, leader_end_offset: Offset, now_ms: int, own_broker_epoch: BrokerEpoch
    ) -> IsrChange | None:
        """Return a change that removes the lagging members from the ISR, or None.

        A member lags if it has not caught up for `lag_ms_max`. The change becomes the pending one.
        """
        if self.pending is not None:
            return None
        removed = frozenset(
            node_id
            for node_id, progress in self.followers.items()
            if node_id in self.isr
            and not progress.is_caught_up(
                leader_end_offset=leader_end_offset, now_ms=now_ms, lag_ms_max=self.lag_ms_max
            )
        )
        return self._propose(frozenset(), removed, own_broker_epoch) if removed else None

    def change_committed(
        self,
        change: IsrChange,
        *,
        leader_epoch: LeaderEpoch,
        partition_epoch: PartitionEpoch,
        isr: Iterable[NodeId],
    ) -> bool:
        """Note that the controller has committed `change`.

        Return False, and change nothing, if newer metadata has arrived first.
        """
        if (
            self.pending is not change
            or leader_epoch != self.leader_epoch
            or partition_epoch < self.partition_epoch
        ):
            return False
        assert change.partition_epoch == self.partition_epoch
        self._commit(isr, partition_epoch)
        return True

    def change_refused(self, change: IsrChange, code: ErrorCode) -> AfterRefusal:
        """Note that the controller refused `change`, or did not answer (`request_timed_out`)."""
        if self.pending is not change or code in _METADATA_IS_COMING:
            return AfterRefusal.AWAIT_METADATA
        if code in _SURELY_NOT_APPLIED:
            self.pending = None
            self.maximal_isr = self.isr
            return AfterRefusal.RESET
        return AfterRefusal.RETRY

    def apply_metadata(
        self,
        *,
        replicas: Sequence[NodeId],
        isr: Iterable[NodeId],
        partition_epoch: PartitionEpoch,
        now_ms: int,
        adding: Collection[NodeId] = (),
        directories: Sequence[DirectoryId] = (),
        is_reassigning: bool = False,
    ) -> bool:
        """Apply new metadata of this leader epoch.

        Return False if this ISR, or a newer one, is known from a response already.
        """
        if partition_epoch < self.partition_epoch:
            return False
        is_known = partition_epoch == self.partition_epoch
        if not is_known:
            self._commit(isr, partition_epoch)
        # Apply the replicas even if the ISR is known. The controller's response has only the ISR,
        # but the same change may have ended a reassignment.
        self.adding = frozenset(adding)
        self._is_reassigning = is_reassigning
        self._set_replicas(replicas, directories, now_ms)
        return not is_known

    # --- Helpers ---

    def _propose(
        self, added: frozenset[NodeId], removed: frozenset[NodeId], own_broker_epoch: BrokerEpoch
    ) -> IsrChange:
        assert self.pending is None
        assert self.maximal_isr == self.isr
        assert self.node_id not in removed
        assert removed <= self.isr
        assert added.isdisjoint(self.isr)
        for node_id in added:
            assert self.followers[node_id].log_end_offset >= self.high_watermark
        members = (self.isr | added) - removed
        # Use the order of the replicas, so that equal ISRs look equal. During a reassignment, a
        # member may be missing from the replicas.
        order = [node_id for node_id in self.replicas if node_id in members]
        order += sorted(members - set(self.replicas))
        self.pending = IsrChange(
            isr=tuple(
                (node_id, self._broker_epoch(node_id, own_broker_epoch)) for node_id in order
            ),
            added=added,
            removed=removed,
            leader_epoch=self.leader_epoch,
            partition_epoch=self.partition_epoch,
        )
        self.maximal_isr = self.isr | added
        return self.pending

    def _broker_epoch(self, node_id: NodeId, own_broker_epoch: BrokerEpoch) -> BrokerEpoch:
        if node_id == self.node_id:
            return own_broker_epoch
        progress = self.followers.get(node_id)
        return NO_BROKER_EPOCH if progress is None else progress.broker_epoch

    def _commit(self, isr: Iterable[NodeId], partition_epoch: PartitionEpoch) -> None:
        assert partition_epoch >= self.partition_epoch
        former_isr = self.isr
        self.isr = self.maximal_isr = frozenset(isr)
        self.forget_progress(former_isr)
        self.partition_epoch = partition_epoch
        self.pending = None

    def _set_replicas(
        self, replicas: Sequence[NodeId], directories: Sequence[DirectoryId], now_ms: int
    ) -> None:
        self.replicas = tuple(replicas)
        self._directories = dict(zip(replicas, directories, strict=False))
        known = self.followers
        self.followers = {
            node_id: known.get(node_id)
            or Progress(caught_up_ms=now_ms if node_id in self.isr else LONG_AGO_MS)
            for node_id in replicas
            if node_id != self.node_id
        }

    def _is_eligible(
        self, node_id: NodeId, progress: Progress, brokers: Brokers, min_insync_replicas: int
    ) -> bool:
        """True if the replica may join the ISR.

        Its broker must be unfenced, must not be shutting down, and must not have restarted since
        its last fetch. Its log directory must be online. With a fault, it joins only if the ISR
        needs it.
        """
        broker = brokers.get(node_id)
        return (
            broker is not None
            and not broker.fenced
            and not broker.in_controlled_shutdown
            and progress.broker_epoch in (NO_BROKER_EPOCH, broker.epoch)
            and progress.log_end_offset != UNKNOWN_OFFSET
            and (node_id not in self._directories or broker.has_online(self._directories[node_id]))
            and not self._is_kept_out(node_id, broker, min_insync_replicas)
        )

    def _is_kept_out(self, node_id: NodeId, broker: Broker, min_insync_replicas: int) -> bool:
        fault = broker.fault_in(self._directories.get(node_id, DIRECTORY_UNASSIGNED))
        return fault is not None and fault.allows_isr_removal(
            other_member_count=len(self.isr),
            min_insync_replicas=min_insync_replicas,
            is_reassigning=self._is_reassigning,
        )
