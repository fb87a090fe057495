"""Streams groups under random events: each task is active on exactly one member.

Planted bugs show that the checks find what they must.
"""

from __future__ import annotations

import functools
import pathlib
import sys
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parents[3]))
sys.path.insert(0, str(pathlib.Path(__file__).parent))

from seeds import seeds
from streams_model import World

from raftlog.node.core.coordinators.groups.streams import update
from raftlog.node.core.coordinators.groups.streams.assignor import assign_sticky
from raftlog.node.core.coordinators.groups.streams.group import StreamsGroup, StreamsMember
from raftlog.node.core.coordinators.groups.streams.reconciliation import Reconciliation

STEPS = 300
SEEDS_PER_BUG = 40


def run_world(seed: int) -> None:
    world = World(seed)
    for _ in range(STEPS):
        world.step()
    world.settle()


@pytest.mark.parametrize("seed", seeds(120, short=12, long=12))
def test_each_task_is_active_on_exactly_one_member(seed: int) -> None:
    run_world(seed)


def forgetful(members: Any, wanted: Any) -> Any:
    targets = yield from assign_sticky(members, wanted)
    return dict(list(targets.items())[:-1]) if len(targets) > 2 else targets


def hasty(self: Reconciliation, lost: Any, kept: Any) -> bool:
    return False


BUGS: dict[str, Callable[[], Any]] = {
    "a member gets a task that another one still runs": lambda: mock.patch.object(
        StreamsMember, "runs", lambda self, task: False
    ),
    "a member goes on before it has given up its tasks": lambda: mock.patch.object(
        Reconciliation, "_has_any", hasty
    ),
    "the tasks of one member are forgotten": lambda: mock.patch.object(
        update, "assign_sticky", forgetful
    ),
    "two threads of an instance get the same task": lambda: mock.patch.object(
        StreamsGroup, "holders", property(lambda _: {}, lambda *_: None)
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bugs_are_found(bug: str) -> None:
    with BUGS[bug](), pytest.raises(AssertionError):
        functools.reduce(lambda _, seed: run_world(seed), range(SEEDS_PER_BUG), None)
