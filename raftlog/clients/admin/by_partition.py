"""The dict in which `Admin` returns one result for each partition."""

from __future__ import annotations

from typing import TYPE_CHECKING, overload

from raftlog.base.ids import TopicPartition


class ByPartition[Value](dict[TopicPartition, Value]):
    """A dict whose keys are `TopicPartition`s. A pair such as `("orders", 0)` finds a key, too."""

    # A pair is equal to its TopicPartition, so only type checkers need to be told.
    if TYPE_CHECKING:

        def __getitem__(self, key: tuple[str, int], /) -> Value: ...

        @overload  # type: ignore[override]
        def get(self, key: tuple[str, int], /) -> Value | None: ...

        @overload
        def get[Default](self, key: tuple[str, int], default: Default, /) -> Value | Default: ...

        def get(self, key: tuple[str, int], default: object = None, /) -> object: ...
