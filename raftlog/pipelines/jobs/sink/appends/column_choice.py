"""Decides when the columns of a table change.

New fields always add columns. A change of a type or a name rewrites all rows. A guessed type
widens at any size, because its records would otherwise be left out. The sink makes other changes
automatically only while the table is young. After that, the user must declare the type.

Only a declaration changes a column between text and numbers. Text stays text, because it holds any
later word. The sink stops before a value that a guessed type can't hold, and before the first
number in a column that is text only because of words such as `n/a`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.pipelines.tables import SAMPLE_DEFAULT
from raftlog.pipelines.tables.columns import ERROR, HEADERS, OF_RECORD, distinct
from raftlog.pipelines.tables.declared import Wanted
from raftlog.pipelines.tables.formats.misfits import Misfit, declaration_of, holds
from raftlog.pipelines.tables.formats.null_words import are_null_words
from raftlog.pipelines.tables.formats.places import simple_types, type_at, values_at
from raftlog.pipelines.tables.formats.types import JSON, MIXED, UNKNOWN, VALUE

from ..stores.layout import Layout
from ..stores.store import Store
from .advice import (
    NEW_TABLE,
    advice_for,
    fractions_becoming_text,
    lost_spelling,
    numbers_after_words,
    several_types,
    wrong_guess,
)
from .late_fields import may_have_fields, records_in, seem_to_be_objects, seem_to_have_schemas
from .reading import Growth, LayoutReader, RowMisfit
from .retyping import Change, changed_partition_column, changes_between, retyped_rows
from .widening import is_declared, widenings

# The same number of records decides the types, whether they arrive at once or one by one.
YOUNG_ROWS_MAX: Final = SAMPLE_DEFAULT
# The maximum rounds of widening for one chunk. Each round decodes the chunk again.
WIDENINGS_MAX: Final = 100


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
        change: Callable[[Layout], None],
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
        # The changes of guessed types that a row prevents. To find that out reads a whole column.
        self._refused: set[tuple[Change, ...]] = set()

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
        the records again.
        """
        if (layout := self._layout_with_fields(raw)) is not None:
            self._adopt(layout)
            return None

        before = self._reader.table
        rows = before.decoded(raw)
        if (growth := self._reader.growth(raw, rows)) is not None:
            self._grow(growth)
        table = self._reader.table
        if (before.rows_max, before.part_bytes) != (table.rows_max, table.part_bytes):
            return None
        if table is not before:
            rows = table.decoded(raw)
        self._warn_of_hidden_fields(raw)

        misfits = list(self._reader.misfits(raw, rows))
        for _ in range(WIDENINGS_MAX):
            if not self._widen(misfits, rows):
                break
            rows = self._reader.table.decoded(raw)
            misfits = list(self._reader.misfits(raw, rows))
        conflicts = (self._conflict(each, rows) for each in sorted(misfits, key=attrgetter("row")))
        return Fitted(rows, next(filter(None, conflicts), None))

    def _conflict(self, found: RowMisfit, rows: pa.RecordBatch) -> Conflict | None:
        """Return None if the misfit only makes its record bad."""
        row, part, misfit = found
        if misfit.is_evolved:
            cause = "its schema has a type that the table's column can't hold"
            return Conflict(row, f"{cause}: {rows[ERROR][row].as_py()}")
        layout = self._reader.layout
        fields = layout.values
        place = misfit.place
        kind = type_at(fields.type, place)
        if part != "value" or fields.has_schemas or fields.is_whole or kind in (UNKNOWN, JSON):
            return None
        # A declared part also declares that there is an object or a list around it.
        if is_declared(fields, place[:-1], place[-1]):
            return None
        if not holds(pa.string(), misfit.value):  # Then no type holds it.
            return None
        if self._is_number_after_words(misfit, rows, row):
            cause = numbers_after_words(layout, self._reader.option, place, [misfit.value])
            return Conflict(row, cause)
        for_all = JSON if misfit.needed == JSON else pa.string()
        # No declaration keeps only the shape of an object or a list. Its parts must still widen.
        as_before = None if types.is_nested(kind) else declaration_of(place, kind)
        cause = wrong_guess(
            layout, self._reader.option, place, for_all=for_all, as_before=as_before
        )
        return Conflict(row, cause)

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
        earlier = map(records_in, self._store.tables([VALUE, HEADERS]))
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

    def _grow(self, growth: Growth) -> None:
        """Adopt the best layout if it needs no rewrite or the table allows one.

        Otherwise, add columns, and give a type to the lists that were always empty.
        """
        fields_before = self._reader.layout.values.type
        needs_rewrite = growth.best != growth.additive
        if not needs_rewrite or (self._is_young() and self._obstacle(growth.best) is None):
            self._adopt(growth.best)
            not_renamed = growth.declared_renamings
        else:
            may_type = growth.typed != growth.additive and self._may_rewrite(growth.typed)
            self._adopt(growth.typed if may_type else growth.additive)
            not_renamed = growth.declared_renamings + growth.renamings
        for outer, old, new in not_renamed:
            warning = (
                f"{self._store.place}: the schema has renamed {text_of_place((*outer, old))} to "
                f"{new}; the old column stays, but gets no new values"
            )
            self._warn_once(warning)
            # Later starts see the same schemas, and must not renew the problem for ever.
            if type_at(fields_before, (*outer, new)) == UNKNOWN:
                self._on_renaming((*outer, old), (*outer, new), warning)

    def _widen(self, misfits: list[RowMisfit], rows: pa.RecordBatch) -> bool:
        """Widen each column at most once, for its first misfit that a wider type would hold.

        Return False if no column has changed. Otherwise the caller must decode the records again.
        """
        layout = before = self._reader.layout
        # Each attempt reads the column from the table, so similar misfits share one attempt.
        tried = set()
        for row, part, misfit in misfits:
            fields = layout.fields_of(part)
            type_before = type_at(before.fields_of(part).type, misfit.place)
            is_unchanged = type_at(fields.type, misfit.place) == type_before
            attempt = (part, misfit.place, misfit.needed, type(misfit.value))
            if attempt in tried or not is_unchanged:
                continue
            tried.add(attempt)
            if part == "value" and self._is_number_after_words(misfit, rows, row):
                continue
            for wider_fields in widenings(fields, misfit):
                wider = layout.with_fields(part, wider_fields)
                if wider != layout and self._may_widen(wider, misfit):
                    layout = wider
                    break
        self._adopt(layout)
        return layout != before

    def _is_number_after_words(self, misfit: Misfit, rows: pa.RecordBatch, row: int) -> bool:
        """True for a number in a column whose only text, also in `rows`, is words such as `n/a`."""
        fields = self._reader.layout.values
        place = misfit.place
        is_number = type(misfit.value) in (int, Raw) and not fields.has_schemas
        if not is_number or type_at(fields.type, place) != pa.string():
            return False
        new = rows[self._column_of(place)]
        if not are_null_words([values_at(new, place[1:])]):
            return False
        self._commit()
        earlier = values_at(new[:row], place[1:]).drop_null()
        has_word = any(map(len, chain([earlier], self._stored_values(place))))
        return has_word and are_null_words(self._stored_values(place))

    def _may_widen(self, wider: Layout, misfit: Misfit) -> bool:
        """In a large table, the sink stops at a schema's new type instead. That loses no record."""
        if misfit.is_evolved:
            return self._is_young() and self._obstacle(wider) is None
        return self._may_rewrite(wider)

    def _may_rewrite(self, wider: Layout) -> bool:
        """True if all rows so far can take these wider guessed types."""
        changes = tuple(changes_between(self._reader.layout, wider))
        if changes in self._refused:
            return False
        self._commit()
        if self._obstacle(wider) is None:
            return True
        self._refused.add(changes)
        return False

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
        changes = changes_between(self._reader.layout, layout)
        in_table = [change.named(self._store.column_name) for change in changes]
        for rows in self._store.tables([change.old_name for change in changes]):
            try:
                retyped_rows(in_table, rows)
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

    def _adopt(self, layout: Layout) -> None:
        """Commit a layout unless the table already has it.

        Warn about each column that begins to store other values as text.
        """
        before = self._reader.layout
        if layout == before and self._store.state is not None:
            return
        self._change(layout)
        option = self._reader.option
        for place, kind in simple_types(layout.values.type):
            old = type_at(before.values.type, place)
            usual = self._reader.usual_types.get(place)
            if kind == JSON != old and usual is not None and place not in layout.values.declared:
                fix = option(declaration_of(place, usual))
                self._warn(several_types(self._store.place, text_of_place(place), "JSON", fix))
            if kind == MIXED != old:
                fix = advice_for(layout, option, declaration_of(place, JSON))
                for_numbers = advice_for(layout, option, declaration_of(place, pa.float64()))
                self._warn(
                    f"{self._store.place}: {text_of_place(place)} has strings, so its other "
                    f"values are stored as text; choose a type, as with {fix}; "
                    f"for numbers among words such as 'n/a': {for_numbers}"
                )
