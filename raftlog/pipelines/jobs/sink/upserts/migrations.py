"""PURE: the layout that a source table's definition asks for, and the way from one to the next."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from raftlog.clients.records.captured.definitions import Definition
from raftlog.pipelines.tables.changes.arrow_rows import arrow_type
from raftlog.pipelines.tables.changes.kinds import JSONB, TEXT, known
from raftlog.pipelines.tables.changes.layout import Column, Naming
from raftlog.pipelines.tables.formats.types import is_number

from ..stores.layout import Layout, Provenance


class Migration(NamedTuple):
    """What happens to the columns of a table."""

    kept: list[tuple[Column, Column]]  # Each as it was, and as it will be.
    added: list[Column]
    dropped: list[Column]
    relaxed: list[Column]  # Those that the source now allows to be null.
    key: list[str]  # The names that the columns of the source's key will have.
    is_key_new: bool  # True if the key has other columns, or was not known.
    # The retyped fields whose stored values come from plain JSON. They are decoded again.
    plain: frozenset[str] = frozenset()

    @property
    def new_key(self) -> list[str]:
        return self.key if self.is_key_new else []

    @property
    def renamed(self) -> list[tuple[Column, Column]]:
        return [(old, new) for old, new in self.kept if old.name != new.name]

    @property
    def retyped(self) -> list[tuple[Column, Column]]:
        return [
            (old, new)
            for old, new in self.kept
            if (old.kind, old.held_as) != (new.kind, new.held_as)
        ]

    @property
    def only_adds(self) -> bool:
        return not (self.dropped or self.renamed or self.retyped)

    def taken_names(self, exists: Callable[[str], bool]) -> list[str]:
        """Return the new names that the user's own columns have. `exists` asks the table."""
        ours = {old.name for old in (*self.dropped, *dict(self.kept))}
        # Without its old name, the user has renamed the column already.
        columns = [*self.added, *(new for old, new in self.renamed if exists(old.name))]
        return [new.name for new in columns if new.name not in ours and exists(new.name)]

    def warnings(self, causes: Mapping[str, str] = {}) -> Iterator[str]:
        """`causes` ends the sentence about a field that has another type."""
        for old in self.dropped:
            yield f"the column {old.name} is dropped, as in the source"
        for old, new in self.renamed:
            yield f"the column {old.name} is renamed to {new.name}"
        for old, new in self.retyped:
            change = f"the column {new.name} changes from {old.arrow_kind} to {new.arrow_kind}"
            yield change + causes.get(new.field, "")


def defined_layout(
    before: Layout, definition: Definition, declared: Mapping[str, str], naming: Naming
) -> Layout:
    """Return `before` with exactly the columns of the definition.

    A declared kind stays with its column. `declared` has those for new columns, by field.
    """
    assert before.changes is not None
    old_origin = before.origin or Provenance()
    origin = Provenance(
        definition.snapshot.number,
        {column.field: column.number for column in definition.columns},
        definition.key_fields,
        tuple(column.field for column in definition.columns if not column.is_nullable),
        is_partial=old_origin.is_partial,
        renamed_fields=definition.renamed_fields,
    )
    earlier = _predecessors(before, origin.numbers)
    # Without a definition, a column was named after its field, which Avro may have garbled.
    named = {field: old for field, old in earlier.items() if before.origin and old.field == field}
    columns = []
    for source in definition.columns:
        field = source.field
        name = named[field].name if field in named else naming.name_for(source.name, named.values())
        column = Column(field, name, declared.get(field, known(source.type)), field in declared)
        old = earlier.get(field)
        if old is not None and (old.is_declared or old.kind == column.kind):
            column = old._replace(field=field, name=name)
        named[field] = column
        columns.append(column)
    return before._replace(changes=before.changes._replace(columns=tuple(columns)), origin=origin)


def migration_between(before: Layout, after: Layout) -> Migration:
    assert after.changes is not None
    old_origin = before.origin or Provenance()
    new_origin = after.origin or Provenance()
    columns = after.changes.columns
    earlier = _predecessors(
        before, {each.field: new_origin.numbers.get(each.field, 0) for each in columns}
    )
    kept = [(earlier[new.field], new) for new in columns if new.field in earlier]
    new_fields = {old.field: new.field for old, new in kept}
    names = {column.field: column.name for column in columns}
    return Migration(
        kept,
        added=[new for new in columns if new.field not in earlier],
        dropped=[old for old in _columns_of(before) if old.field not in new_fields],
        relaxed=[
            new
            for old, new in kept
            if old.field in old_origin.required
            and after.origin is not None
            and new.field not in after.origin.required
        ],
        key=[names[field] for field in new_origin.key],
        is_key_new=tuple(map(new_fields.get, old_origin.key)) != new_origin.key,
        plain=frozenset(new.field for old, new in kept if _is_decoded_again(before, old, new)),
    )


def _is_decoded_again(before: Layout, old: Column, new: Column) -> bool:
    assert before.changes is not None
    if before.origin is not None or (old.kind, old.held_as) == (new.kind, new.held_as):
        return False
    if old.field in (before.changes.summaries or ()) and not old.is_declared:
        return True
    kind = arrow_type(old.arrow_kind)
    is_exact = is_number(kind) or old.kind == "boolean"  # Its cells are values of JSON.
    if before.changes.keeps_bytes and old.is_declared:
        return is_exact or old.kind in (TEXT, JSONB)
    return is_exact and new.kind == JSONB


def _predecessors(before: Layout, numbers: Mapping[str, int]) -> dict[str, Column]:
    """Return the column that each of these fields continues. `numbers` are those in the source.

    The name counts first, because migrations often replace a column with another of its name.
    """
    old_numbers = (before.origin or Provenance()).numbers
    by_field = {column.field: column for column in _columns_of(before)}
    by_number = {
        old_numbers[field]: column
        for field, column in by_field.items()
        if field not in numbers and old_numbers.get(field)
    }
    found = {field: by_field.get(field) or by_number.get(numbers[field]) for field in numbers}
    return {field: column for field, column in found.items() if column is not None}


def _columns_of(layout: Layout) -> tuple[Column, ...]:
    return layout.changes.columns if layout.changes else ()
