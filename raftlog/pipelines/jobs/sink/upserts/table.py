"""What the row builder for changes needs of a table, in a lake or in PostgreSQL."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Protocol

import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.tables.changes.arrow_rows import arrow_type
from raftlog.pipelines.tables.changes.change import (
    Change,
    Refusal,
    RowId,
    split_key_warning,
    unavailable_warning,
)
from raftlog.pipelines.tables.changes.layout import ChangeLayout, Column, Naming
from raftlog.pipelines.tables.changes.parsing import ChangeParser
from raftlog.pipelines.tables.changes.plain_json import least_summary, respell
from raftlog.pipelines.tables.formats.misfits import name_of
from raftlog.pipelines.tables.formats.summary import Summary

from ..output import Output
from ..stores.store import State
from .lacking_values import LackingValues
from .migrations import Migration
from .split_keys import SplitKeySearch


class Stage(Protocol):
    """The next version of a table, which no reader sees before `commit`."""

    unfinished: str | None  # Why old rows remain after `commit`, so that another stage must follow.

    def add(self, changes: list[Change]) -> None: ...

    def prepare(self) -> Mapping[tuple[int, int], Refusal]:
        """Do all that comes before the commit. Return the records that the table has refused."""

    def commit(self, state: State) -> None:
        """Replace the rows, the columns and the state of the table. Raises Overtaken."""

    def close(self) -> None: ...


class ChangeTable(ABC):
    """The main table. Each commit stores the layout and the state of the output."""

    NAMING: ClassVar[Naming] = Naming()

    def __init__(self, output: Output) -> None:
        self._output = output
        self._cursor = output.cursor
        self.parser = ChangeParser(
            self._cursor.client, self._cursor.topic.name, output.options.registry
        )
        self.lacking = LackingValues(self._rows_lacking, waits=not output.options.until_end)
        self._has_split_keys = False
        self.split_keys = SplitKeySearch(self._count_surplus_rows)

    @abstractmethod
    def commit_layout(self, migration: Migration) -> None:
        """Create the table, or give it the columns of the layout. Raises Overtaken."""

    @abstractmethod
    def commit_parts(self, parts: list[Any]) -> int:
        """Apply buffered parts, and return the number of good records. Raises Overtaken."""

    @abstractmethod
    def commit_empty(self) -> None:
        """Remove all rows. Raises Overtaken."""

    @abstractmethod
    def _rows_lacking(self, names: Sequence[str], count: int) -> Iterable[tuple[RowId, list[str]]]:
        """Search the committed table. See `lacking_values.Search`."""

    @abstractmethod
    def _count_surplus_rows(self) -> int:
        """Return the number of committed rows minus the number of their keys."""

    @abstractmethod
    def new_stage(self, migration: Migration) -> Stage:
        """Return an empty stage with the columns of the layout."""

    @abstractmethod
    def existing(self, names: Iterable[str]) -> set[str]:
        """Return those of these columns that the table has."""

    @abstractmethod
    def has_values(self, name: str) -> bool:
        """True if this column of the table is not null in some row."""

    def may_keep_bytes(self) -> bool:
        """False if the user has made the table without the column for them."""
        return True

    def stored_numbers(self, column: Column) -> Summary:
        """Summarise a column whose layout has no summary, if its next type depends on that."""
        return least_summary(column)

    def decoded_again(self, texts: Iterable[bytes]) -> list[Change]:
        """Return the rows of stored records for the current layout. Raises ValueError."""
        changes = self.parser.parse_again(texts)
        respell(changes, self._output.changes_layout)
        return changes

    def type_name_of(self, column: Column) -> str:
        """Return the type for --types that keeps a guessed column as it is."""
        return name_of(arrow_type(column.arrow_kind))

    def keeps_spelling(self, column: Column) -> bool:
        """True if this column of fractions can tell `2.5` from `2.50`."""
        return False

    def has_column(self, name: str) -> bool:
        return bool(self.existing([name]))

    def protect_own_columns(self, migration: Migration, *, rebuilds: bool) -> None:
        """Raise ClientError if values in a column of the user would be lost. Raises Overtaken."""
        for name in filter(self.has_values, migration.taken_names(self.has_column)):
            # Another sink may have added the column.
            self._output.store.refresh(self._cursor.topic_id)
            raise ClientError(
                f"{self._output.store.place}: the source now has a column {name}, which would "
                "overwrite the values in your own column of that name; rename or drop yours"
            )

    def take_whole(self, raw: pa.RecordBatch) -> bool:
        """Buffer records on a fast path, or return False if they must be parsed into changes."""
        return False

    def prepare(  # noqa: B027 - only for lakes
        self, changes: list[Change], stage: Stage | None, adopt: Callable[[ChangeLayout], None]
    ) -> None:
        """Convert the values, and mark the changes that do not fit. It may `adopt` wider types."""

    def read_types(self) -> None:  # noqa: B027 - only for PostgreSQL
        """Look at the columns again, after a load or a rebuild."""

    def advice_for_emptying(self) -> str | None:
        """Return what the user must do before `commit_empty` can succeed."""
        return None

    def _note_split_key(self, key: str | None) -> None:
        self.split_keys.may_exist |= key is not None
        if key is not None and not self._has_split_keys:
            self._has_split_keys = True
            self._output.warn(split_key_warning(self._output.store.place, key))

    def _note_lacking_value(self) -> None:
        self.lacking.may_exist = True
        self._output.warn_once(unavailable_warning(self._output.store.place))
