"""The columns of a table of changes, and how they grow.

These rules are for topics without a definition; pipelines/jobs/sink/ has those for the others.
A column is never dropped. If the source changes a type, the column takes a kind that holds the old
and the new values. plain_json.py chooses the kinds of the fields without a schema.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.problems import Mismatch

from ..columns import KEY, OF_RECORD, distinct
from ..declared import Wanted
from ..formats.summary import Summary
from .change import Change, Form, Horizon
from .kinds import NUMERIC, common_kind, declared_kind

UNAVAILABLE: Final = "_unavailable"
EVENT_US: Final = "_event_us"
OP: Final = "_op"
COLUMNS_MAX: Final = 1500  # PostgreSQL allows 1,600.
HASH_BYTES: Final = 16  # The end of a shortened name is for a hash, and for underscores.


class Column(NamedTuple):
    field: str  # Its name in the records.
    name: str
    kind: str
    is_declared: bool = False
    held_as: str = ""  # Another kind that its values have needed in Arrow. See open_decimals.py.

    @property
    def arrow_kind(self) -> str:
        """The kind that decides its type in Delta, Iceberg, `read` and SQL."""
        return self.held_as if self.held_as and self.kind.startswith(NUMERIC) else self.kind


class Naming(NamedTuple):
    """The limits of a destination for the names of columns."""

    bytes_max: int | None = None
    reserved: tuple[str, ...] = ()

    def shortened(self, name: str) -> str:
        data = name.encode()
        if self.bytes_max is None or len(data) <= self.bytes_max:
            return name
        start = data[: self.bytes_max - HASH_BYTES].decode(errors="ignore")
        return f"{start}_{zlib.crc32(data):08x}"

    def name_for(self, field: str, columns: Iterable[Column]) -> str:
        used = [*OF_RECORD, UNAVAILABLE, EVENT_US, OP, *self.reserved]
        used += [column.name.lower() for column in columns]
        name = field
        while (free := distinct([name], reserved=used)[0]) != self.shortened(free):
            name = self.shortened(free)
            if name.lower() in used:
                name = self.shortened(f"{free}{len(used)}")
        return free


class ChangeLayout(NamedTuple):
    """What a table of changes stores about itself."""

    is_upsert: bool
    columns: tuple[Column, ...] = ()
    horizon_us: int = 0
    decodes_keys: bool | None = None  # See `ChangeParser`.
    horizon_partition: int = -1
    # The values of each field that only plain JSON has filled. Layouts up to version 4 have None.
    summaries: dict[str, Summary] | None = None
    keeps_bytes: bool = False  # True if the table has the column RAW_VALUE.

    @property
    def horizon(self) -> Horizon:
        return Horizon(self.horizon_us, self.horizon_partition)

    @property
    def declared(self) -> dict[str, str]:
        return {column.field: column.kind for column in self.columns if column.is_declared}

    def declaring(self, kinds: Mapping[str, str], naming: Naming) -> ChangeLayout:
        columns = {column.field: column for column in self.columns}
        for field, kind in kinds.items():
            old = columns.get(field)
            name = old.name if old else naming.name_for(field, columns.values())
            columns[field] = Column(field, name, kind, is_declared=True)
        return self._replace(columns=tuple(columns.values()))

    def replacing(self, columns: Mapping[Column, Column]) -> ChangeLayout:
        return self._replace(columns=tuple(columns.get(each, each) for each in self.columns))

    def grown(self, changes: Sequence[Change], naming: Naming) -> ChangeLayout:
        """Add the new fields, and follow the schemas. Set the error of changes that can't fit."""
        layout = self
        problems = {}
        for form in dict.fromkeys([change.form for change in changes]):
            try:
                layout = layout._with_form(form, naming)
            except Mismatch as problem:
                problems[form] = f"the value does not fit the columns: {problem}"
        if problems:
            for change in changes:
                change.error = change.error or problems.get(change.form)
        return layout

    def fits(self, form: Form, naming: Naming) -> bool:
        """True if rows of this form need no new column and no other type."""
        try:
            return self._with_form(form, naming) == self
        except Mismatch:
            return False

    def _with_form(self, form: Form, naming: Naming) -> ChangeLayout:
        columns = {column.field: column for column in self.columns}
        for field, kind in form.kinds.items():
            old = columns.get(field)
            if old is None:
                if "\0" in field:
                    raise Mismatch(f"the name {field!r} has a NUL")
                if len(columns) >= COLUMNS_MAX:
                    raise Mismatch(f"a table has at most {COLUMNS_MAX:,} columns")
                columns[field] = Column(field, naming.name_for(field, columns.values()), kind)
            elif field not in form.guessed:
                columns[field] = old._replace(kind=common_kind(old.kind, kind))
        return self._replace(columns=tuple(columns.values()))


def declared_kinds(wanted: Wanted) -> dict[str, str]:
    """Return the declared kinds, by field. Raises InvalidArgument."""
    refusal = InvalidArgument(
        "for changed rows, types are declared as COLUMN=TYPE; "
        f"schemas, nested fields and {KEY} can't be declared"
    )
    if wanted.declaration.schema_file or wanted.declaration.subject:
        raise refusal
    columns = wanted.resolve(lambda: None).columns
    if any(len(place) > 1 or place[0] == KEY for place in columns):
        raise refusal
    unsized = {place for place, kind in wanted.declaration.columns.items() if kind.is_unsized}
    return {
        place[0]: NUMERIC if place in unsized else declared_kind(kind)
        for place, kind in columns.items()
    }
