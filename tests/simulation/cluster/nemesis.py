"""The faults that only raftlog itself must survive.

They hit disks, power and clocks, or come at the worst moments.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.testing.simulation import nemesis
from raftlog.testing.simulation.memory_store import StoreFault
from raftlog.testing.simulation.nemesis import Link, both_ways, reversed_links
from raftlog.testing.simulation.schedule import Fault, Plan
from tests.simulation.cluster import hung_disks
from tests.simulation.cluster.damage import plans as damage
from tests.simulation.cluster.damage.wounds import Wounds
from tests.simulation.cluster.fragile import (
    DiskFault,
    FragileCluster,
    of_all,
    of_metadata,
    second_disk,
    swaps,
    writes_of_metadata,
)
from tests.simulation.cluster.logged import BROKEN, FULL
from tests.simulation.cluster.plans import DAY_MS

LOOK_EVERY_S: Final = 0.1
WHOLE_WAIT_S_MAX: Final = 20.0
# Other faults may keep the cluster from electing others for a while.
LEADERS_MOVE_S_MAX: Final = 15.0
# The same, and a pause or a restart delays the detection of a hung disk.
RESIGNS_S_MAX: Final = 40.0
STOPS_S_MAX: Final = 90.0  # A pause or a hung disk delays the stop after a disk error.
CALM_WAIT_S_MAX: Final = 10.0  # No other fault starts meanwhile.
ELECTION_WAIT_S_MAX: Final = 4.0
FLAPS: Final = 6
JUMP_EVERY_S: Final = 0.5
DELIVERED_S: Final = 0.03  # After this time the last messages of a crashed voter have arrived.
OPERATIONS_UNTIL_CRASH_MAX: Final = 60
SWAP_OPERATIONS_MAX: Final = 64  # A round of compaction, with the merge at its end.
JUMP_MS_MAX: Final = 3_600_000
WRONG_DAYS_MIN: Final = 10  # More than any retention.
WRONG_DAYS_MAX: Final = 4000

STORE_FAULTS: Final = {f"the store {fault.value}": fault for fault in StoreFault}
HARMLESS: Final = frozenset(  # Faults in which no process ends.
    {
        "isolate",
        "isolate leader",
        "silence one way",
        "clients cut off",
        "split",
        "flap",
        "firewall",
        "slow link",
        "lossy",
        "reset connections",
        "connections stall",
        "pause",
        "pause leader",
        damage.WHILE_RUNNING,
        damage.OF_TWO,
        "clock jump",
        "wrong clock",
        *STORE_FAULTS,
    }
)


class Nemesis(nemesis.Nemesis):
    """While a node recovers from a power loss, its records exist only on other nodes.

    So no other fault may start.
    """

    _cluster: FragileCluster

    def __init__(self, cluster: FragileCluster, plan: Plan) -> None:
        super().__init__(cluster, plan)
        self._deadly = 0  # How many faults are active that may end a process.
        self._are_ports_open = asyncio.Event()  # A firewall outlasts the other faults.
        self._are_ports_open.set()
        self.wounds = Wounds(cluster, self.kinds)
        self._acts |= {
            "crash at a write": self._crash_at_a_write,
            "acknowledged and forgotten": self._crash_after_acknowledging,
            "metadata disk forgets": self._forget_metadata,
            "all metadata disks forget": self._forget_metadata,
            "kill at a swap": self._kill_at_a_swap,
            "power loss at a swap": self._lose_power_at_a_swap,
            "power loss": self._lose_power,
            "power loss of all": self._lose_all_power,
            "power cut": self._cut_power,
            "power cut at an election": self._cut_power,
            "isolate": self._isolate,
            "silence one way": self._block_one_way,
            "flap": self._flap,
            "firewall": self._close_ports,
            "reset connections": self._reset_connections,
            "pause": self._pause,
            "rolling restart": self._rolling_restart,
            "kill all": self._kill,
            "disk full": self._break_disk,
            "fsync error": self._break_disk,
            "disk hangs": self._hang_disk,
            "clock jump": self._jump_clock,
            "wrong clock": self._set_wrong_clock,
            "wrong clock at a start": self._start_with_wrong_clock,
            "one disk fails": self._break_one_disk,
            **dict.fromkeys(damage.KINDS, self._damage),
            **dict.fromkeys(STORE_FAULTS, self._break_store),
        }

    async def run(self) -> None:
        await super().run()
        for clock in self._cluster.clocks.values():  # They agree for the final checks.
            clock.skew_ms = 0

    async def _act(self, fault: Fault) -> None:
        is_deadly = fault.kind not in HARMLESS
        self._deadly += is_deadly
        try:
            await super()._act(fault)
        finally:
            self._deadly -= is_deadly

    # --- processes --------------------------------------------------------------------------------

    async def _forget_metadata(self, fault: Fault) -> None:
        """Kill the process and drop the unsynced data of the metadata log.

        Everything it has sent must have been synced.
        """
        if not self._running(fault):
            return
        self._begin(fault)
        for node_id in self._running(fault):
            await self._cluster.kill(node_id, forgets_metadata=True)
        await asyncio.sleep(fault.for_s)
        self._start(fault.nodes)

    async def _crash_at_a_write(self, fault: Fault) -> None:
        """As above, but in the middle of a write or sync of the metadata log."""
        if not self._running(fault):
            return
        self._begin(fault)
        operations = 1 + int(fault.measure * OPERATIONS_UNTIL_CRASH_MAX)
        crashed = self._cluster.crash_at(
            fault.nodes[0], writes_of_metadata, operations=operations, lost=of_metadata
        )
        await asyncio.sleep(fault.for_s)
        self._cluster.disk_faults.pop(fault.nodes[0], None)
        if crashed.done():
            await asyncio.sleep(fault.for_s)
            self._start(fault.nodes)

    async def _kill_at_a_swap(self, fault: Fault) -> None:
        """Kill the process while compacted segments replace old ones, if that happens in time."""
        node_id = fault.nodes[0]
        if not self._running(fault) or node_id in self._cluster.disk_faults:
            return
        if await self._crash_at_a_swap(fault, lost=None):
            await asyncio.sleep(fault.for_s)
            self._start([node_id])

    async def _crash_at_a_swap(self, fault: Fault, *, lost: Callable[[str], bool] | None) -> bool:
        node_id = fault.nodes[0]
        crashed = self._cluster.crash_at(
            node_id, swaps(), operations=1 + int(fault.measure * SWAP_OPERATIONS_MAX), lost=lost
        )
        await asyncio.wait([crashed], timeout=fault.for_s)
        self._cluster.disk_faults.pop(node_id, None)
        if crashed.done():
            self._begin(fault)
        return crashed.done()

    async def _crash_after_acknowledging(self, fault: Fault) -> None:
        """Kill a follower at a write, then kill the active controller.

        Until then, the controller can reach no other follower.

        The follower must have synced all that it acknowledged. Otherwise the other two voters
        continue without committed entries.
        """
        active = self._cluster.active_controller()
        voters = [node_id for node_id in self._cluster.voters if node_id in self._cluster.running]
        if active is None or len(voters) < 3 or len(self._cluster.voters) != 3:
            return
        reached, *others = sorted(
            (node_id for node_id in voters if node_id != active),
            key=lambda node_id: (node_id * fault.measure) % 1,
        )
        if reached in self._cluster.disk_faults:
            return
        self._begin(fault)
        links = both_ways([(active, other) for other in others])
        self._cut_links(links)
        crashed = self._cluster.crash_at(
            reached, writes_of_metadata, operations=1, lost=of_metadata
        )
        await asyncio.wait([crashed], timeout=fault.for_s)
        self._cluster.disk_faults.pop(reached, None)
        if crashed.done():
            await asyncio.sleep(DELIVERED_S)
            await self._cluster.kill(active)
        self._restore_links(links)
        self._start([reached])
        await asyncio.sleep(fault.for_s)
        self._start([active])

    async def _lose_power(self, fault: Fault) -> None:
        async def lose() -> bool:
            self._begin(fault)
            await self._cluster.kill(fault.nodes[0], power_loss=True)
            return True

        await self._lose_power_by(fault, lose)

    async def _lose_all_power(self, fault: Fault) -> None:
        """Cut the power of all nodes at the same time. Only a durable cluster keeps its records."""
        if not self._running(fault):
            return
        self._begin(fault)
        await asyncio.gather(
            *(self._cluster.kill(node_id, power_loss=True) for node_id in self._running(fault))
        )
        await asyncio.sleep(fault.for_s)
        self._start(fault.nodes)

    async def _cut_power(self, fault: Fault) -> None:
        """Cut the power of the machine that all nodes share. The fault's node comes back late."""
        cluster = self._cluster
        if fault.kind == "power cut at an election":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ELECTION_WAIT_S_MAX):
                    await cluster.wait_for_election()
            await asyncio.sleep(fault.measure**4)  # Often only milliseconds.
        self._begin(fault)
        await cluster.cut_power()
        self._start([node_id for node_id in cluster.node_ids if node_id not in fault.nodes])
        await asyncio.sleep(fault.for_s)
        self._start(fault.nodes)

    async def _lose_power_at_a_swap(self, fault: Fault) -> None:
        await self._lose_power_by(fault, lambda: self._crash_at_a_swap(fault, lost=of_all))

    async def _lose_power_by(self, fault: Fault, lose: Callable[[], Awaitable[bool]]) -> None:
        """Cut the power of one node.

        That happens once other nodes have all committed records, and no other process is about to
        end.

        Replication protects the records of a partition, not fsync. `lose` returns whether the power
        was cut.
        """
        if self._is_alone:
            return
        self._is_alone = True
        try:
            if not await self._is_expendable(fault.nodes[0]) or not await lose():
                return
            await asyncio.sleep(fault.for_s)
            self._start(fault.nodes)
            await self._are_ports_open.wait()
            async with asyncio.timeout(WHOLE_WAIT_S_MAX):
                await self._cluster.wait_until_whole()
        except TimeoutError:
            self._cluster.failures.append(
                f"not whole: {WHOLE_WAIT_S_MAX} s after a loss of power of node {fault.nodes[0]}"
            )
        finally:
            self._is_alone = False

    async def _is_expendable(self, node_id: int) -> bool:
        """Wait until no other process may end, and all that this node has committed is elsewhere.

        Return False if that takes too long.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CALM_WAIT_S_MAX):
                while self._deadly > 1 or not self._cluster.is_expendable(node_id):  # noqa: ASYNC110 - no single event tells
                    await asyncio.sleep(LOOK_EVERY_S)
                return True
        return False

    async def _rolling_restart(self, fault: Fault) -> None:
        self._begin(fault)
        for node_id in fault.nodes:
            if self._cluster.is_ready(node_id):
                await self._cluster.stop(node_id)
                self._start([node_id])
                await asyncio.sleep(fault.for_s / len(fault.nodes))

    # --- the network ------------------------------------------------------------------------------

    async def _block_one_way(self, fault: Fault) -> None:
        links: list[Link] = [
            (fault.nodes[0], other) for other in self._cluster.node_ids if other != fault.nodes[0]
        ]
        await self._block_links(fault, links if fault.measure < 0.5 else reversed_links(links))

    async def _close_ports(self, fault: Fault) -> None:
        """Block a random half of the connections from and to one node."""
        self._begin(fault)
        rng = random.Random(fault.measure)
        blocked = [
            (source, port)
            for source, target in itertools.permutations(self._cluster.node_ids, 2)
            for port in self._cluster.ports_of(target)
            if fault.nodes[0] in (source, target) and rng.random() < 0.5
        ]
        for source, port in blocked:
            self._cluster.network.block(source, port)
        self._are_ports_open.clear()
        await asyncio.sleep(fault.for_s)
        for source, port in blocked:
            self._cluster.network.unblock(source, port)
        self._are_ports_open.set()

    async def _flap(self, fault: Fault) -> None:
        links = both_ways([fault.nodes])
        self._begin(fault)
        for _ in range(FLAPS):
            self._cut_links(links)
            await asyncio.sleep(fault.for_s / FLAPS / 2)
            self._restore_links(links)
            await asyncio.sleep(fault.for_s / FLAPS / 2)

    async def _reset_connections(self, fault: Fault) -> None:
        self._begin(fault)
        self._cluster.network.break_connections(*fault.nodes)

    # --- disks and clocks -------------------------------------------------------------------------

    async def _break_disk(self, fault: Fault) -> None:
        """Make all writes or syncs fail.

        The node must stop with one clear line and start again once the disk works. If it has used
        only one of two disks meanwhile, it may take that one offline instead, until a restart.
        """
        node_id = fault.nodes[0]
        if node_id in self._cluster.disk_faults or not self._cluster.is_ready(node_id):
            return
        self._begin(fault)
        disk = DiskFault("write", FULL) if fault.kind == "disk full" else DiskFault("sync", BROKEN)
        self._cluster.disk_faults[node_id] = disk
        await asyncio.sleep(fault.for_s)
        self._cluster.disk_faults.pop(node_id, None)
        try:
            async with asyncio.timeout(STOPS_S_MAX):
                while self._cluster.outlives(disk):
                    if self._cluster.continues_without(node_id, disk.paths):
                        await self._cluster.kill(node_id)
                        break
                    await asyncio.sleep(LOOK_EVERY_S)  # It is still stopping.
        except TimeoutError:
            self._cluster.failures.append(
                f"disk error ignored: node {node_id} still runs {STOPS_S_MAX} s after it could "
                f"not {disk.operation} {disk.paths[0]}"
            )
        self._start([node_id])

    async def _hang_disk(self, fault: Fault) -> None:
        """Let no sync return.

        After a long hang, the node must have left the partitions that others can lead.
        """
        node_id = fault.nodes[0]
        if self._cluster.disks[node_id].sync_delay is not None or not self._cluster.is_ready(
            node_id
        ):
            return
        self._begin(fault)
        with hung_disks.hanging(self._cluster, node_id):
            await asyncio.sleep(fault.for_s)
            if fault.for_s > hung_disks.HANG_S:
                await hung_disks.check_resignation(self._cluster, node_id, within_s=RESIGNS_S_MAX)

    async def _break_one_disk(self, fault: Fault) -> None:
        """Make one of the node's two log directories fail.

        The node must go on, and its leaders there must move. Then repair it.

        The node uses the directory again after a restart. In half of the cases it has also been
        restarted before the repair.
        """
        node_id = fault.nodes[0]
        if node_id in self._cluster.failed_directories or not self._cluster.is_ready(node_id):
            return
        self._begin(fault)
        self._cluster.failed_directories[node_id] = second_disk(node_id)
        await asyncio.sleep(fault.for_s)
        if fault.measure < 0.5 and self._cluster.is_ready(node_id):
            await self._cluster.kill(node_id)
            self._start([node_id])
        try:
            async with asyncio.timeout(LEADERS_MOVE_S_MAX):
                while self._cluster.leads_in_failed_directory(node_id):  # noqa: ASYNC110 - no single event tells
                    await asyncio.sleep(LOOK_EVERY_S)
        except TimeoutError:
            self._cluster.failures.append(
                f"leaders stay: on node {node_id}, {LEADERS_MOVE_S_MAX} s after their disk failed"
            )
        del self._cluster.failed_directories[node_id]
        self._cluster.note(f"the second disk of node {node_id} is repaired")
        await self._cluster.kill(node_id)
        self._start([node_id])

    async def _damage(self, fault: Fault) -> None:
        """Damage files of a node, whatever it is doing, or end its process first."""
        node_id = fault.nodes[0]
        is_stopped = fault.kind in (damage.AFTER_A_STOP, damage.AFTER_A_KILL)
        if is_stopped and not self._cluster.is_ready(node_id):
            return
        self._begin(fault)
        if is_stopped:
            await (self._cluster.stop if fault.kind == damage.AFTER_A_STOP else self._cluster.kill)(
                node_id
            )
        self.wounds.strike(fault.nodes, random.Random(fault.measure))
        if is_stopped:
            await asyncio.sleep(fault.for_s)
            self._start(fault.nodes)

    async def _break_store(self, fault: Fault) -> None:
        """Let all requests meet a fault, or some.

        It ends an earlier fault, and its end ends a later one.
        """
        self._begin(fault)
        kind = STORE_FAULTS[fault.kind]
        self._cluster.store.set_fault(
            kind,
            probability=1.0 if kind is StoreFault.EMPTY else min(1.0, 0.1 + 1.5 * fault.measure),
        )
        await asyncio.sleep(fault.for_s)
        self._cluster.store.set_fault(None)

    async def _set_wrong_clock(self, fault: Fault) -> None:
        """Set a wall clock days or years ahead or back, and correct it later."""
        self._begin(fault)
        share = fault.measure * 2 - 1
        days = math.copysign(WRONG_DAYS_MIN + abs(share) * (WRONG_DAYS_MAX - WRONG_DAYS_MIN), share)
        clock = self._cluster.clocks[fault.nodes[0]]
        clock.skew_ms = round(days * DAY_MS)
        await asyncio.sleep(fault.for_s)
        clock.skew_ms = 0

    async def _start_with_wrong_clock(self, fault: Fault) -> None:
        if not self._cluster.is_ready(fault.nodes[0]):
            return
        await self._cluster.stop(fault.nodes[0])
        # The node starts in a task of its own, so its clock is set before that.
        self._start(fault.nodes)
        await self._set_wrong_clock(fault)

    async def _jump_clock(self, fault: Fault) -> None:
        """Set the wall clock back and forth repeatedly, so that it jumps during transactions.

        It ends up set once.
        """
        self._begin(fault)
        clock = self._cluster.clocks[fault.nodes[0]]
        jump_ms = int((fault.measure * 2 - 1) * JUMP_MS_MAX)
        # Jumps do not add up: brokers refuse records that are more than an hour ahead of them.
        clock.skew_ms = jump_ms
        for _ in range(int(fault.for_s / JUMP_EVERY_S)):
            for skew_ms in (0, jump_ms):
                await asyncio.sleep(JUMP_EVERY_S / 2)
                clock.skew_ms = skew_ms
