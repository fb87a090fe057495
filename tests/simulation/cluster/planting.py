"""Registers planted bugs. Each has a name, a description, and a context in which it is active."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from unittest import mock

Planted = Callable[[], contextlib.AbstractContextManager[Any]]


@dataclasses.dataclass(frozen=True, slots=True)
class Mutant:
    """A planted bug. `planted` returns the context in which it is active."""

    name: str
    breaks: str
    planted: Planted
    needs_transactions: bool = False  # True if only the clients of `copies.py` can notice it.
    needs_sharing: bool = False  # True if only the clients of `share_workers.py` can notice it.
    needs_permissions: bool = False  # True if only the clients of `permissions.py` can notice it.
    # True if it takes nodes with two log directories, of which one fails.
    needs_disks: bool = False
    # True if it takes leaders that are cut off while clients wait for them.
    needs_isolation: bool = False
    # True if it takes nodes that are killed while compacted segments replace the old ones.
    needs_swaps: bool = False
    # True if it takes nodes that are back, without their last records, before anybody misses them.
    needs_power_losses: bool = False
    # True if it takes such a node while the only other one that has all records is cut off.
    needs_last_copies: bool = False
    # True if it takes a durable cluster whose nodes lose power at the same time.
    needs_durability: bool = False
    needs_windows: bool = False  # True if it takes the rules of Windows for files.
    # True if it takes running brokers that lose committed offsets of a group.
    needs_unclean_election: bool = False
    needs_machines: bool = False  # True if it takes machines with several brokers.
    needs_archive: bool = False  # True if it takes a run of `archive/run.py`.
    needs_flush_marks: bool = False  # True if it takes the single log of `flush_mark_runs.py`.
    # If it takes a scripted run: returns its outcome for a seed.
    own_run: Callable[[int], Any] | None = None
    # If it takes an operator: returns the plan of such a run for a seed.
    scene: Callable[[int], Any] | None = None


MUTANTS: Final[dict[str, Mutant]] = {}


def mutant(
    breaks: str, **needs: Any
) -> Callable[[Callable[[], contextlib.AbstractContextManager[Any]]], Planted]:
    """Return a decorator that registers a planted bug. `needs` are fields of `Mutant`."""

    def register(planted: Planted) -> Planted:
        name = planted.__name__.replace("_", "-")
        MUTANTS[name] = Mutant(name, breaks, planted, **needs)
        return planted

    return register


def around(
    owner: Any, name: str, wrong: Callable[..., Any]
) -> contextlib.AbstractContextManager[Any]:
    """Replace `owner.name` by `wrong(right, *arguments)`, where `right` is the original."""
    right = getattr(owner, name)

    def replaced(*args: Any, **kwargs: Any) -> Any:
        return wrong(right, *args, **kwargs)

    replaced.__signature__ = inspect.signature(partial(wrong, right))  # type: ignore[attr-defined]
    return mock.patch.object(owner, name, replaced)
