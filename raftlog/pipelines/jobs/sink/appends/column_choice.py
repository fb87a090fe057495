"""Decides when the columns of a table change.

New fields always add columns. A change of a type or a name rewrites all rows. A guessed type
follows the rule of tables/formats/rule.py at any size, or the sink stops. The sink follows the
changes of a schema only while the table is young. After that, the user must declare the type.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain
from typing import Final, NamedTuple

import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.pipelines.tables import SAMPLE_DEFAULT
from raftlog.pipelines.tables.changes.plain_json import is_newly_mixed
from raftlog.pipelines.tables.columns import ERROR, HEADERS, OF_RECORD, distinct
from raftlog.pipelines.tables.declared import Wanted
from raftlog.pipelines.tables.formats.misfits import Misfit, declaration_of
from raftlog.pipelines.tables.formats.places import simple_types, type_at, values_at
from raftlog.pipelines.tables.formats.rule import Change, Source
from raftlog.pipelines.tables.formats.summary import Summary
from raftlog.pipelines.tables.formats.types import (
    NESTED_FIELDS_MAX,
    UNKNOWN,
    VALUE,
    is_number,
)

from ..stored_values import summary_of_numbers
from ..stores.layout import Layout, column_type
from ..stores.store import Store
from .advice import (
    NEW_TABLE,
    cause_of,
    fractions_becoming_text,
    lost_spelling,
    several_types,
    wrong_guess,
)
from .late_fields import (
    may_have_fields,
    records_with_values,
    seem_to_be_objects,
    seem_to_have_schemas,
)
from .new_schemas import evolved
from .reading import LayoutReader, RowMisfit
from .rewriting import changed_partition_column

# The same number of records decides the types, whether they arrive at once or one by one.
YOUNG_ROWS_MAX: Final = SAMPLE_DEFAULT


class Conflict(NamedTuple):
    """A record that the sink must not pass until the user declares a type."""

    row: int
    cause: str


class Fitted(NamedTuple):
    """Decoded records, and the first conflict among them."""

    rows: pa.RecordBatch
    conflict: Conflict | None


class ColumnChoice:
    """Adapts the layout of one table to its records.

    A rewrite converts only committed rows. So the rows in memory are committed first, and only
    then does `_obstacle` check that every row can take the new layout.

    The methods raise ClientError and Overtaken.
    """

    def __init__(
        self,
        reader: LayoutReader,
        store: Store,
        *,
        change: Callable[[Layout, Mapping[str, str]], None],
        commit: Callable[[], None],
        warn: Callable[[str], None],
        on_renaming: Callable[[Place, Place, str], None],
    ) -> None:
        """`change` commits a layout and passes it to the reader. `commit` commits buffered rows."""
        self._reader = reader
        self._store = store
        self._change = change
        self._commit = commit
        self._warn = warn
        self._on_renaming = on_renaming
        self._warn_once = cache(warn)
        self._is_large = False
        self._has_warned_of_fields = False

    def create(self, layout: Layout) -> None:
        """Create the table with its first layout."""
        self._adopt(layout)

    def declare(self, wanted: Wanted) -> None:
        """Give an existing table the declared types."""
        if not wanted.declaration:
            return
        declared = wanted.resolve(self._reader.find_registry)
        self._reader.check_names(declared, self._reader.layout.values, self._warn)
        layout = self._reader.layout.declaring(declared)
        for place in fractions_becoming_text(self._reader.layout, declared):
            if any(map(len, self._stored_values(place))):
                raise lost_spelling(self._store.place, place)
        if (problem := self._obstacle(layout)) is not None:
            raise ClientError(
                f"{self._store.place}: {problem}; declare another type, or fill {NEW_TABLE}"
            )
        self._adopt(layout)

    def fit(self, raw: pa.RecordBatch) -> Fitted | None:
        """Give the table the columns that these records need, and decode the records.

        Return None if the new columns change the size limits of a chunk. The caller must then read
        the records again. Raises WrongGuess if a guessed column can't get the type that they need.
        """
        if (layout := self._layout_with_fields(raw)) is not None:
            self._adopt(layout)
            return None

        # A record reports only its first misfit, so each round may find more of them.
        while True:
            before = self._reader.table
            rows = before.decoded(raw)
            misfits = list(self._reader.misfits(raw, rows))
            self._grow(raw, rows, misfits)
            if self._reader.table is before:
                self._follow_schemas(misfits)
            table = self._reader.table
            if (before.rows_max, before.part_bytes) != (table.rows_max, table.part_bytes):
                return None
            if table is before:
                break
        self._warn_of_hidden_fields(raw)

        row = min((each.row for each in misfits if each.misfit.is_evolved), default=None)
        if row is None:
            return Fitted(rows, None)
        cause = f"its schema has a type that the table's column can't hold: {rows[ERROR][row]}"
        return Fitted(rows, Conflict(row, cause))

    def _grow(
        self, raw: pa.RecordBatch, rows: pa.RecordBatch, misfits: Sequence[RowMisfit]
    ) -> None:
        """Add the new fields of these records, and apply the rule to them. Raises WrongGuess."""
        values: dict[Place, object] = {}  # The first that does not fit, for each field.
        stored = {}
        for _, part, misfit in misfits:
            if part == "value" and not misfit.is_evolved:
                values.setdefault(misfit.place, misfit.value)
                if misfit.place not in stored and self._needs_stored_numbers(misfit):
                    stored[misfit.place] = self._stored_numbers(misfit.place)
        growth = self._reader.growth(raw, rows, partial(self._allows, stored.keys()), stored)
        if growth is None:
            return

        layout = self._reader.layout
        for change in growth.refused:
            odd = [each for at, each in values.items() if at[: len(change.place)] == change.place]
            is_nested = types.is_nested(change.old)
            if odd and layout.values.is_guessed(change.place):
                # No declaration keeps only the shape of an object. Its parts must still widen.
                kept = None if is_nested else declaration_of(change.place, change.old)
                raise wrong_guess(layout, self._reader.option, change, odd[0], as_before=kept)
            if odd and len(raw) > 1 and _may_gain_fields(change, values):
                # A record with too many names hides the new fields of the others.
                self.fit(raw[: len(raw) // 2])
                self.fit(raw[len(raw) // 2 :])
                return

        causes: dict[str, str] = {}
        for place, value in values.items():
            if type_at(layout.values.type, place) != UNKNOWN:
                causes.setdefault(self._column_of(place), cause_of(value))
        is_best = growth.best == growth.fallback or (
            self._is_young() and self._obstacle(growth.best) is None
        )
        self._adopt(growth.best if is_best else growth.fallback, causes)
        for outer, old, new in growth.declared_renamings + growth.renamings * (not is_best):
            warning = (
                f"{self._store.place}: the schema has renamed {text_of_place((*outer, old))} to "
                f"{new}; the old column stays, but gets no new values"
            )
            self._warn_once(warning)
            # Later starts see the same schemas, and must not renew the problem for ever.
            if type_at(layout.values.type, (*outer, new)) == UNKNOWN:
                self._on_renaming((*outer, old), (*outer, new), warning)

    def _allows(self, scanned: Collection[Place], change: Change) -> bool:
        """Without its bytes, a row has lost its words for no value, and its numbers' quotes."""
        partition_by = self._reader.layout.partition_by
        if any(each.column == self._column_of(change.place) for each in partition_by):
            return False
        is_wider_number = change.place in scanned and is_number(change.new)
        takes_words = change.takes_words and self._reader.layout.keeps_bytes
        return is_wider_number or takes_words or self._has_summary(change.place)

    def _has_summary(self, place: Place) -> bool:
        layout = self._reader.layout
        return layout.keeps_bytes and layout.values.is_guessed(place)

    def _needs_stored_numbers(self, misfit: Misfit) -> bool:
        """True for a number that needs a wider type, in a column that has no summary."""
        kind = type_at(self._reader.layout.values.type, misfit.place)
        return is_number(kind) and is_number(misfit.needed) and not self._has_summary(misfit.place)

    def _stored_numbers(self, place: Place) -> Summary:
        self._commit()  # The values in memory count, too.
        kind = column_type(type_at(self._reader.layout.values.type, place))
        return summary_of_numbers(kind, self._stored_values(place))

    def _follow_schemas(self, misfits: Sequence[RowMisfit]) -> None:
        """Take one type of a later schema. A large table stops instead, which loses no record."""
        layout = self._reader.layout
        tried = set()
        for _, part, misfit in misfits:
            if misfit.is_evolved and (part, misfit.place, misfit.needed) not in tried:
                tried.add((part, misfit.place, misfit.needed))
                wider = layout.with_fields(part, evolved(layout.fields_of(part), misfit))
                if wider != layout and self._is_young() and self._obstacle(wider) is None:
                    self._adopt(wider)
                    return

    def _layout_with_fields(self, raw: pa.RecordBatch) -> Layout | None:
        """Return a layout with fields for a young table of text or bytes, or None for no change.

        The cheap checks come first, because a table of text runs them for every chunk.
        """
        layout = self._reader.layout
        if not layout.values.is_whole or not layout.may_widen or self._is_large:
            return None
        is_partitioned_by_value = any(field.column == VALUE for field in layout.partition_by)
        if layout.values.declared or is_partitioned_by_value or not may_have_fields(raw):
            return None
        self._is_large = self._store.row_count() >= YOUNG_ROWS_MAX
        if self._is_large or self._reader.layout_with_fields([raw]) is None:
            return None
        if not self._is_young():  # This commits, so the table then has all earlier rows.
            return None
        earlier = map(records_with_values, self._store.tables([VALUE, HEADERS]))
        return self._reader.layout_with_fields(chain(earlier, [raw]))

    def _warn_of_hidden_fields(self, raw: pa.RecordBatch) -> None:
        """Warn once if values with fields go into the column `value`."""
        layout = self._reader.layout
        if self._has_warned_of_fields or not layout.values.is_whole:
            return
        may_get_fields = layout.may_widen and not self._is_large
        is_text = type_at(layout.values.type, (VALUE,)) == pa.string()
        if not may_get_fields and seem_to_be_objects(raw):
            change = "are JSON objects now, but the first ones were not"
        elif is_text and seem_to_have_schemas(raw):
            change = "seem to have a schema now, but the first ones were text"
        else:
            return
        self._has_warned_of_fields = True
        self._warn(
            f"{self._store.place}: the values {change}, so the table has only the column value; "
            "to get their fields, fill a new table"
        )

    def _is_young(self) -> bool:
        """True if the sink may rewrite the table without the user's request.

        This commits the buffered rows, so that they are counted.
        """
        if self._reader.layout.may_widen and not self._is_large:
            self._commit()
            self._is_large = self._store.row_count() >= YOUNG_ROWS_MAX
        return self._reader.layout.may_widen and not self._is_large

    def _obstacle(self, layout: Layout) -> str | None:
        """Return why the committed rows can't take this layout, or None.

        It reads the columns that would change.
        """
        if (column := changed_partition_column(self._reader.layout, layout)) is not None:
            return f"the table is partitioned by {column}, so this column can't change"
        rewrite = self._reader.rewrite_to(layout)
        for rows in self._store.tables(rewrite.columns):
            try:
                rewrite(rows)
            except ValueError as error:
                return str(error)
        return None

    def _stored_values(self, place: Place) -> Iterator[pa.Array]:
        """Yield the values of a field in the committed rows, in parts and without nulls."""
        for rows in self._store.tables([self._column_of(place)]):
            yield values_at(rows.column(0).combine_chunks(), place[1:]).drop_null()

    def _column_of(self, place: Place) -> str:
        fields: list[str] = self._reader.layout.values.type.names
        return distinct(fields, reserved=OF_RECORD)[fields.index(place[0])]

    def _adopt(self, layout: Layout, causes: Mapping[str, str] = {}) -> None:
        """Commit a layout unless the table already has it. `causes` explain the new types."""
        before = self._reader.layout
        if layout == before and self._store.state is not None:
            return
        self._change(layout, causes)
        old = before.values.field
        new = layout.values.field
        for place, kind in simple_types(new.type):
            is_told = type_at(old.type, place) not in (UNKNOWN, kind)
            is_mixed = is_newly_mixed(old.summary.at(place), new.summary.at(place), kind)
            if is_mixed and not is_told and new.source(place) == Source.GUESSED:
                self._warn(several_types(self._store.place, place))


def _may_gain_fields(refused: Change, misfits: Iterable[Place]) -> bool:
    """True for a struct that has room for more fields, or whose own objects need some."""
    if not types.is_struct(refused.old):
        return False
    has_deeper = any(len(place) > len(refused.place) + 1 for place in misfits)
    return has_deeper or refused.old.num_fields < NESTED_FIELDS_MAX
