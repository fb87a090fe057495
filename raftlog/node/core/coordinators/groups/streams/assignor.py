"""The assignor `sticky`: it divides the tasks of an application among its members.

Each task is active on exactly one member, and no member has two active tasks more than another one.
Standbys even out the load as far as they can. A member keeps what it had, up to its share. A task
that must move goes where its state is: to a member with a standby of it, or with most of its
changelog on disk. The standbys of a task are on different instances, because the members of one
instance share their state directory. So there may be fewer than asked for.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from heapq import heapify, heappop, heappush, heapreplace
from typing import Final, NamedTuple

from raftlog.node.core.coordinators.groups.streams.records import Task, TaskSets

TASKS_PER_STEP: Final = 100  # A step takes less than a millisecond.
PAIRS_PER_STEP: Final = 10  # Pairs of members. The first may give a standby to the second.
# The most members that are asked for a standby on behalf of one member. If a few instances have
# hundreds of threads, it may be that none of them has a suitable one.
GIVERS_MAX: Final = 20
INTERMEDIARIES_MAX: Final = 20  # The most members that are asked to pass a standby on.


class AssignedMember(NamedTuple):
    """The assignor's input about one member.

    `offsets` tells how much of each task's state the member has, summed over all changelogs.
    """

    process_id: str
    active: Iterable[Task]
    standby: Iterable[Task]
    offsets: Mapping[Task, int]


class WantedTasks(NamedTuple):
    """The tasks to assign.

    `counts` has the number of tasks of each subtopology, and `stateful` the subtopologies that have
    state. Each of their tasks should get `standby_count` standbys.
    """

    counts: Mapping[str, int]
    stateful: frozenset[str]
    standby_count: int


def assign_sticky(
    members: Mapping[str, AssignedMember], wanted: WantedTasks
) -> Generator[None, None, dict[str, TaskSets]]:
    """Return the tasks of each member. Yields after each small step."""
    if not members:
        return {}
    assignment = _Assignment()
    for member_id in sorted(members):
        yield
        yield from assignment.add(member_id, members[member_id])
    tasks: list[Task] = []
    for subtopology_id, count in wanted.counts.items():
        yield
        tasks += [Task(subtopology_id, number) for number in range(count)]
    yield from assignment.assign_active(tasks)
    if wanted.standby_count:
        yield from assignment.assign_standbys(
            [task for task in tasks if task.subtopology_id in wanted.stateful], wanted.standby_count
        )
    assigned = {}
    for member in assignment.members:
        yield
        assigned[member.member_id] = TaskSets(
            active=frozenset(member.active), standby=frozenset(member.standby)
        )
    return assigned


class _Rank(NamedTuple):
    """The position of an instance in a heap. The lowest rank gets the next task."""

    lowest_load: int
    average_load: float
    process_id: str
    process: _Process


class _LocalState(NamedTuple):
    """A member that has some of a task's state. Lower values mark the better candidate."""

    lacks_standby: bool
    negated_offset: int
    member: _Member

    def order(self) -> tuple[bool, int, int, str]:
        return self.lacks_standby, self.negated_offset, self.member.load, self.member.member_id


class _Process:
    """An instance of the application."""

    def __init__(self, process_id: str) -> None:
        self.process_id = process_id
        self.tasks: set[Task] = set()
        self.members: list[tuple[int, str, _Member]] = []  # A heap by load.

    def rank(self) -> _Rank:
        lowest_load, _, _ = self.members[0]
        return _Rank(lowest_load, len(self.tasks) / len(self.members), self.process_id, self)


class _Member:
    def __init__(self, member_id: str, process: _Process) -> None:
        self.member_id = member_id
        self.process = process
        self.active: list[Task] = []
        self.standby: list[Task] = []

    @property
    def load(self) -> int:
        return len(self.active) + len(self.standby)

    def take(self, task: Task, *, active: bool) -> None:
        (self.active if active else self.standby).append(task)
        self.process.tasks.add(task)

    def standby_index_for(self, taker: _Member) -> int | None:
        """Return the index of the last standby that the instance of `taker` can take, if any."""
        for index in range(len(self.standby) - 1, -1, -1):
            if self.process is taker.process or self.standby[index] not in taker.process.tasks:
                return index
        return None

    def give_standby(self, taker: _Member) -> bool:
        """Move one standby to `taker`, if its instance can take any. Return True if one moved."""
        index = self.standby_index_for(taker)
        if index is None:
            return False
        task = self.standby.pop(index)
        self.process.tasks.discard(task)
        taker.take(task, active=False)
        return True

    def shift_load(
        self, taker: _Member, intermediaries: Iterable[_Member]
    ) -> Generator[None, None, bool]:
        """Give a standby to `taker`, or else to an intermediary, which passes on one of its own.

        Return False if nothing moved.
        """
        if not self.standby:
            return False
        if self.give_standby(taker):
            return True
        for intermediary in intermediaries:
            if intermediary.process is taker.process:
                continue
            yield
            if intermediary.standby_index_for(taker) is not None and self.give_standby(
                intermediary
            ):
                intermediary.give_standby(taker)
                return True
        return False


class _Share:
    """How many tasks a member may keep: the average, plus one while the remainder lasts."""

    def __init__(self, total: int, member_count: int) -> None:
        self._quota, self._extra = divmod(total, member_count)

    def has_room(self, count: int) -> bool:
        """True if a member with `count` tasks may keep another one.

        The caller must then give it the task, because this call may use up a part of the remainder.
        """
        if count == self._quota and self._extra:
            self._extra -= 1
            return True
        return count < self._quota


class _Assignment:
    """An assignment that is being computed."""

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self._processes: dict[str, _Process] = {}
        self._active: dict[Task, _Member] = {}  # The member on which each task was active.
        self._states: dict[Task, list[_LocalState]] = {}

    def add(self, member_id: str, known: AssignedMember) -> Generator[None]:
        process = self._processes.setdefault(known.process_id, _Process(known.process_id))
        member = _Member(member_id, process)
        self.members.append(member)
        self._active.update(dict.fromkeys(known.active, member))
        standby = frozenset(known.standby)
        for index, task in enumerate(standby.union(known.offsets), 1):
            if index % TASKS_PER_STEP == 0:
                yield
            state = _LocalState(task not in standby, -known.offsets.get(task, 0), member)
            self._states.setdefault(task, []).append(state)

    def assign_active(self, tasks: list[Task]) -> Generator[None]:
        """Give each task to its last owner, else to a member with its state, else by load."""
        share = _Share(len(tasks), len(self.members))
        moving = yield from self._keep(
            tasks, lambda task: [self._active[task]] if task in self._active else (), share
        )
        left = yield from self._keep(moving, self._with_state, share)
        yield from self._spread(left, active=True)

    def assign_standbys(self, tasks: list[Task], count: int) -> Generator[None]:
        """Assign `count` standbys of each task.

        The member on which the task was active is preferred, because it has all of the state.
        """
        share = _Share(
            sum(member.load for member in self.members) + count * len(tasks), len(self.members)
        )
        missing: list[Task] = []
        for index, task in enumerate(tasks):
            if index % TASKS_PER_STEP == 0:
                yield
            assigned_count = 0
            former = self._active.get(task)
            candidates = self._with_state(task)
            if former is not None:
                candidates.insert(0, former)
            for member in candidates:
                if (
                    assigned_count < count
                    and task not in member.process.tasks
                    and share.has_room(member.load)
                ):
                    member.take(task, active=False)
                    assigned_count += 1
            missing += [task] * (count - assigned_count)
        yield from self._spread(missing, active=False)
        # Direct moves come first, because only one member has to restore state for each.
        yield from self._level(intermediaries=[])
        yield from self._level(intermediaries=self.members[:INTERMEDIARIES_MAX])

    def _with_state(self, task: Task) -> list[_Member]:
        """Return the members with some of a task's state: standbys first, then by their offset."""
        states = sorted(self._states.get(task, ()), key=_LocalState.order)
        return [state.member for state in states]

    def _keep(
        self, tasks: list[Task], owners: Callable[[Task], Iterable[_Member]], share: _Share
    ) -> Generator[None, None, list[Task]]:
        """Give tasks to the first of their `owners` that has room, and return the others."""
        left = []
        for index, task in enumerate(tasks):
            if index % TASKS_PER_STEP == 0:
                yield
            owner = next((member for member in owners(task) if share.has_room(member.load)), None)
            if owner is None:
                left.append(task)
            else:
                owner.take(task, active=True)
        return left

    def _spread(self, tasks: list[Task], *, active: bool) -> Generator[None]:
        """Give each task to the least loaded member.

        A standby goes to an instance that does not have the task.
        """
        if not tasks:
            return
        for process in self._processes.values():
            process.members.clear()
        for member in self.members:
            heappush(member.process.members, (member.load, member.member_id, member))
        yield
        ranks = [process.rank() for process in self._processes.values()]
        heapify(ranks)
        for index, task in enumerate(tasks):
            if index % TASKS_PER_STEP == 0:
                yield
            skipped = []
            while ranks and not active and task in ranks[0].process.tasks:
                skipped.append(heappop(ranks))
            if ranks:
                process = ranks[0].process
                load, member_id, member = process.members[0]
                member.take(task, active=active)
                heapreplace(process.members, (load + 1, member_id, member))
                heapreplace(ranks, process.rank())
            for rank in skipped:
                heappush(ranks, rank)

    def _level(self, intermediaries: list[_Member]) -> Generator[None]:
        """Move standbys to members that have at least two tasks fewer.

        Such members exist if the last standbys could not go to them, because their instances
        already had those tasks. `intermediaries` are tried where no direct move is possible.
        """
        low = [(member.load, member.member_id, member) for member in self.members]
        high = [(-load, member_id, member) for load, member_id, member in low]
        heapify(low)
        heapify(high)
        unsuitable: set[tuple[_Member, _Process]] = set()
        pair_count = 0
        while low:
            load, _, taker = heappop(low)
            skipped: list[tuple[int, str, _Member]] = []
            # `load` differs from `taker.load` if the entry is outdated, or after a standby moved.
            while load == taker.load and len(skipped) < GIVERS_MAX and high:
                negated_load, _, giver = high[0]
                if -negated_load - load < 2:
                    break
                pair_count += 1
                if pair_count % PAIRS_PER_STEP == 0:
                    yield
                known = heappop(high)
                if -negated_load != giver.load:
                    continue  # The entry is outdated: the giver's load has changed.
                may_suit = (giver, taker.process) not in unsuitable
                if may_suit and (yield from giver.shift_load(taker, intermediaries)):
                    heappush(high, (-giver.load, giver.member_id, giver))
                    for member in (giver, taker):
                        heappush(low, (member.load, member.member_id, member))
                else:
                    unsuitable.add((giver, taker.process))
                    skipped.append(known)
            for known in skipped:
                heappush(high, known)
