"""Finds the bad records that a later change has replaced, so that a repair leaves them out.

A table has no trace of a delete, so only the topic can tell.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TypeAlias

from ..changes.change import TRUNCATE, Change, RowId

RecordId: TypeAlias = tuple[int, int]  # The partition and the offset.


def are_newest(bad: Collection[RecordId], changes: Iterable[Change]) -> dict[RecordId, bool]:
    """Tell for each bad record among these changes whether it is the last one for its row.

    The result lacks the records that have no key, and those that the topic no longer has.
    """
    found = {}
    newest: dict[RowId, RecordId] = {}
    for change in changes:
        if change.op == TRUNCATE:
            for row_id in [each for each in newest if each[0] == change.partition]:
                found[newest.pop(row_id)] = False
        elif change.key is not None:
            row_id = (change.partition, change.key)
            if row_id in newest:
                found[newest.pop(row_id)] = False
            if change.record_id in bad:
                newest[row_id] = change.record_id
                found[change.record_id] = True
    return found
