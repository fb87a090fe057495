"""The scenarios of chaos runs, and the random choice of scenarios.

A scenario is a list of steps, and is repeated until the end of the run. Each step waits, and then
does one action. `scenario_keys.py` says what the fields mean.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from raftlog.base.system.file_systems import CAN_DELAY_FLUSHES
from raftlog.base.system.processes import CAN_LIMIT_FILES, CAN_PAUSE

from .expectations import LOSS, NEW_LEADER, NO_FAILOVER
from .faults import Faults
from .program.actions import ProgramFaults
from .roles import OF_PROGRAMS

MINUTES: Final = 1.0
SLOW_ROUNDS_SHARE: Final = 0.3  # The share of random rounds that also have slow links.

ACTIONS: Final = {
    name.removeprefix("do_"): method
    for owner in (Faults, ProgramFaults)
    for name, method in vars(owner).items()
    if name.startswith("do_")
}
PROGRAM_ACTIONS: Final = frozenset(name for name in ACTIONS if hasattr(ProgramFaults, f"do_{name}"))
REPAIRS: Final = frozenset(
    {"start", "resume", "heal", "elect", "wait", "wait_moved", "repair_disks", "follow_advice"}
    | {"repair_program"}
)
RELEASE_CHANGES: Final = frozenset({"upgrade", "downgrade"})
# These need nodes that launcher.py has started.
SLOWING: Final = ("slow_disk", "slow", "starve")
DISK_FAULTS: Final = ("slow_disk", "hang_disk", "take_space", "fill_with_records")
# The actions that some systems can't do: whether this one can, and what they need.
OF_SOME_SYSTEMS: Final = {
    "starve": (CAN_PAUSE, "starves nodes, which needs Linux or macOS"),
    "pause": (CAN_PAUSE, "pauses nodes, which needs Linux or macOS"),
    "pause_program": (CAN_PAUSE, "pauses the program, which needs Linux or macOS"),
    "fill_disk": (CAN_LIMIT_FILES, "fills disks, which needs Linux"),
    **dict.fromkeys(
        DISK_FAULTS, (CAN_DELAY_FLUSHES, "has slow, hung or full disks, which needs Linux")
    ),
}
ISOLATING: Final = frozenset({"pause", "starve", "cut", "slow", "vanish", *DISK_FAULTS})


@dataclass(frozen=True, slots=True)
class Step:
    """One action, `after_s` seconds after the previous one."""

    after_s: float
    do: str
    arguments: Mapping[str, Any] = field(default_factory=dict)
    expect: tuple[str, ...] = ()

    @property
    def is_repair(self) -> bool:
        return self.do in REPAIRS


@dataclass(frozen=True, slots=True)
class Scenario:
    """One scenario file, or one of its parts."""

    name: str
    title: str
    about: str
    steps: tuple[Step, ...]
    writes_resume_within_s: float
    measure: str = "fault"
    nodes_min: int = 3
    minutes: float = MINUTES
    settings: Mapping[str, str] = field(default_factory=dict)
    reads_resume_within_s: float | None = None
    copies: bool = False
    spare_nodes: int = 0
    parts: tuple[Scenario, ...] = ()
    tuned: bool = True
    record_bytes: int = 0
    repeated_within_s: float | None = None
    repair_pauses_s_max: float | None = None
    keeps_leaders: bool = False
    expect: tuple[str, ...] = ()
    optional: bool = False
    apply: str | None = None
    program: Mapping[str, Any] = field(default_factory=dict)  # Some fields of a `Program`.

    @property
    def needs_program(self) -> bool:
        return any(
            step.do in PROGRAM_ACTIONS or each in OF_PROGRAMS
            for step in self.all_steps
            for each in (None, *step.arguments.values())
        )

    @property
    def expected_of_round(self) -> tuple[str, ...]:
        """What each round must show, besides what its steps expect."""
        names = (*self.expect, *([NO_FAILOVER] if self.keeps_leaders else []))
        return tuple(name for name in dict.fromkeys(names) if name != LOSS)

    @property
    def repeated_limit_s(self) -> float:
        return self.repeated_within_s or self.writes_resume_within_s

    @property
    def rounds(self) -> tuple[Scenario, ...]:
        """The parts, or the scenario itself if it has none."""
        return self.parts or (self,)

    @property
    def all_steps(self) -> tuple[Step, ...]:
        """The steps of the scenario, or those of all its parts."""
        return tuple(step for part in self.rounds for step in part.steps)

    @property
    def in_racks(self) -> bool:
        return any(part.reads_resume_within_s is not None for part in self.rounds)

    @property
    def needs_namespaces(self) -> bool:
        """True if the scenario needs real packets: for the links of clients, or for sizes."""
        return any(
            step.arguments.get("clients")
            or step.arguments.get("links") == "clients"
            or step.arguments.get("above_bytes")
            for step in self.all_steps
        )

    @property
    def wraps_disks(self) -> bool:
        return any(step.do in DISK_FAULTS for step in self.all_steps)

    @property
    def vanishes(self) -> bool:
        return any(step.do == "vanish" for step in self.all_steps)

    @property
    def slow_write_s(self) -> float:
        """A write that takes this long has waited for a slow node. 0 if the steps slow none."""
        # A write to a starved node waits for half of a pause, on average.
        delays = (
            step.arguments.get("delay_ms", 0) / (2 if step.do == "starve" else 1)
            for step in self.steps
            if step.do in SLOWING
        )
        return float(min(delays, default=0)) / 1000

    @property
    def why_impossible(self) -> str | None:
        """The part of the scenario that this system can't run, or None."""
        done = {step.do for part in self.rounds if not part.optional for step in part.steps}
        for action, (is_possible, why) in OF_SOME_SYSTEMS.items():
            if action in done and not is_possible:
                return why
        return None

    @property
    def changes_release(self) -> bool:
        """True if the scenario upgrades or downgrades nodes, and so needs another release."""
        return any(step.do in RELEASE_CHANGES for step in self.all_steps)

    @property
    def may_change_release(self) -> bool:
        """True if another release may be given. Without one, `renew` only restarts the nodes."""
        return self.changes_release or any(step.do == "renew" for step in self.all_steps)

    @property
    def corrupts(self) -> bool:
        """True if records are damaged.

        Fetches are not checked, so a consumer that lags after another fault could get them.
        """
        return any(step.do == "corrupt" for step in self.all_steps)

    @property
    def isolates(self) -> bool:
        """True if a node may continue with old metadata, and answer requests with it."""
        return any(step.do in ISOLATING for step in self.all_steps)


def random_rounds(
    scenarios: Sequence[Scenario],
    rng: random.Random,
    *,
    nodes: int,
    in_namespaces: bool = False,
    copies: bool = False,
) -> Iterator[Scenario]:
    """Yield an endless series of random scenarios.

    They fit the number of nodes, the network, the clients and the system, and have no racks, parts,
    upgrades, corruption, losses, or disks that need the launcher. Their pauses are made longer or
    shorter, and some rounds also have slow links.
    """
    candidates = (
        scenario
        for scenario in scenarios
        if scenario.nodes_min <= nodes
        and not scenario.in_racks
        and not scenario.changes_release
        and not scenario.parts
        and not scenario.corrupts
        and not scenario.wraps_disks
        and (copies or not scenario.copies)
        and LOSS not in scenario.expect
    )
    suitable = [
        scenario
        for scenario in candidates
        # A random run has no proxies for clients.
        if (in_namespaces or not (scenario.needs_namespaces or scenario.vanishes))
        and scenario.why_impossible is None
    ]
    while True:
        scenario = rng.choice(suitable)
        steps = [
            replace(
                step,
                after_s=round(step.after_s * rng.uniform(0.5, 1.5), 2),
                expect=_expected_after_any_round(step.expect, [step]),
            )
            for step in scenario.steps
        ]
        limit_s = scenario.repeated_limit_s
        if rng.random() < SLOW_ROUNDS_SHARE:
            slowness = {"delay_ms": rng.randint(5, 60), "jitter_ms": rng.randint(0, 40)}
            steps.insert(0, Step(0.0, "slow", slowness))
            steps.append(Step(1.0, "heal"))
            limit_s *= 2
        yield Scenario(
            scenario.name,
            scenario.title,
            scenario.about,
            tuple(steps),
            limit_s,
            scenario.measure,
            scenario.nodes_min,
            scenario.minutes,
            expect=_expected_after_any_round(scenario.expect, scenario.steps),
        )


def _expected_after_any_round(names: Sequence[str], steps: Sequence[Step]) -> tuple[str, ...]:
    """Leave out the expectations that depend on the round before.

    Leaderships may still be returning, and after a reassignment a node may lead nothing.
    """
    strikes_leader = any(step.arguments.get("nodes") == "leader" for step in steps)
    doubtful = {NO_FAILOVER} if strikes_leader else {NO_FAILOVER, NEW_LEADER}
    return tuple(name for name in names if name not in doubtful)
