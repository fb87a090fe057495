"""The roles by which a step of a scenario names nodes."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from .watch import TRANSACTION_TOPIC, TopicView

PARTITIONS: Final = 6  # Of the topic that the clients write to.
LEADER_OF: Final = "leader:"  # The number of a partition follows.
LEADER_OF_TOPIC: Final = "leader-of:"  # The name of a topic follows.
GROUP_COORDINATOR: Final = "group-coordinator"
TRANSACTION_COORDINATOR: Final = "transaction-coordinator"
OF_PROGRAMS: Final = (GROUP_COORDINATOR, TRANSACTION_COORDINATOR)


@dataclass(frozen=True, slots=True)
class Scene:
    """The cluster at the moment of a step."""

    nodes: list[int]
    running: list[int]  # Without the paused nodes.
    chosen: list[int]
    view: TopicView
    # The followers from which consumers read, with the number of partitions of each.
    read_followers: Mapping[int, int]
    rng: random.Random
    coordinator_of_program: Callable[[str], int]  # It takes a role, and raises ClientError.

    @property
    def majority(self) -> int:
        return len(self.nodes) // 2 + 1

    def among_running(self, node_id: int) -> list[int]:
        return [node_id] if node_id in self.running else []


def _leader(scene: Scene) -> list[int]:
    leaders = [node_id for node_id in scene.running if scene.view.leads(node_id)]
    # In a tie, the active controller comes last, because it has a role of its own.
    leaders.sort(key=lambda node_id: node_id == scene.view.controller)
    return [max(leaders, key=scene.view.leads)] if leaders else []


def _controller(scene: Scene) -> list[int]:
    return scene.among_running(scene.view.controller)


def _follower(scene: Scene) -> list[int]:
    others = [node_id for node_id in scene.running if node_id != scene.view.controller]
    return [min(others, key=scene.view.leads)] if others else []


def _other(scene: Scene) -> list[int]:
    excluded = (scene.view.controller, *scene.chosen)
    return [node_id for node_id in scene.running if node_id not in excluded][:1]


def _read_follower(scene: Scene) -> list[int]:
    read = sorted(node_id for node_id in scene.read_followers if node_id in scene.running)
    return [max(read, key=lambda node_id: scene.read_followers[node_id])] if read else []


def _leader_of(topic: str, scene: Scene) -> list[int]:
    known = [node_id for node_id in scene.view.leaders.get(topic, ()) if node_id in scene.running]
    return [max(sorted(known), key=known.count)] if known else []


def _of_program(role: str, scene: Scene) -> list[int]:
    return scene.among_running(scene.coordinator_of_program(role))


def _random(scene: Scene) -> list[int]:
    return [scene.rng.choice(scene.running)] if scene.running else []


def _majority(scene: Scene) -> list[int]:
    if len(scene.running) < scene.majority:
        return []
    return sorted(scene.rng.sample(scene.running, scene.majority))


def _majority_with_controller(scene: Scene) -> list[int]:
    controller = _controller(scene)
    others = [node_id for node_id in scene.running if node_id not in controller]
    if not controller or len(others) < scene.majority - 1:
        return []
    return sorted(controller + scene.rng.sample(others, scene.majority - 1))


class Role(NamedTuple):
    meaning: str
    find: Callable[[Scene], list[int]]
    is_one_node: bool = True


ROLES: Final[Mapping[str, Role]] = {
    "leader": Role(
        "The node that leads most partitions. In a tie, it is not the active controller.", _leader
    ),
    "controller": Role("The active controller.", _controller),
    "follower": Role(
        "The node that leads fewest partitions, and is not the active controller.", _follower
    ),
    "other": Role("A node that is neither the active controller nor `chosen`.", _other),
    "read-follower": Role(
        "The follower from which consumers read most partitions. It needs `reads_resume_within_s`.",
        _read_follower,
    ),
    "coordinator": Role(
        "The node that coordinates most transactions. It needs `copies`.",
        partial(_leader_of, TRANSACTION_TOPIC),
    ),
    GROUP_COORDINATOR: Role(
        "The coordinator of your program's group.", partial(_of_program, GROUP_COORDINATOR)
    ),
    TRANSACTION_COORDINATOR: Role(
        "The coordinator of your program's transactions.",
        partial(_of_program, TRANSACTION_COORDINATOR),
    ),
    "random": Role("Any node.", _random),
    "all": Role(
        "All nodes, including those that are down or paused.",
        lambda scene: scene.nodes,
        is_one_node=False,
    ),
    "majority": Role("A random majority of the nodes.", _majority, is_one_node=False),
    "majority-with-controller": Role(
        "A random majority that includes the active controller.",
        _majority_with_controller,
        is_one_node=False,
    ),
    "chosen": Role(
        "The `nodes` of the last step that named any, even if they are down or paused.",
        lambda scene: scene.chosen,
    ),
}
LEADERS_OF_PARTITIONS: Final = {f"{LEADER_OF}{number}": number for number in range(PARTITIONS)}


def find_nodes(wanted: str | int, scene: Scene) -> list[int]:
    """Return the nodes with this role or number. There may be none at the moment."""
    if isinstance(wanted, int):
        return [wanted] if wanted in scene.nodes else []
    if wanted in ROLES:
        return ROLES[wanted].find(scene)
    if wanted.startswith(LEADER_OF_TOPIC):
        return _leader_of(wanted.removeprefix(LEADER_OF_TOPIC), scene)
    number = LEADERS_OF_PARTITIONS[wanted]
    partitions = scene.view.partitions
    return scene.among_running(partitions[number].leader) if number < len(partitions) else []
