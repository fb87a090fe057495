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

from raftlog.core.coordinators.groups.streams.records import Task, TaskSets

STICKY: Final = "sticky"
TASKS_PER_STEP: Final = 100  # A step takes less than a millisecond.
MEMBERS_PER_STEP: Final = 50
PAIRS_PER_STEP: Final = 10  # Pairs of members. The first may give a standby to the second.
# Per member. Where a few instances have hundreds of threads, no other one may have a suitable
# standby.
GIVERS_MAX: Final = 20


class AssignedMember(NamedTuple):
    """What the assignor knows of a member.

    `offsets` are those that it has of each task's state, in all changelogs together.
    """

    process_id: str
    active: Iterable[Task]
    standby: Iterable[Task]
    offsets: Mapping[Task, int]


class WantedTasks(NamedTuple):
    """The number of tasks of each subtopology, those that have state, and the number of standbys of
    each task with state.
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
    division = _Division()
    for place, member_id in enumerate(sorted(members)):
        if place % MEMBERS_PER_STEP == 0:
            yield
        division.add(member_id, members[member_id])
    tasks: list[Task] = []
    for subtopology_id, count in wanted.counts.items():
        yield
        tasks += [Task(subtopology_id, number) for number in range(count)]
    yield from division.assign_active(tasks)
    if wanted.standby_count:
        yield from division.assign_standbys(
            [task for task in tasks if task.subtopology_id in wanted.stateful], wanted.standby_count
        )
    assigned = {}
    for place, member in enumerate(division.members):
        if place % MEMBERS_PER_STEP == 0:
            yield
        assigned[member.member_id] = TaskSets(
            active=frozenset(member.active), standby=frozenset(member.standby)
        )
    return assigned


class _Process:
    """An instance of the application."""

    def __init__(self, process_id: str) -> None:
        self.process_id = process_id
        self.tasks: set[Task] = set()
        self.members: list[tuple[int, str, _Member]] = []  # A heap by load.

    def rank(self) -> tuple[int, float, str, _Process]:
        """The lowest gets the next task: by the load of its least loaded member, then by its load
        as a whole.
        """
        return self.members[0][0], len(self.tasks) / len(self.members), self.process_id, self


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

    def give_standby(self, taker: _Member) -> bool:
        """Give a standby to a member whose instance lacks the task, if there is one.

        The last that was assigned is the first to move.
        """
        for place in range(len(self.standby) - 1, -1, -1):
            task = self.standby[place]
            if self.process is taker.process or task not in taker.process.tasks:
                del self.standby[place]
                self.process.tasks.discard(task)
                taker.take(task, active=False)
                return True
        return False


class _Share:
    """How many tasks a member may keep: the average, and one more as long as there is a remainder."""

    def __init__(self, total: int, member_count: int) -> None:
        self._quota, self._extra = divmod(total, member_count)

    def has_room(self, count: int) -> bool:
        """True if a member with `count` tasks may keep another one, which it then must."""
        if count == self._quota and self._extra:
            self._extra -= 1
            return True
        return count < self._quota


class _Division:
    def __init__(self) -> None:
        self.members: list[_Member] = []
        self._processes: dict[str, _Process] = {}
        self._active: dict[Task, _Member] = {}  # Who had each task, and who has some of its state.
        self._states: dict[Task, list[tuple[bool, int, _Member]]] = {}

    def add(self, member_id: str, known: AssignedMember) -> None:
        process = self._processes.setdefault(known.process_id, _Process(known.process_id))
        member = _Member(member_id, process)
        self.members.append(member)
        self._active.update(dict.fromkeys(known.active, member))
        standby = frozenset(known.standby)
        for task in standby.union(known.offsets):
            self._states.setdefault(task, []).append(
                (task not in standby, -known.offsets.get(task, 0), member)
            )

    def assign_active(self, tasks: list[Task]) -> Generator[None, None, None]:
        share = _Share(len(tasks), len(self.members))
        moving = yield from self._keep(
            tasks, lambda task: [self._active[task]] if task in self._active else (), share
        )
        left = yield from self._keep(moving, self._with_state, share)
        yield from self._spread(left, active=True)

    def assign_standbys(self, tasks: list[Task], count: int) -> Generator[None, None, None]:
        """Assign `count` standbys of each task.

        The member that had it active comes first: it has all its state.
        """
        share = _Share(
            sum(member.load for member in self.members) + count * len(tasks), len(self.members)
        )
        missing: list[Task] = []
        for place, task in enumerate(tasks):
            if place % TASKS_PER_STEP == 0:
                yield
            assigned_count = 0
            former = self._active.get(task)
            for member in (*([former] if former is not None else ()), *self._with_state(task)):
                if (
                    assigned_count < count
                    and task not in member.process.tasks
                    and share.has_room(member.load)
                ):
                    member.take(task, active=False)
                    assigned_count += 1
            missing += [task] * (count - assigned_count)
        yield from self._spread(missing, active=False)
        yield from self._level()

    def _with_state(self, task: Task) -> list[_Member]:
        """Return the members that have some of a task's state: standbys first, then by how much
        they have.
        """
        return [
            member
            for _, _, member in sorted(
                self._states.get(task, ()),
                key=lambda state: (*state[:2], state[2].load, state[2].member_id),
            )
        ]

    def _keep(
        self, tasks: list[Task], owners: Callable[[Task], Iterable[_Member]], share: _Share
    ) -> Generator[None, None, list[Task]]:
        """Give tasks to the first of their `owners` that has room, and return the others."""
        left = []
        for place, task in enumerate(tasks):
            if place % TASKS_PER_STEP == 0:
                yield
            owner = next((member for member in owners(task) if share.has_room(member.load)), None)
            if owner is None:
                left.append(task)
            else:
                owner.take(task, active=True)
        return left

    def _spread(self, tasks: list[Task], *, active: bool) -> Generator[None, None, None]:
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
        for place, task in enumerate(tasks):
            if place % TASKS_PER_STEP == 0:
                yield
            skipped = []
            while ranks and not active and task in ranks[0][3].tasks:
                skipped.append(heappop(ranks))
            if ranks:
                process = ranks[0][3]
                load, member_id, member = process.members[0]
                member.take(task, active=active)
                heapreplace(process.members, (load + 1, member_id, member))
                heapreplace(ranks, process.rank())
            for rank in skipped:
                heappush(ranks, rank)

    def _level(self) -> Generator[None, None, None]:
        """Move standbys to members with at least two tasks less.

        There are some if the last tasks already were on their instances.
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
            while (
                load == taker.load
                and len(skipped) < GIVERS_MAX
                and high
                and -high[0][0] - load >= 2
            ):
                pair_count += 1
                if pair_count % PAIRS_PER_STEP == 0:
                    yield
                known = heappop(high)
                giver = known[2]
                if -known[0] != giver.load:
                    continue  # It has given since. Its newer entry counts.
                if (giver, taker.process) not in unsuitable and giver.give_standby(taker):
                    heappush(high, (-giver.load, giver.member_id, giver))
                    for member in (giver, taker):
                        heappush(low, (member.load, member.member_id, member))
                else:
                    unsuitable.add((giver, taker.process))
                    skipped.append(known)
            for known in skipped:
                heappush(high, known)
