"""The faults in a simulation of a user's program: its own, and those of the cluster."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Sequence
from typing import Final

from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.nemesis import Nemesis, both_ways
from raftlog.testing.simulation.process import Process
from raftlog.testing.simulation.schedule import Fault, Kind, Plan, draw_faults, every, one, two

NODES: Final = 3
FAULTS_S_MAX: Final = 40.0
CRASH_WAIT_S_MAX: Final = 30.0
# Programs freeze or are cut off this much longer than nodes, so that their session can time out.
PROGRAM_FAULT_FACTOR: Final = 3

KINDS: Final[tuple[Kind, ...]] = (
    ("program crashes", 14, one),
    ("program stops", 3, one),
    ("program freezes", 4, one),
    ("program is cut off", 4, one),
    ("kill", 3, one),
    ("kill leader", 3, one),
    ("restart", 2, one),
    ("isolate leader", 2, one),
    ("clients cut off", 3, one),
    ("split", 1, two),
    ("slow link", 1, two),
    ("lossy", 2, every),
    ("connections stall", 3, one),
    ("pause leader", 2, one),
)


def plan(seed: int, *, until_s: float) -> Plan:
    """Return the plan for a seed.

    A longer run has longer pauses between its faults, not more of them.
    """
    rng = random.Random(f"{seed} program")
    stretch = max(until_s / FAULTS_S_MAX, 1.0)
    drawn = draw_faults(rng, KINDS, list(range(1, NODES + 1)), until_s=until_s / stretch)
    faults = tuple(dataclasses.replace(fault, at_s=fault.at_s * stretch) for fault in drawn)
    return Plan(seed, until_s, faults)


class ProgramNemesis(Nemesis):
    """Also lets the program crash, stop, freeze, and lose its connections."""

    def __init__(self, cluster: SimulatedCluster, plan: Plan, processes: Sequence[Process]) -> None:
        super().__init__(cluster, plan)
        self._processes = processes
        self._acts |= {
            "program crashes": self._crash,
            "program stops": self._stop_program,
            "program freezes": self._freeze,
            "program is cut off": self._cut_off,
        }

    def _target_of(self, fault: Fault) -> Process:
        return self._processes[fault.nodes[0] % len(self._processes)]

    async def _crash(self, fault: Fault) -> None:
        """Crash right after an external change, because only there does the moment matter."""
        process = self._target_of(fault)
        crashed = process.crash_after(commit=fault.measure < 0.5, down_s=fault.for_s)
        await asyncio.wait([crashed], timeout=CRASH_WAIT_S_MAX)

    async def _stop_program(self, fault: Fault) -> None:
        self._target_of(fault).stop()

    async def _freeze(self, fault: Fault) -> None:
        resume = self._target_of(fault).pause()
        await asyncio.sleep(PROGRAM_FAULT_FACTOR * fault.for_s)
        resume()

    async def _cut_off(self, fault: Fault) -> None:
        owner = self._target_of(fault).owner
        links = both_ways([(owner, node_id) for node_id in self._cluster.node_ids])
        self._cut_links(links)
        await asyncio.sleep(PROGRAM_FAULT_FACTOR * fault.for_s)
        self._restore_links(links)
