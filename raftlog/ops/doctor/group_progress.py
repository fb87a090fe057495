"""Explains why a group lags, from several samples of its description."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.work_report import TopicWork
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.display import counted, duration_text
from raftlog.clients.admin.group_lag import waiting_records
from raftlog.clients.admin.group_results import GroupDescription, GroupPartition
from raftlog.clients.admin.holdups import Holdup
from raftlog.clients.admin.queries.groups import SHARE, Commit, commits_of
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.waiting_jobs import later_topics_in
from raftlog.pipelines.job_state.owners import GroupKind, group_kind, has_ordered_workers
from raftlog.pipelines.job_state.retention_risks import ordered_risks, queue_risks

from .findings import listed, some
from .health import work_reports
from .pace import Pace, PaceMeter, rate_text

STUCK_S: Final = 15.0  # Longer than consumers need between two commits.
REBALANCING: Final = frozenset(
    {"preparing rebalance", "completing rebalance", "assigning", "reconciling"}
)
NAMES_SHOWN_MAX: Final = 5
RESTARTS_MIN: Final = 2  # A single restart may be a deployment.
RESTARTS_KEPT_MAX: Final = 100
SKEWED_SHARE: Final = 0.8
SKEWED_LAG_MIN: Final = 1000

type Commits = Mapping[TopicPartition, Commit]
type StableEnds = Callable[[Sequence[TopicPartition]], Mapping[TopicPartition, int]]


@dataclass(frozen=True)
class LagReason:
    """Why a group lags, and what helps.

    `next_records` has the partitions and offsets at which the group is stuck. `is_transaction` is
    True if an open transaction stops it.
    """

    text: str
    advice: str
    next_records: tuple[tuple[TopicPartition, int], ...] = ()
    is_transaction: bool = False


JOB_ADVICE: Final = "It lags between two commits. If the lag stays, see `raftlog jobs` or its log."
NO_MEMBERS: Final[Mapping[GroupKind, LagReason]] = {
    "sink": LagReason("The group shows the position of a sink, and needs no members.", JOB_ADVICE),
    "sql": LagReason("The group has the position of a query, and needs no members.", JOB_ADVICE),
    "copy": LagReason(
        "A mirror has copied these offsets.", "Start its consumers here only after the promotion."
    ),
}


@dataclass(frozen=True)
class GroupProgress:
    """A group, how fast it reads, and why it lags.

    `reasons` is empty if it has no lag, is catching up, or was not watched long enough. Waiting
    jobs add reasons even without lag.
    """

    group: GroupDescription
    pace: Pace
    reasons: tuple[LagReason, ...]


class Still(NamedTuple):
    """How long records have waited in a partition without progress, and the restarts meanwhile."""

    seconds: float
    restarts: int


def stable_ends(
    brokers: Brokers, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, int]:
    """Return the last stable offset of each partition. Raises ClientError."""
    return known_offsets(brokers, partitions, LATEST, is_committed=True)


def reader_of(partition: GroupPartition) -> str | None:
    """Return the client ids of the members that read a partition, or a member id if they have none.

    None means that nobody reads it.
    """
    return ", ".join(member.client_id for member in partition.members) or next(
        (member.member_id for member in partition.members), None
    )


class GroupWatch:
    """Follows one group over time."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._pace = PaceMeter(clock)
        # The position in each partition with a lag, and since when it has not changed.
        self._since: dict[TopicPartition, tuple[int | None, float]] = {}
        self._started_s = clock()
        self._members: frozenset[str] | None = None
        self._ended = 0  # Members that were not replaced yet.
        self._restarts_s: deque[float] = deque(maxlen=RESTARTS_KEPT_MAX)

    def look(self, brokers: Brokers, group: GroupDescription) -> GroupProgress:
        """Call `sample` with what the cluster says about the group. Raises ClientError."""
        is_needed = (group.lag_max or group.waiting) and group.type != SHARE
        commits = commits_of(brokers, group.name) if is_needed else {}
        work: list[TopicWork] = []
        if group.lag_max and group.type == SHARE:
            with suppress(ClientError):  # It only refines the advice.
                reports = work_reports(brokers, [group.name])[group.name]
                work = [each for report in reports for each in report.topics]
        progress = self.sample(group, partial(stable_ends, brokers), commits, work)
        risks = _retention_risks(brokers, group, commits) if group.waiting else ()
        return replace(progress, reasons=(*risks, *progress.reasons))

    def sample(
        self,
        group: GroupDescription,
        ends_of: StableEnds,
        commits: Commits | None = None,
        work: Sequence[TopicWork] = (),
    ) -> GroupProgress:
        """Add a description of the group.

        `ends_of` works like `stable_ends`, and is called only for partitions in which a member is
        stuck.
        """
        now_s = self._clock()
        self._note_commits(group, now_s)
        pace = self._pace.sample(_with_waiting_as_lag(group))
        self._count_restarts(group, now_s)
        still = {
            key: Still(now_s - since_s, sum(at_s > since_s for at_s in self._restarts_s))
            for key, (_, since_s) in self._since.items()
        }
        commits = commits or {}
        if not group.lag_max:
            waits = [reason for _, reason in _held_up(commits)] if group.waiting else []
            return GroupProgress(group, pace, tuple(waits[:NAMES_SHOWN_MAX]))
        kind = group_kind(group.name, group.type, commits.values())
        if not group.members and kind in NO_MEMBERS:
            return GroupProgress(group, pace, (NO_MEMBERS[kind],))
        is_pace_reliable = now_s - self._started_s >= STUCK_S
        found = reasons(group, pace if is_pace_reliable else Pace(), still, ends_of, commits, work)
        return GroupProgress(group, pace, tuple(found))

    def _note_commits(self, group: GroupDescription, now_s: float) -> None:
        """Record since when records have waited at the current position of each partition."""
        since = {}
        for row in group.partitions:
            if row.lag_max == 0:
                continue
            key = TopicPartition(row.topic, row.partition)
            # A queue also moves by finishing jobs after its first unfinished one.
            position = next_offset(row) if group.type == SHARE else row.committed
            before, since_s = self._since.get(key, (position, now_s))
            since[key] = (position, since_s if before == position else now_s)
        self._since = since

    def _count_restarts(self, group: GroupDescription, now_s: float) -> None:
        """Count a restart for each new member that replaces one that has left.

        A restarted program joins as a new member. The old member may leave only later, when its
        session times out.
        """
        members = frozenset(member.member_id for member in group.members)
        before = members if self._members is None else self._members
        self._ended += len(before - members)
        restarts = min(len(members - before), self._ended)
        self._ended -= restarts
        self._restarts_s.extend([now_s] * restarts)
        self._members = members


def reasons(
    group: GroupDescription,
    pace: Pace,
    still: Mapping[TopicPartition, Still],
    ends_of: StableEnds,
    commits: Commits,
    work: Sequence[TopicWork],
) -> Iterator[LagReason]:
    """Yield why a group lags.

    `still` says for how long the position in each partition has not changed.
    """
    behind = {
        TopicPartition(row.topic, row.partition): row for row in group.partitions if row.lag_max
    }
    # A queue finishes jobs in any order, and its offset stays while one job waits for a retry.
    is_queue = group.type == SHARE
    held = dict(_held_up(commits))
    # A worker that reports an exception has not crashed, and that explains why its jobs wait.
    raising = {each.topic for each in work if each.raised}
    unexplained = [
        key
        for key in behind
        if still[key].seconds >= STUCK_S and key not in held and key.topic not in raising
    ]
    times = max((still[key].restarts for key in unexplained), default=0)
    if times >= RESTARTS_MIN:
        # In the other partitions, the group has committed after one of these restarts.
        failing = [key for key in unexplained if still[key].restarts == times]
        blamed = [] if is_queue else failing[:NAMES_SHOWN_MAX]
        clients = {member.client_id for member in group.members}
        for_s = max(still[key].seconds for key in failing)
        yield LagReason(
            f"{clients.pop() if len(clients) == 1 else 'A member'} crashes again and again: "
            f"{counted(times, 'restart')} in {duration_text(for_s)}, "
            "and nothing was committed.",
            "It probably fails at one of its next records. Its own log says why.",
            tuple((key, next_offset(behind[key])) for key in blamed),
        )
        return
    if not group.members:
        has_workers = is_queue or has_ordered_workers(commits.values())
        yield LagReason(
            "The group has no members.", f"Start its {'workers' if has_workers else 'consumers'}."
        )
        return
    if group.state in REBALANCING:
        yield LagReason(
            f"Its members are sharing out the partitions (state: {group.state}).",
            "This takes seconds after a member has joined or left, "
            "and up to its session time-out (45 s by default) after one was killed. "
            "If it continues, look at the logs of its members.",
        )
        return

    yield from list(held.values())[:NAMES_SHOWN_MAX]
    ownerless = [key for key, row in behind.items() if not row.members]
    if ownerless:
        yield LagReason(
            f"No member reads {some(ownerless, 'partition')}.",
            "The members that run now have subscribed to other topics.",
        )
    stuck = {
        key: row
        for key, row in behind.items()
        if row.members and still[key].seconds >= STUCK_S and key not in held
    }
    ends = ends_of(list(stuck)) if stuck else {}
    yield from (
        each for each in standing_still(stuck, still, ends) if each.is_transaction or not is_queue
    )
    moving = {
        key: row.lag_max or 0
        for key, row in behind.items()
        if key not in stuck and key not in held and row.members
    }
    # If most of the lag is in partitions that are stuck or have no member, speed is not the cause.
    if 2 * sum(moving.values()) >= sum(row.lag_max or 0 for row in behind.values()):
        is_failing = any(each.waiting or each.raised for each in work)
        yield from _too_slow(group, pace, moving, is_failing=is_failing)


def _with_waiting_as_lag(group: GroupDescription) -> Sequence[GroupPartition]:
    """The pace comes from the lag, so records that begin to wait would otherwise count as read."""
    if group.type == SHARE or not group.waiting:
        return group.partitions
    return [
        row
        if row.lag != 0 or row.end is None or row.committed is None
        else replace(row, lag_max=row.end - row.committed)
        for row in group.partitions
    ]


def _retention_risks(
    brokers: Brokers, group: GroupDescription, commits: Commits
) -> list[LagReason]:
    if group.type == SHARE:
        risks = queue_risks(brokers, group.name, later_topics_in(brokers, group.name))
    else:
        risks = ordered_risks(brokers, group.name, waiting_records(commits), now_ms=wall_ms())
    return [LagReason(f"The {each.text}.", f"{each.advice}.") for each in risks if each.is_known]


def _held_up(commits: Commits) -> Iterator[tuple[TopicPartition, LagReason]]:
    """Yield the partitions in which an ordered worker reports that its next job fails or waits."""
    for key, commit in sorted(commits.items()):
        if (holdup := Holdup.parse(commit.metadata)) and holdup.problem:
            reason = LagReason(
                f"The job at offset {commit.offset} holds up {key}: {holdup.problem}.",
                "The worker keeps trying, and its log has the error. "
                "Later jobs wait until the handler succeeds or raises raftlog.Reject.",
                ((key, commit.offset),),
            )
            yield key, reason
        elif holdup and holdup.is_waiting(now_ms=wall_ms()):
            left = duration_text(max(0, holdup.due_ms - wall_ms()) / 1000)
            reason = LagReason(
                f"The job at offset {commit.offset} of {key} is due in {left}.",
                "Its not_before or a raftlog.Retry has set that time. Later jobs wait for it.",
                ((key, commit.offset),),
            )
            yield key, reason


def _too_slow(
    group: GroupDescription, pace: Pace, moving: Mapping[TopicPartition, int], *, is_failing: bool
) -> Iterator[LagReason]:
    """Yield why a group that reads does not catch up. `moving` has the lag of those partitions."""
    read = pace.read_per_s
    written = pace.written_per_s
    if read is None or written is None or pace.catch_up_s is not None:
        return
    most = max(moving, key=moving.__getitem__)
    is_skewed = moving[most] >= max(SKEWED_LAG_MIN, SKEWED_SHARE * sum(moving.values()))
    if len(group.partitions) > 1 and is_skewed and group.type != SHARE:
        yield LagReason(
            f"Most of the lag is in {most}.",
            "Records with the same key are in one partition, and only one member reads it.",
        )
    free = sum(bool(row.members) for row in group.partitions) - len(group.members)
    more = (
        f"Up to {counted(free, 'more member')} can share the work."
        if free > 0
        else "Each member has one partition: only faster members help."
    )
    if is_failing:
        more = "Jobs wait after a failure. `raftlog doctor` says more."
    elif group.type == SHARE:
        more = "More members can share the work."
    yield LagReason(
        f"It reads {rate_text(read)} {'record' if read == 1 else 'records'} a second, "
        f"but {rate_text(written)} are written.",
        more,
    )


def standing_still(
    stuck: Mapping[TopicPartition, GroupPartition],
    still: Mapping[TopicPartition, Still],
    ends: Mapping[TopicPartition, int],
) -> Iterator[LagReason]:
    """Yield one reason for each member that commits nothing.

    `ends` has the last stable offsets.
    """
    by_client: dict[tuple[str, bool], list[TopicPartition]] = {}
    for key, row in stuck.items():
        is_transaction = row.committed is not None and ends.get(key, row.end or 0) <= row.committed
        by_client.setdefault((reader_of(row) or "", is_transaction), []).append(key)
    for (client, is_transaction), keys in list(by_client.items())[:NAMES_SHOWN_MAX]:
        if is_transaction:
            yield LagReason(
                f"An open transaction stops {client} in {listed(keys)}.",
                (
                    "Consumers read only what is committed, "
                    "unless they have isolation.level=read_uncommitted."
                ),
                is_transaction=True,
            )
            continue
        for_s = min(still[key].seconds for key in keys)
        yield LagReason(
            f"{client} stands still in {listed(keys)}: "
            f"it has committed nothing for {duration_text(for_s)}.",
            (
                "It hangs, or it fails at "
                f"{'its next record' if len(keys) == 1 else 'one of its next records'}."
            ),
            tuple((key, next_offset(stuck[key])) for key in keys[:NAMES_SHOWN_MAX]),
        )


def next_offset(row: GroupPartition) -> int:
    """Return where the group continues in a partition in which it lags.

    Without a committed offset, that is probably the start.
    """
    return (row.end or 0) - (row.lag_max or 0)
