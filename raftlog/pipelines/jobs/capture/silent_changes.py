"""PURE: finds the changes of a table's definition that alter its rows without events."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from .catalog import Table
from .column_names import numbers_by_name
from .state import Shape, TableState

# The OIDs of smallint, integer and bigint, as pairs of a type and a wider one.
WIDENINGS: Final = frozenset({(21, 23), (21, 20), (23, 20)})

type AreAlike = Callable[[int, int], bool]  # See `Types.are_alike`.


class SilentChange(NamedTuple):
    text: str
    removes_keys: bool = False  # True if it may have removed rows, or changed their keys.


LOST_PARTITION: Final = SilentChange("a partition was detached or dropped", removes_keys=True)


def silent_changes(
    known: TableState,
    table: Table,
    *,
    hidden: Collection[str],
    truncating_xids: Collection[int],
    may_rename: bool,
    are_alike: AreAlike,
    is_empty: Callable[[int], bool],
) -> Iterator[SilentChange]:
    """Yield what has happened since the last survey of a table.

    With `may_rename`, its definition tells readers of new names. `is_empty` gets a partition's OID.
    """
    yield from _name_changes(known, table, hidden, may_rename=may_rename)
    old = known.shape
    new = table.shape
    # A new partition's `relfilenode` equals its OID until it is rewritten.
    rewritten = {oid for oid, file in new.files.items() if old.files.get(oid, oid) != file}
    # A column may have been altered after the TRUNCATE, so that explains no change of a column.
    column_changes = list(
        _column_changes(old, table, hidden, are_alike, is_rewritten=bool(rewritten))
    )
    yield from column_changes
    if _may_have_had_duplicates(old, table) and not column_changes:
        key = "the index of its key" if table.index_keys else "its primary key"
        yield SilentChange(f"{key} was dropped and added again")
    if known.truncated_lsn:
        # That explains the files of its own transaction, but not a new TOAST table.
        truncated = {part.oid for part in table.parts if part.changed_xid in truncating_xids}
        rewritten = {
            oid for oid in rewritten if oid not in truncated or _has_new_toast_table(oid, old, new)
        }
    if old.toast_oid:
        may_have_been_unlogged = _has_new_toast_table(table.root.oid, old, new)
    else:
        # The table had no TOAST table, so only its file shows SET UNLOGGED, like any other rewrite.
        may_have_been_unlogged = table.root.oid in rewritten
    # PostgreSQL refuses SET UNLOGGED only for a table that a publication names itself.
    if may_have_been_unlogged and not table.is_listed and not column_changes:
        yield SilentChange("it was rewritten or unlogged for a time", removes_keys=True)

    for oid, label in old.labels.items():
        if new.labels.get(oid, label) != label:
            yield renamed_label(label, table)
    if any(new.attributes.get(oid, numbers) != numbers for oid, numbers in old.attributes.items()):
        yield SilentChange("a composite type has other attributes", _has_alterable_key(table))
    is_attached_again = any(new.links.get(oid, xid) != xid for oid, xid in old.links.items())
    if is_attached_again or old.files.keys() - new.files.keys():
        yield LOST_PARTITION
    for part in table.partitions:
        if part.oid in rewritten:
            # The catalog does not tell TRUNCATE from VACUUM FULL.
            text = f"the partition {part.quoted} was truncated or rewritten"
            yield SilentChange(text, removes_keys=True)
        elif part.oid not in old.files and part.was_attached and not is_empty(part.oid):
            yield SilentChange(f"the partition {part.quoted} was attached and has rows")


def renamed_label(label: str, table: Table) -> SilentChange:
    return SilentChange(f"the enum value {label} was renamed", _has_alterable_key(table))


def _may_have_had_duplicates(old: Shape, table: Table) -> bool:
    """With REPLICA IDENTITY FULL, the stream does not show that a table had no key for a time.

    If two rows had the same key meanwhile, the delete of one has removed both from the topic.
    """
    return any(
        before.constraint_oid != now.constraint_oid and before.index_file != now.index_file
        for part in table.parts
        if part.identity == "f"
        if (before := old.keys.get(part.oid)) and (now := table.shape.keys.get(part.oid))
    )


def _has_new_toast_table(oid: int, old: Shape, new: Shape) -> bool:
    """SET UNLOGGED and SET LOGGED replace it. TRUNCATE, VACUUM FULL and CLUSTER keep its OID."""
    if old.toast_oid_of(oid):
        return new.toast_oid_of(oid) != old.toast_oid_of(oid)
    # No earlier one is known, as in a new partition. Files and tables get their numbers from one
    # counter, so a TOAST table that a TRUNCATE has kept has a lower number than the file.
    return new.toast_oid_of(oid) > new.files[oid]


def _has_alterable_key(table: Table) -> bool:
    key = [table.declarations[name] for name in table.root.key if name in table.declarations]
    return any(column.has_alterable_type for column in key)


def _name_changes(
    known: TableState, table: Table, hidden: Collection[str], *, may_rename: bool
) -> Iterator[SilentChange]:
    columns = table.shape.columns
    key = table.root.key
    for number, before in known.shape.columns.items():
        now = columns.get(number)
        if before.name in hidden:
            continue
        # Only a definition tells readers to leave out what earlier events have.
        # Without a key, a copy finds a row by all its values, so it needs the rows again.
        if now is None and (known.description is None or not key):
            yield SilentChange(f"the column {before.name} was dropped")
        elif now is not None and now.name != before.name and not may_rename:
            yield SilentChange(f"the column {before.name} was renamed to {now.name}")
    numbers = numbers_by_name(known)
    for number, now in columns.items():
        if now.name not in hidden and numbers.get(now.name, number) != number:
            yield SilentChange(f"another column has taken the name {now.name}", now.name in key)


def _column_changes(
    old: Shape, table: Table, hidden: Collection[str], are_alike: AreAlike, *, is_rewritten: bool
) -> Iterator[SilentChange]:
    columns = table.shape.columns
    key = table.root.key
    for number, before in old.columns.items():
        now = columns.get(number)
        if now is None or now == before or before.name in hidden:
            continue
        # With USING, a column can get new values and keep its type. That rewrites the table.
        if is_rewritten or not are_alike(before.type_oid, now.type_oid):
            text = f"the type of the column {now.name} was changed"
            # Widening an id is an ordinary migration, and a `t` stops some consumers. If USING has
            # also changed the keys, sinks are still right: they keep only the new snapshot.
            is_widened = (before.type_oid, now.type_oid) in WIDENINGS
            yield SilentChange(text, is_rewritten and now.name in key and not is_widened)
    for number, added in columns.items():
        is_new = number not in old.columns and added.name not in hidden
        was_generated = number <= old.last_number  # The stream has it since DROP EXPRESSION.
        if is_new and (is_rewritten or was_generated or added.name in table.filled):
            yield SilentChange(f"the column {added.name} was added with a value")
