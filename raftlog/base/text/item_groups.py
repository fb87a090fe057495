"""Iterators whose items arrive in groups, such as the lines of a block.

`flattened` returns an ordinary iterator of single items. A caller that can process a whole group at
once passes that iterator to `groups_of`, and so avoids running Python code for each item. Both
share one position in the input, so no item is returned twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, cast


class _Flattened(chain[Any]):
    groups: Iterator[Any]
    begun: list[Iterator[Any]]  # One element: an iterator over the rest of the current group.


def flattened[G, T](groups: Iterable[G], items_of: Callable[[G], Iterable[T]]) -> Iterator[T]:
    """Return an iterator over the items of all groups. `items_of` returns the items of one group.

    `items_of` must also accept a single item, because `groups` may come from `groups_of`.
    """
    rest = iter(groups)
    begun: list[Iterator[T]] = [iter(())]

    def begin(group: G) -> Iterator[T]:
        begun[0] = iter(items_of(group))
        return begun[0]

    items = cast(_Flattened, _Flattened.from_iterable(map(begin, rest)))
    items.groups = rest
    items.begun = begun
    return items


def groups_of(items: Iterable[Any]) -> Iterator[Any]:
    """Return the rest of `items` as a mixture of single items and whole groups.

    If `items` comes from `flattened`, the rest of a partly read group comes first, item by item,
    and the unread groups follow whole. Any other iterable gives only single items.
    """
    return chain(items.begun[0], items.groups) if isinstance(items, _Flattened) else iter(items)


def fused[T](items: Iterable[T]) -> Iterator[T]:
    """Return an iterator that never reads `items` again once they have ended.

    A terminal would wait for more input if it were read again after Ctrl-D. `groups_of` still
    finds the groups in the result.
    """
    return items if isinstance(items, _Flattened) else chain(items)
