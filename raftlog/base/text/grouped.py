"""Iterators whose items arrive in groups, such as the lines of a block.

A reader that knows the groups takes them with `groups_of`, and so runs no code for each item. All
other readers see an ordinary iterator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, TypeVar, cast

T = TypeVar("T")
G = TypeVar("G")


class _Grouped(chain[Any]):
    groups: Iterator[Any]
    begun: list[Iterator[Any]]  # Its only element has the items that are left of the latest group.


def grouped(groups: Iterable[G], items_of: Callable[[G], Iterable[T]]) -> Iterator[T]:
    """Return the items of all groups. `items_of` must also take a single item as a group."""
    rest = iter(groups)
    begun: list[Iterator[T]] = [iter(())]

    def begin(group: G) -> Iterator[T]:
        begun[0] = iter(items_of(group))
        return begun[0]

    items = cast(_Grouped, _Grouped.from_iterable(map(begin, rest)))
    items.groups = rest
    items.begun = begun
    return items


def groups_of(items: Iterable[Any]) -> Iterator[Any]:
    """Return the items that are left: in groups if they come from `grouped`, and else singly."""
    return chain(items.begun[0], items.groups) if isinstance(items, _Grouped) else iter(items)


def fused(items: Iterable[T]) -> Iterator[T]:
    """Return an iterator that stays at its end, unlike a terminal. It keeps the groups."""
    return items if isinstance(items, _Grouped) else chain(items)
