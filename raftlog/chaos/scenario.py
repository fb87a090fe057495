"""The scenarios of chaos runs, which are .toml files, and the random choice of scenarios.

A scenario is a list of steps, and is repeated until the end of the run. Each step waits, and then
does one action. `nodes` names the nodes by their role at that moment, or by number:

    leader                     the node that leads most partitions
    leader:N                   the leader of partition N
    controller                 the active controller
    follower                   the node that leads fewest partitions, and is not the controller
    other                      a node that is neither the controller nor chosen
    read-follower              the follower from which consumers read most partitions
    coordinator                the node that leads most partitions of __transaction_state
    random                     any node
    all                        all nodes
    majority                   as many nodes as a majority of voters
    majority-with-controller   the same, including the active controller
    chosen                     the nodes of the previous step

The step `cut` takes these `links`:

    all                        all links to other nodes
    controller                 the connections to controllers
    replication                the connections between brokers
    broker-port                only those that other brokers open to `nodes`, as a firewall does
    clients                    the connections of clients
"""

from __future__ import annotations

import inspect
import random
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import resources
from pathlib import Path
from typing import Any, Final

from raftlog.client.errors import ClientError, InvalidArgument, file_errors
from raftlog.system.processes import CAN_LIMIT_FILES, CAN_PAUSE
from raftlog.text.decoding import NotText, read_text

from .faults import Faults

SCENARIO_SUFFIX: Final = ".toml"
SLOW_ROUNDS_SHARE: Final = 0.3  # The share of random rounds that also have slow links.
LINK_KINDS: Final = ("all", "controller", "replication", "broker-port", "clients")
DIRECTIONS: Final = ("both", "out", "in")
MEASURES: Final = ("fault", "cure")

ACTIONS: Final = tuple(name.removeprefix("do_") for name in vars(Faults) if name.startswith("do_"))
REPAIRS: Final = frozenset(
    {"start", "resume", "heal", "elect", "wait", "wait_moved", "repair_disks"}
)
RELEASE_CHANGES: Final = frozenset({"upgrade", "downgrade"})
# The actions that some systems can't do: whether this one can, and what they need.
OF_SOME_SYSTEMS: Final = {
    "pause": (CAN_PAUSE, "pauses nodes, which needs Linux or macOS"),
    "fill_disk": (CAN_LIMIT_FILES, "fills disks, which needs Linux"),
}
ISOLATING: Final = frozenset({"pause", "cut", "slow"})


@dataclass(frozen=True, slots=True)
class Step:
    """One action, `after_s` seconds after the previous one."""

    after_s: float
    do: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    @property
    def is_repair(self) -> bool:
        return self.do in REPAIRS


@dataclass(frozen=True, slots=True)
class Scenario:
    """One scenario file.

    `writes_resume_within_s` limits the time without writes. With the `measure` "fault", that is the
    longest time during the round in which a partition acknowledged no write. With "cure", for
    faults that no cluster can survive, it is the time from the last repair until all partitions
    have acknowledged a new write.

    Unless `tuned` is false, nodes and clients get the settings of tuning.py. Otherwise they have
    their defaults, and the limit also holds for each single producer, consumer and group.
    `repeated_within_s` replaces the limit after the first round: nodes are more patient with a link
    that has failed lately. `repair_pauses_s_max` limits the pauses after the last repair. With
    `keeps_leaders`, a new leader or active controller is a problem.

    With `reads_resume_within_s`, each node is in a rack of its own, with a consumer that reads from
    the replica there. It limits the longest time in which such a consumer read nothing from a
    partition, and the time until consumers read from all followers again after all replicas are in
    sync.

    With `copies`, clients also mirror the topic in transactions, and the mirrors must equal the
    original.

    `spare_nodes` are brokers that the step `grow` adds. A long scenario has `parts` instead of
    steps. Each part is measured separately.
    """

    name: str
    title: str
    about: str
    steps: tuple[Step, ...]
    writes_resume_within_s: float
    measure: str = "fault"
    nodes_min: int = 3
    minutes: float = 1.0
    settings: Mapping[str, str] = field(default_factory=dict)
    reads_resume_within_s: float | None = None
    copies: bool = False
    spare_nodes: int = 0
    parts: tuple[Scenario, ...] = ()
    tuned: bool = True
    repeated_within_s: float | None = None
    repair_pauses_s_max: float | None = None
    keeps_leaders: bool = False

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
        return self.reads_resume_within_s is not None

    @property
    def needs_namespaces(self) -> bool:
        """True if the scenario has faults on the links of clients, which proxies can't have."""
        return any(
            step.arguments.get("clients") or step.arguments.get("links") == "clients"
            for step in self.all_steps
        )

    @property
    def why_impossible(self) -> str | None:
        """The part of the scenario that this system can't run, or None."""
        done = {step.do for step in self.all_steps}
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


def load_all() -> dict[str, Scenario]:
    """The built-in scenarios by name."""
    folder = resources.files(__package__) / "scenarios"
    found = sorted(
        (item for item in folder.iterdir() if item.name.endswith(SCENARIO_SUFFIX)),
        key=lambda item: item.name,
    )
    return {
        item.name.removesuffix(SCENARIO_SUFFIX): parse(item.read_text(encoding="utf-8"), item.name)
        for item in found
    }


def load(name: str) -> Scenario:
    """Load a scenario by its name or the path of its file. Raises InvalidArgument."""
    if name.lower().endswith(SCENARIO_SUFFIX):
        with file_errors(name, NotText):
            return parse(read_text(name), Path(name).name)
    scenarios = load_all()
    if name not in scenarios:
        raise InvalidArgument(
            f"no such scenario: {name!r}; the scenarios are {', '.join(scenarios)}"
        )
    return scenarios[name]


def parse(text: str, file_name: str) -> Scenario:
    """Parse the text of a scenario file. Raises ClientError."""
    try:
        raw = tomllib.loads(text)
        settings = {name: str(value) for name, value in raw.pop("settings", {}).items()}
        parts = [
            {"about": "", "writes_resume_within_s": raw["writes_resume_within_s"], **part}
            for part in raw.pop("parts", ())
        ]
        if any("tuned" in part for part in parts):
            raise ValueError("tuned applies to the whole scenario: put it before the parts")
        scenario = _scenario(
            raw,
            name=file_name.removesuffix(SCENARIO_SUFFIX),
            settings=settings,
            parts=tuple(map(_scenario, parts)),
        )
    except (ValueError, TypeError, KeyError) as error:
        raise ClientError(f"scenario {file_name}: {error}") from None
    return scenario


def _scenario(raw: dict[str, Any], **more: Any) -> Scenario:
    steps = tuple(_step(dict(item)) for item in raw.pop("steps", ()))
    scenario = Scenario(steps=steps, **raw, **more)
    if not steps and not scenario.parts:
        raise ValueError(f"{scenario.name} has no steps")
    if steps and scenario.parts:
        raise ValueError(f"{scenario.name} has both steps and parts")
    if scenario.measure not in MEASURES:
        raise ValueError(f"measure is one of {', '.join(MEASURES)}, not {scenario.measure!r}")
    for name in ("tuned", "keeps_leaders"):
        if not isinstance(raw.get(name, True), bool):
            raise ValueError(f"{name} is true or false, not {raw[name]!r}")
    for name in ("repeated_within_s", "repair_pauses_s_max"):
        if not isinstance(raw.get(name, 0), int | float):
            raise ValueError(f"{name} is a number of seconds, not {raw[name]!r}")
    return scenario


def _step(raw: dict[str, Any]) -> Step:
    after_s = float(raw.pop("after_s", 0))
    do = raw.pop("do")
    if do not in ACTIONS:
        raise ValueError(f"unknown action {do!r}; the actions are {', '.join(ACTIONS)}")
    try:
        # The keys of a step must fit the parameters of its method. None stands for `self`.
        inspect.signature(getattr(Faults, f"do_{do}")).bind(None, **raw)
    except TypeError as error:
        raise ValueError(f"action {do!r}: {error}") from None
    if raw.get("links", "all") not in LINK_KINDS or raw.get("direction", "both") not in DIRECTIONS:
        raise ValueError(
            f"links are {', '.join(LINK_KINDS)} and direction {', '.join(DIRECTIONS)}, not {raw}"
        )
    if raw.get("links") == "broker-port" and "direction" in raw:
        raise ValueError("the links broker-port have no direction: leave it out")
    return Step(after_s, do, raw)


def random_rounds(
    scenarios: Sequence[Scenario], rng: random.Random, *, nodes: int, in_namespaces: bool = False
) -> Iterator[Scenario]:
    """Yield an endless series of random scenarios.

    They fit the number of nodes, the network and the system, and have no racks, parts, upgrades or
    corruption. Their pauses are made longer or shorter, and some rounds also have slow links.
    """
    candidates = (
        scenario
        for scenario in scenarios
        if scenario.nodes_min <= nodes
        and not scenario.in_racks
        and not scenario.changes_release
        and not scenario.parts
        and not scenario.corrupts
    )
    suitable = [
        scenario
        for scenario in candidates
        if (in_namespaces or not scenario.needs_namespaces) and scenario.why_impossible is None
    ]
    while True:
        scenario = rng.choice(suitable)
        steps = [
            Step(round(step.after_s * rng.uniform(0.5, 1.5), 2), step.do, step.arguments)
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
        )
