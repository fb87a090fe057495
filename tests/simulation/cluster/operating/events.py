"""What operators and machines do to a cluster.

Disks are missing, swapped or restored. Machines die, hang or exist twice.

The operator may destroy any records, but not the metadata: at most one controller is without its
log at a time, and no stale clone of a controller's metadata log is put back, which the manual
forbids.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

from raftlog.base.errors import StorageError
from raftlog.node.core.metadata.image import Partition
from raftlog.testing.simulation.schedule import Fault
from tests.simulation.cluster.disks import Disk
from tests.simulation.cluster.fragile import DiskFault
from tests.simulation.cluster.logged import BROKEN, FULL
from tests.simulation.cluster.nemesis import LOOK_EVERY_S, Nemesis
from tests.simulation.cluster.operating.commands import PAIRS, Commands, carry_out
from tests.simulation.cluster.operating.losses import Place
from tests.simulation.cluster.operating.machines import METADATA_LOG, MOUNTS, Machines, node_of
from tests.simulation.cluster.operating.plans import COMMANDS, OperatorPlan

FENCED_S: Final = 3.0  # After this time the controller has fenced a silent broker.
CATCH_UP_S_MAX: Final = 6.0
UNNOTICED_PAUSE_S: Final = 0.8  # Shorter than a broker's session.
RETRY_S: Final = 0.5
# The power may fail at one of the first so many file operations. Accepting a disk twice takes
# fewer.
ACCEPT_OPERATIONS_MAX: Final = 10
WHOLE_CLUSTER_SHARE: Final = 0.4  # Share of the work on disks for which all nodes are stopped.

Event = Callable[[Fault, random.Random], Awaitable[None]]


async def until(condition: Callable[[], object], *, seconds_max: float) -> bool:
    """Wait for a condition. Return False if that takes too long."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds_max):
            while not condition():  # noqa: ASYNC110 - no single event tells
                await asyncio.sleep(LOOK_EVERY_S)
            return True
    return False


class Operator(Nemesis):
    """The faults of a plan name nodes.

    They strike the machine that is in service for the node at that time.
    """

    _cluster: Machines
    _plan: OperatorPlan

    def __init__(self, cluster: Machines, plan: OperatorPlan) -> None:
        super().__init__(cluster, plan)
        self.dead: int | None = None  # The machine that stays dead.
        self.woken: list[int] = []  # Replaced machines whose process has woken up.
        # Machines that the operator works on. Nobody else starts them.
        self._held: set[int] = set()
        self._hanging: set[int] = set()
        self._is_metadata_at_risk = plan.voters < 3
        events: dict[str, Event] = {
            "disk missing": self._miss_disk,
            "disk swapped for an empty one": self._swap_disk,
            "disks exchanged": self._exchange_disks,
            "disk restored": self._restore_disk,
            "old disk comes back": self._bring_old_disk_back,
            "directory dropped": self._drop_directory,
            "disks accepted again": self._accept_again,
            "replaced process wakes up": self._replace_hanging,
            "two processes with one id": self._start_twin,
            "machine stays dead": self._stay_dead,
            "power loss, one stays dead": self._stay_dead,
            "only a stale replica is left": self._leave_stale_replica,
            "address changes": self._change_addresses,
            "all addresses change": self._change_addresses,
        }
        events |= {kind: self._command for kind, _, _ in COMMANDS}
        self._acts |= {kind: partial(self._with_rng, event) for kind, event in events.items()}
        # At any time: the checker knows what that destroys.
        self._acts["power loss"] = self._lose_all_power

    async def _with_rng(self, event: Event, fault: Fault) -> None:
        """Carries out the events of a plan.

        Each event has its own random source, so that it stays the same when a failing run is
        reduced.
        """
        await event(fault, random.Random(f"{self._plan.seed} {fault.kind} {fault.at_s}"))

    async def _act(self, fault: Fault) -> None:
        await super()._act(replace(fault, nodes=tuple(map(self._cluster.machine_of, fault.nodes))))

    def _running(self, fault: Fault) -> list[int]:
        return [machine for machine in super()._running(fault) if machine not in self._hanging]

    def _start(self, machines: Iterable[int]) -> None:
        super()._start(
            machine
            for machine in machines
            if machine not in self._held and machine not in self._cluster.given_up
        )

    # --- the operator's hands ---------------------------------------------------------------------

    def _is_free(self, *machines: int) -> bool:
        return not any(
            machine in self._held or machine in self._cluster.given_up for machine in machines
        )

    def _may_lose_all(self, machine: int) -> bool:
        return not self._cluster.is_voter(machine) or not (
            self._is_metadata_at_risk or self._cluster.with_stale_metadata - {machine}
        )

    def _choose_disk(self, machine: int, rng: random.Random) -> str:
        return rng.choice(MOUNTS if self._may_lose_all(machine) else MOUNTS[1:])

    @contextlib.asynccontextmanager
    async def _working_on(
        self, fault: Fault, *machines: int, mount: str | None = None
    ) -> AsyncIterator[None]:
        """Keep others from starting the machines, and bring their nodes back afterwards.

        `mount` may lose its content meanwhile.
        """
        self._begin(replace(fault, nodes=machines))
        takes_risk = mount == MOUNTS[0] and any(map(self._cluster.is_voter, machines))
        self._is_metadata_at_risk |= takes_risk
        self._held.update(machines)
        yield
        await asyncio.gather(
            *(self._bring_back(self._cluster.machine_of(node_of(machine))) for machine in machines)
        )
        self._is_metadata_at_risk &= not takes_risk

    async def _bring_back(self, machine: int) -> None:
        """Start a node until it is back with all its logs.

        If it has a reason to complain, follow its advice.
        """
        cluster = self._cluster
        has_accepted = False
        was_stale = False
        self._held.add(machine)
        while not (
            cluster.has_its_vote(machine) and cluster.is_current(machine)
        ) or cluster.lacks_logs(machine):
            if machine not in cluster.running:
                if machine in cluster.may_end:
                    was_stale |= f"{METADATA_LOG} away" in cluster.last_words.get(machine, "")
                    self._follow_advice(machine, cluster.last_words.get(machine, ""))
                cluster.start(machine)
                has_accepted = False
            elif (
                machine in cluster.may_end | cluster.failed_to_create
                and cluster.lacks_logs(machine)
                and not has_accepted
            ):
                has_accepted = self._try(cluster.accept_disk, machine, MOUNTS[0])
            await asyncio.sleep(RETRY_S)
        self._held.discard(machine)
        cluster.failed_to_create.discard(machine)
        if was_stale:
            cluster.with_stale_metadata.discard(machine)
        cluster.may_end.discard(machine)

    def _follow_advice(self, machine: int, refusal: str) -> None:
        for mount in MOUNTS:
            if f"raftlog disk accept {mount}" in refusal:
                self._try(self._cluster.accept_disk, machine, mount)
            elif refusal.startswith(mount) and "raftlog quorum init" in refusal:
                self._try(self._cluster.prepare_disk, machine, mount)
            elif f"move {mount}/{METADATA_LOG} away" in refusal:
                self._try(self._cluster.remove_metadata_log, machine, mount)
            elif f"the metadata log is in {mount}, not in {MOUNTS[0]}" in refusal:
                self._try(self._cluster.fetch_metadata_log, machine, mount)

    def _try(self, command: Callable[[int, str], None], machine: int, mount: str) -> bool:
        try:
            command(machine, mount)
        except StorageError as error:
            self._cluster.note(f"that fails: {error}")
            return False
        return True

    async def _stop(self, machine: int, rng: random.Random) -> None:
        if rng.random() < 0.6 and self._cluster.is_ready(machine):
            await self._cluster.stop(machine)
        await self._cluster.kill(machine)

    async def _stop_for_work(self, machine: int, rng: random.Random) -> None:
        """Stop a node.

        At times stop all others before it, so that it is the last leader. They start again a moment
        later.
        """
        others = [
            other for other in self._cluster.node_ids if other != machine and self._is_free(other)
        ]
        others = others if rng.random() < WHOLE_CLUSTER_SHARE else []
        self._held.update(others)
        for one in (*sorted(others, key=self._cluster.is_voter), machine):
            await self._stop(one, rng)
        self._held.difference_update(others)
        for other in others:
            self._cluster.loop.call_later(rng.uniform(0, 2), self._start, [other])

    async def _try_wrongly(self, fault: Fault, rng: random.Random, *machines: int) -> None:
        """Start nodes with something wrong, and stop them after a while if they run.

        The refusal needs no answer.
        """
        for machine in machines:
            self._cluster.may_end.add(machine)
            self._cluster.start(machine)
        await asyncio.sleep(fault.for_s)
        for machine in machines:
            await self._stop(machine, rng)
            self._cluster.may_end.discard(machine)

    def _put_in(self, machine: int, mount: str, disk: Disk) -> Disk:
        """Replace a disk for good."""
        self._cluster.note(
            f"{mount} of machine {machine} is replaced by a disk with {len(disk.files)} files"
        )
        self._cluster.may_end.add(machine)
        with self._cluster.losses.destroying():
            return self._cluster.disks[machine].exchange(mount, disk)

    # --- disks ------------------------------------------------------------------------------------

    async def _miss_disk(self, fault: Fault, rng: random.Random) -> None:
        """A disk is not mounted for one start."""
        cluster = self._cluster
        machine = fault.nodes[0]
        if not self._is_free(machine):
            return
        mount = rng.choice(MOUNTS)
        async with self._working_on(fault, machine):
            await self._stop_for_work(machine, rng)
            cluster.note(f"{mount} of machine {machine} is not mounted")
            cluster.shelf[machine, mount] = cluster.disks[machine].exchange(mount, Disk())
            await self._try_wrongly(fault, rng, machine)
            cluster.disks[machine].exchange(mount, cluster.shelf.pop((machine, mount)))

    async def _drop_directory(self, fault: Fault, rng: random.Random) -> None:
        """A directory is not in `log.dirs` for one start."""
        cluster = self._cluster
        machine = fault.nodes[0]
        if not self._is_free(machine):
            return
        dropped = self._choose_disk(machine, rng)
        async with self._working_on(fault, machine, mount=dropped):
            await self._stop_for_work(machine, rng)
            cluster.note(f"{dropped} is not in log.dirs of machine {machine}")
            cluster.log_dirs[machine] = tuple(mount for mount in MOUNTS if mount != dropped)
            await self._try_wrongly(fault, rng, machine)
            cluster.log_dirs[machine] = MOUNTS
            self._expect_stale_metadata(machine, is_moved=dropped == MOUNTS[0])

    async def _swap_disk(self, fault: Fault, rng: random.Random) -> None:
        """An empty disk takes the place of one.

        It may be accepted before the first start, and that may be interrupted.
        """
        machine = fault.nodes[0]
        if not self._is_free(machine):
            return
        mount = self._choose_disk(machine, rng)
        async with self._working_on(fault, machine, mount=mount):
            await self._stop_for_work(machine, rng)
            self._put_in(machine, mount, Disk())
            if rng.random() < 0.5:
                self._accept_until_power_loss(machine, mount, rng)

    async def _accept_again(self, fault: Fault, rng: random.Random) -> None:
        """The command that accepts new disks is given although there are none."""
        machine = fault.nodes[0]
        if self._is_free(machine):
            async with self._working_on(fault, machine):
                await self._stop_for_work(machine, rng)
                self._accept_until_power_loss(machine, rng.choice(MOUNTS), rng)

    def _accept_until_power_loss(self, machine: int, mount: str, rng: random.Random) -> None:
        with self._cluster.losing_power(machine, operations=rng.randint(1, ACCEPT_OPERATIONS_MAX)):
            for _ in range(2):
                self._try(self._cluster.accept_disk, machine, mount)

    async def _bring_old_disk_back(self, fault: Fault, rng: random.Random) -> None:
        """An empty disk is accepted and used for a while.

        Then the old one is mounted in its place.
        """
        machine = fault.nodes[0]
        if not self._is_free(machine):
            return
        mount = MOUNTS[1] if self._cluster.is_voter(machine) else rng.choice(MOUNTS)
        async with self._working_on(fault, machine):
            await self._stop_for_work(machine, rng)
            old = self._put_in(machine, mount, Disk())
            await self._use_for(fault.for_s, machine)
            await self._stop_for_work(machine, rng)
            self._put_in(machine, mount, old)

    async def _use_for(self, seconds: float, machine: int) -> None:
        await self._bring_back(machine)
        self._held.add(machine)
        await asyncio.sleep(seconds)

    async def _restore_disk(self, fault: Fault, rng: random.Random) -> None:
        """Clone the disks of a stopped or running node, and put the clones back seconds later."""
        cluster = self._cluster
        machine = fault.nodes[0]
        if not self._is_free(machine):
            return
        mounts = (
            MOUNTS[1:]
            if cluster.is_voter(machine)
            else rng.choice((MOUNTS, MOUNTS[:1], MOUNTS[1:]))
        )
        async with self._working_on(fault, machine):
            if rng.random() < 0.5:
                await self._stop(machine, rng)
            is_running = machine in cluster.running
            cluster.note(
                f"{' and '.join(mounts)} of machine {machine} "
                f"copied{' while it runs' if is_running else ''}"
            )
            copies = {mount: cluster.disks[machine].copy(mount) for mount in mounts}
            await self._use_for(fault.for_s, machine)
            await self._stop_for_work(machine, rng)
            for mount, copy in copies.items():
                self._put_in(machine, mount, copy)
            cluster.losses.deceived.update(self._hosted_by(machine) if is_running else ())

    async def _exchange_disks(self, fault: Fault, rng: random.Random) -> None:
        """Swap the mount points of two disks for one start, on one machine or between two."""
        cluster = self._cluster
        machine, other = fault.nodes
        is_own = rng.random() < 0.5 and self._may_lose_all(machine)
        ends = (
            [(machine, mount) for mount in MOUNTS]
            if is_own
            else [(machine, rng.choice(MOUNTS)), (other, rng.choice(MOUNTS))]
        )
        machines = (machine,) if is_own else (machine, other)
        if not self._is_free(*machines):
            return

        def exchange() -> None:
            (left, left_mount), (right, right_mount) = ends
            cluster.note(
                f"{left_mount} of machine {left} and {right_mount} of machine {right} are exchanged"
            )
            cluster.disks[left].exchange(
                left_mount,
                cluster.disks[right].exchange(right_mount, cluster.disks[left].copy(left_mount)),
            )

        async with self._working_on(fault, *machines, mount=MOUNTS[0] if is_own else None):
            for one in machines:
                await self._stop(one, rng)
            exchange()
            cluster.owners |= {} if is_own else {ends[0]: other, ends[1]: machine}
            await self._try_wrongly(fault, rng, *machines)
            exchange()
            for end in ends:
                cluster.owners.pop(end, None)
            self._expect_stale_metadata(machine, is_moved=is_own)

    def _expect_stale_metadata(self, machine: int, *, is_moved: bool) -> None:
        """A controller that has run with another first directory has copied the metadata log there.

        Its former one is refused then.
        """
        if is_moved and self._cluster.is_voter(machine):
            self._cluster.may_end.add(machine)
            self._cluster.with_stale_metadata.add(machine)

    # --- machines ---------------------------------------------------------------------------------

    async def _replace_hanging(self, fault: Fault, rng: random.Random) -> None:
        """A machine hangs and is replaced.

        Then it wakes up, its successor pauses for a moment, and a leader dies.
        """
        cluster = self._cluster
        machine = fault.nodes[0]
        if not (
            self._is_free(machine) and cluster.is_ready(machine) and self._may_lose_all(machine)
        ):
            return
        async with self._working_on(fault, machine, mount=MOUNTS[0]):
            self._hanging.add(machine)
            wake = cluster.pause(machine)
            await asyncio.sleep(FENCED_S * rng.uniform(0.5, 1.5))
            cluster.give_up(machine)
            successor = cluster.replace(machine)
        await until(
            lambda: all(
                node_of(machine) in state.isr for state in self._hosted_by(machine).values()
            ),
            seconds_max=CATCH_UP_S_MAX,
        )
        wake()
        self.woken.append(machine)
        await asyncio.sleep(fault.for_s / 2)
        leaders = [
            state.leader
            for state in self._hosted_by(machine).values()
            if state.leader not in (-1, node_of(machine))
        ]
        if successor in cluster.running and leaders:
            resume = cluster.pause(successor)
            await asyncio.sleep(UNNOTICED_PAUSE_S)
            cluster.loop.call_soon(resume)
            await self._kill(
                replace(fault, kind="kill leader", nodes=(cluster.machine_of(rng.choice(leaders)),))
            )

    def _hosted_by(self, machine: int) -> dict[Place, Partition]:
        return {
            place: state
            for place, state in self._cluster.places().items()
            if node_of(machine) in state.replicas
        }

    async def _start_twin(self, fault: Fault, rng: random.Random) -> None:
        """A second broker starts with the id of one that runs, with empty disks or with clones.

        It may get in while the first one pauses.
        """
        cluster = self._cluster
        brokers = [
            machine
            for machine in cluster.node_ids
            if not cluster.is_voter(machine) and self._is_free(machine)
        ]
        if not brokers:
            return
        machine = rng.choice(brokers)
        async with self._working_on(fault, machine):
            twin = cluster.add_machine(node_of(machine))
            cluster.twins.append(twin)
            is_clone = rng.random() < 0.5
            for mount in MOUNTS if is_clone else ():
                cluster.disks[twin].exchange(mount, cluster.disks[machine].copy(mount))
            cluster.may_end |= {machine, twin}
            cluster.start(twin)
            if machine in cluster.running and rng.random() < 0.6:
                resume = cluster.pause(machine)
                await asyncio.sleep(FENCED_S + 1)
                resume()
            await asyncio.sleep(fault.for_s)
            await self._stop(twin, rng)
            cluster.give_up(twin)
            cluster.losses.deceived.update(self._hosted_by(machine) if is_clone else ())

    async def _stay_dead(self, fault: Fault, rng: random.Random) -> None:
        """One machine loses power, or all do, and one never comes back.

        It is replaced only after all faults.
        """
        cluster = self._cluster
        machine = fault.nodes[0]
        if self.dead is not None or not self._is_free(machine) or not self._may_lose_all(machine):
            return
        self._begin(replace(fault, nodes=(machine,)))
        self.dead = machine
        self._is_metadata_at_risk |= cluster.is_voter(machine)
        struck = cluster.node_ids if fault.kind.startswith("power loss") else [machine]
        struck = self._running(replace(fault, nodes=tuple(struck)))
        self._held.add(machine)
        await asyncio.gather(*(cluster.kill(one, power_loss=True) for one in struck))
        cluster.give_up(machine)
        await asyncio.sleep(fault.for_s)
        self._start(struck)

    async def attend(self) -> None:
        """Follow the advice of nodes that have ended after the last fault, and start them again."""
        cluster = self._cluster
        for machine in cluster.node_ids:
            if (
                machine in cluster.may_end
                and machine in cluster.last_words
                and self._is_free(machine)
            ):
                await self._bring_back(machine)

    async def replace_dead(self) -> None:
        if self.dead is not None:
            await self._bring_back(self._cluster.replace(self.dead))

    async def _leave_stale_replica(self, fault: Fault, rng: random.Random) -> None:
        """A follower misses some records.

        When it is back, the replicas that have them are down. An impatient operator elects it.
        """
        cluster = self._cluster
        states = [
            state
            for place, state in cluster.places().items()
            if place.topic == PAIRS and len(state.isr) > 1
        ]
        state = rng.choice(states) if states else None
        machines = (
            []
            if state is None
            else [
                cluster.machine_of(node_id)
                for node_id in sorted(state.isr, key=lambda one: one == state.leader)
            ]
        )
        if not machines or not self._is_free(*machines):
            return
        stale, *complete = machines
        async with self._working_on(fault, *machines):
            await self._stop(stale, rng)
            await asyncio.sleep(FENCED_S)
            for machine in complete:
                await self._stop(machine, rng)
            cluster.start(stale)
            await until(lambda: cluster.is_ready(stale), seconds_max=CATCH_UP_S_MAX)
            if self._plan.consents:
                await Commands(cluster, self._plan, f"operator {fault.at_s}").consent()
            await asyncio.sleep(fault.for_s)

    async def _change_addresses(self, fault: Fault, rng: random.Random) -> None:
        """One broker starts on another port, or the whole cluster does, with its controllers."""
        is_all = fault.kind.startswith("all")
        machines = self._cluster.node_ids[:] if is_all else fault.nodes[:1]
        if self._is_free(*machines):
            async with self._working_on(fault, *machines):
                await asyncio.gather(*(self._stop(machine, rng) for machine in machines))
                for machine in machines:
                    self._cluster.change_address(machine, of_controller=is_all)

    async def _break_disk(self, fault: Fault) -> None:
        """All writes or syncs fail.

        The node may go on with a disk that it did not write to, so it is restarted in any case.
        """
        machine = fault.nodes[0]
        if self._is_free(machine) and machine not in self._cluster.disk_faults:
            async with self._working_on(fault, machine):
                self._cluster.disk_faults[machine] = (
                    DiskFault("write", FULL)
                    if fault.kind == "disk full"
                    else DiskFault("sync", BROKEN)
                )
                await asyncio.sleep(fault.for_s)
                self._cluster.disk_faults.pop(machine, None)
                await self._cluster.kill(machine)

    async def _break_one_disk(self, fault: Fault) -> None:
        """The second disk fails, and works again after a restart."""
        machine = fault.nodes[0]
        if self._is_free(machine):
            async with self._working_on(fault, machine):
                self._cluster.failed_directories[machine] = MOUNTS[1]
                await asyncio.sleep(fault.for_s)
                await self._cluster.kill(machine)
                del self._cluster.failed_directories[machine]

    # --- commands ---------------------------------------------------------------------------------

    async def _command(self, fault: Fault, rng: random.Random) -> None:
        async def interrupt(machine: int | None) -> None:
            machine = machine or self._cluster.active_controller()
            if machine is not None:
                await self._kill(
                    replace(
                        fault, kind="interrupted command", for_s=fault.for_s / 4, nodes=(machine,)
                    )
                )

        command = Commands(self._cluster, self._plan, f"operator {fault.at_s}").draw(
            fault.kind, fault.nodes[0], rng
        )
        if command is not None:
            self._begin(fault)
            await carry_out(command, rng, interrupt)
