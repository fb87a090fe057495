"""The columns of a table of changes, and how they grow.

These rules are for topics without a definition; pipelines/jobs/sink/ has those for the others.
A column is never dropped. If the source changes a type, the column takes a kind that holds the old
and the new values. A kind that was guessed from a value changes a column in only one case: from
whole numbers to fractions. See open_decimals.py for the numbers that need more digits.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.base.text import exact_json
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import NOT_FINITE_NAMES

from ..columns import KEY, OF_RECORD, distinct
from ..declared import Wanted
from ..formats.simple_values import JSON_NUMBER
from .change import PLAIN, Change, Form, Horizon
from .encodings import text_of
from .kinds import BIGINT, JSONB, NUMBER, NUMERIC, TEXT, common_kind, declared_kind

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

    @classmethod
    def parse(cls, found: Sequence[Any]) -> ChangeLayout:
        """Raise ValueError for a value of another type."""
        return msgspec.convert(found, cls)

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
        """Return the layout that these changes need. Set the error of those that can't fit.

        A string of a plain record becomes JSON if its column has objects or lists.
        """
        self._quote_strings(changes)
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

    def _quote_strings(self, changes: Sequence[Change]) -> None:
        """Without quotes, a column of JSON would take a string for the JSON text of a database."""
        kinds = {column.field: column.kind for column in self.columns}
        strings = {}
        for form in dict.fromkeys([change.form for change in changes]):
            kinds = {**form.kinds, **kinds}  # The first value decides the kind of a new column.
            texts = (field for field in form.guessed if form.kinds.get(field) == TEXT)
            if fields := [field for field in texts if kinds[field] == JSONB]:
                quoted = {**form.kinds, **dict.fromkeys(fields, JSONB)}
                strings[form] = fields, replace(form, kinds=quoted)
        for change in changes if strings else ():
            if change.op == PLAIN and change.form in strings:
                fields, change.form = strings[change.form]
                change.row = change.row | {
                    field: exact_json.dumps(change.row[field]).decode()
                    for field in fields
                    if change.row.get(field) is not None
                }

    def mixed_fields(self, changes: Sequence[Change], *, since: int = 0) -> list[str]:
        """Return the guessed numbers and booleans for which some of these rows have other values.

        Only the columns from the index `since` on are checked.
        """
        return [
            field
            for field, _, kind, is_declared, _ in self.columns[since:]
            if kind in (BIGINT, NUMBER, "boolean") and not is_declared
            if all(field in each.form.guessed for each in changes if field in each.form.kinds)
            if not all(is_of_kind(each.row.get(field), kind) for each in changes if not each.error)
        ]

    def texts_with_numbers(self, changes: Sequence[Change]) -> list[Column]:
        """Return the undeclared columns of text in which these changes have guessed numbers."""
        numbers = {
            field
            for form in {change.form for change in changes}
            for field in form.guessed
            if form.kinds.get(field) in (BIGINT, NUMBER)
        }
        texts = (each for each in self.columns if each.kind == TEXT and not each.is_declared)
        return [column for column in texts if column.field in numbers]

    def grown_for_all(
        self,
        changes: Sequence[Change],
        naming: Naming,
        on_mixed: Callable[[Column], None],
        *,
        has_table: bool = True,
    ) -> ChangeLayout:
        """Like `grown`, but a new column is text if its first value's kind does not hold all.

        Without a table, all columns are new.
        """
        layout = self.grown(changes, naming)
        mixed = layout.mixed_fields(changes, since=len(self.columns) if has_table else 0)
        for column in layout.columns:
            if column.field in mixed:
                on_mixed(column)
        columns = (one._replace(kind=TEXT) if one.field in mixed else one for one in layout.columns)
        return layout._replace(columns=tuple(columns))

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
            elif field in form.guessed and (old.kind, kind) == (JSONB, TEXT):
                raise Mismatch(f"{field} is a string, but its column has objects or lists")
            elif field not in form.guessed or (old.kind, kind) == (BIGINT, NUMBER):
                columns[field] = old._replace(kind=common_kind(old.kind, kind))
        return self._replace(columns=tuple(columns.values()))


def is_of_kind(value: Any, kind: str) -> bool:
    """True for a value of a guessed kind, also in a string that has its usual spelling."""
    if value is None or type(value) is bytes:  # Text would not hold the bytes either.
        return True
    if type(value) is int:
        return kind != "boolean"
    text = text_of(value)
    if kind == "boolean":
        return text in ("true", "false")
    if kind == BIGINT:
        return re.fullmatch(r"-?(0|[1-9][0-9]*)", text) is not None
    return text in NOT_FINITE_NAMES or re.fullmatch(JSON_NUMBER, text) is not None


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
