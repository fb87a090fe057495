"""Finds the mistakes in a scenario that would otherwise show in the middle of its run, or never."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from typing import Final

from raftlog.base.config import ignored, loading, topic
from raftlog.base.errors import ConfigError
from raftlog.base.ids import REPLICATION_MAX
from raftlog.clients.connection.errors import InvalidArgument

from .cluster import OWN_SETTINGS, RACK_SETTINGS
from .expectations import NEW_LEADER, NO_FAILOVER, is_awaited
from .roles import PARTITIONS, ROLES
from .scenario import Scenario, Step

# Each of these actions works only after one of the others.
NEEDS_EARLIER: Final = {
    "fail_disk": ("replace",),
    "shrink": ("grow",),
    "write_state": ("fill_with_records",),
    "follow_advice": ("fill_with_records",),
    "cancel_moves": ("reassign",),
}
ENDING_NODES: Final = ("kill", "stop", "cut_power", "fill_disk")
FAILOVERS: Final = frozenset({"election", NEW_LEADER, "unclean-election"})
# What a node needs besides a scenario's settings, so that they can be checked.
ANY_NODE: Final = {
    "node.id": "1",
    "process.roles": "broker,controller",
    "controller.quorum.voters": "1@127.0.0.1:9093",
    "listeners": "PLAINTEXT://127.0.0.1:9092,CONTROLLER://127.0.0.1:9093",
    "log.dirs": "data",
}
REPLICATION_FACTORS: Final = (
    "default.replication.factor",
    "offsets.topic.replication.factor",
    "transaction.state.log.replication.factor",
)


def check_steps(scenario: Scenario) -> None:
    """Raise ValueError if a step contradicts itself, or lacks something that must come first."""
    earlier: list[Step] = []
    for place, step in _placed_steps(scenario):
        for mistake in _mistakes(step, earlier, scenario):
            raise ValueError(f"{place}: {mistake}")
        earlier.append(step)
    for part in scenario.rounds:
        for number, (step, following) in enumerate(pairwise(part.steps), 1):
            absent = [name for name in step.expect if not is_awaited(name)]
            if absent and not following.after_s:
                raise ValueError(
                    f"step {number} of {part.name} expects {absent[0]} until the next step, "
                    "which follows at once: give that step an after_s"
                )
        if part.measure == "pace" and not part.slow_write_s:
            raise ValueError(
                f"{part.name} measures the pace, "
                "which needs a step with slow_disk, slow or starve, and a delay_ms"
            )
        expected = {*part.expected_of_round, *(name for step in part.steps for name in step.expect)}
        if NO_FAILOVER in part.expected_of_round and (both := sorted(expected & FAILOVERS)):
            raise ValueError(f"{part.name} expects both {NO_FAILOVER} and {both[0]}")


def _placed_steps(scenario: Scenario) -> Iterator[tuple[str, Step]]:
    for part_number, part in enumerate(scenario.rounds, 1):
        prefix = f"part {part_number}: " if scenario.parts else ""
        for number, step in enumerate(part.steps, 1):
            yield f"{prefix}step {number}", step


def _named_nodes(step: Step) -> list[str | int]:
    return [step.arguments[key] for key in ("nodes", "to") if key in step.arguments]


def _mistakes(step: Step, earlier: Sequence[Step], scenario: Scenario) -> Iterator[str]:
    arguments = step.arguments
    nodes = arguments.get("nodes", "")
    needed = NEEDS_EARLIER.get(step.do, ())
    if needed and not any(each.do in needed for each in earlier):
        yield f"{step.do} needs an earlier step that does {' or '.join(needed)}"
    if step.do == "damage" and not _may_have_left_nodes_down(earlier):
        yield "damage needs an earlier step that does kill or stop, and no start in between"
    if "chosen" in _named_nodes(step) and not any(map(_named_nodes, earlier)):
        yield '"chosen" needs an earlier step with nodes'
    if "read-follower" in _named_nodes(step) and not scenario.in_racks:
        yield '"read-follower" needs the key reads_resume_within_s'
    if step.do in ("start", "damage") and nodes in ROLES and nodes not in ("chosen", "all"):
        yield f'"{nodes}" is a running node: give {step.do} a number, "chosen" or "all"'
    if step.do == "grow" and not scenario.spare_nodes:
        yield "grow needs the key spare_nodes"
    if step.do == "corrupt" and nodes in ROLES and not ROLES[nodes].is_one_node:
        yield f'corrupt takes one node, not "{nodes}"'
    if step.do == "slow" and not any(map(arguments.get, ("delay_ms", "jitter_ms", "loss_percent"))):
        yield "slow needs delay_ms, jitter_ms or loss_percent"
    if step.do in ("slow_disk", "starve") and not arguments["delay_ms"]:
        yield f"{step.do} needs a delay_ms above 0"
    if step.do == "cut":
        yield from _mistakes_of_cut(step)
    if NO_FAILOVER in step.expect and (both := sorted(FAILOVERS.intersection(step.expect))):
        yield f"it expects both {NO_FAILOVER} and {both[0]}"


def _may_have_left_nodes_down(steps: Sequence[Step]) -> bool:
    since_start = takewhile(lambda step: step.do != "start" or step.arguments, reversed(steps))
    return any(step.do in ENDING_NODES for step in since_start)


def _mistakes_of_cut(step: Step) -> Iterator[str]:
    arguments = step.arguments
    nodes = arguments["nodes"]
    if arguments.get("links") == "broker-port" and "direction" in arguments:
        yield "the links broker-port have no direction: leave it out"
    if arguments.get("links") == "clients":
        if "to" in arguments:
            yield "the far end of these links is the clients: leave out the key to"
    elif nodes == "all":
        yield 'no node is left for the far end of "all": cut off one node in each step'
    elif nodes == arguments.get("to") and nodes not in ("random", "other", "majority"):
        yield "nodes and to are the same, so there is no link to cut"


def check_settings(scenario: Scenario) -> None:
    """Raise ValueError if a node would refuse or ignore a setting, or the run would override it."""
    settings = scenario.settings
    own = OWN_SETTINGS | (RACK_SETTINGS if scenario.in_racks else frozenset())
    for name in settings:
        if name in own:
            raise ValueError(f"the run sets {name} itself: remove it from [settings]")
    try:
        loaded = loading.load(overrides={**ANY_NODE, **settings})
    except ConfigError as error:
        raise ValueError(str(error)) from None
    for name in loaded.ignored:
        raise ValueError(f"{name} has no effect on a node: {_instead_of(name)}")
    if "num.partitions" in settings and loaded.num_partitions != PARTITIONS:
        raise ValueError(
            f"the run's topics always have {PARTITIONS} partitions: "
            "remove num.partitions from [settings]"
        )
    replicas = int(settings.get("default.replication.factor", REPLICATION_MAX))
    if int(settings.get("min.insync.replicas", 1)) > replicas:
        raise ValueError(
            f"min.insync.replicas is above the {replicas} replicas of default.replication.factor"
        )


def _instead_of(name: str) -> str:
    """Return the advice for a setting that nodes accept and ignore."""
    synonyms = topic.KEYS[name].synonyms if name in topic.KEYS else ()
    if synonyms:
        return f"it is a config of topics, so use the node's setting {synonyms[0].setting}"
    if (successor := ignored.FORMER.get(name)) and successor not in OWN_SETTINGS:
        return f"use {successor}"
    return "remove it from [settings]"


def check_fit(scenario: Scenario, *, nodes: int, copies: bool) -> None:
    """Raise InvalidArgument if the scenario needs nodes or clients that the run does not have."""
    present = nodes
    for place, step in _placed_steps(scenario):
        prefix = f"scenario {scenario.name}: {place}"
        for wanted in _named_nodes(step):
            if isinstance(wanted, int) and wanted > present:
                raise InvalidArgument(f"{prefix}: there is no node {wanted} among {present} nodes")
            if wanted == "coordinator" and not copies:
                raise InvalidArgument(f'{prefix}: "coordinator" needs copies = true')
        present = {"grow": nodes + scenario.spare_nodes, "shrink": nodes}.get(step.do, present)
    for name in REPLICATION_FACTORS:
        if int(scenario.settings.get(name, 1)) > nodes:
            raise InvalidArgument(f"scenario {scenario.name}: {name} is above the {nodes} nodes")
