"""PURE: finds the changes of a table's definition that alter its rows without events."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from .catalog import Table
from .state import Shape


def silent_changes(
    old: Shape,
    table: Table,
    *,
    hidden: Collection[str],
    was_truncated: bool,
    is_empty: Callable[[int], bool],
) -> Iterator[str]:
    """Yield what has happened since a table had the shape `old`.

    `was_truncated` means that a TRUNCATE with an event explains new files. `is_empty` gets the OID
    of a partition.
    """
    new = table.shape
    # A new partition's `relfilenode` equals its OID until it is rewritten.
    rewritten = {oid for oid, file in new.files.items() if old.files.get(oid, oid) != file}
    if was_truncated:
        rewritten = set()
    yield from _column_changes(old, table, hidden, is_rewritten=bool(rewritten))

    for oid, label in old.labels.items():
        if new.labels.get(oid, label) != label:
            yield f"the enum value {label} was renamed"
    is_attached_again = any(new.links.get(oid, xid) != xid for oid, xid in old.links.items())
    if is_attached_again or old.files.keys() - new.files.keys():
        yield "a partition was detached or dropped"
    for part in table.partitions:
        if part.oid in rewritten:
            # The catalog does not tell TRUNCATE from VACUUM FULL.
            yield f"the partition {part.quoted} was truncated or rewritten"
        elif part.oid not in old.files and part.was_attached and not is_empty(part.oid):
            yield f"the partition {part.quoted} was attached and has rows"


def _column_changes(
    old: Shape, table: Table, hidden: Collection[str], *, is_rewritten: bool
) -> Iterator[str]:
    columns = table.shape.columns
    for number, before in old.columns.items():
        now = columns.get(number)
        if before.name in hidden:
            continue
        if now is None:
            yield f"the column {before.name} was dropped"
        elif now.name != before.name:
            yield f"the column {before.name} was renamed to {now.name}"
        # With USING, a column can get new values and keep its type.
        elif now.type_oid != before.type_oid or (is_rewritten and now.xmin != before.xmin):
            yield f"the type of the column {now.name} was changed"
    for number, added in columns.items():
        is_new = number not in old.columns and added.name not in hidden
        if is_new and (is_rewritten or added.name in table.filled):
            yield f"the column {added.name} was added with a value"
