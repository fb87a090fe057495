"""Finds the bad records that a later change has replaced, so that a repair leaves them out.

A table has no trace of a delete, so only the topic can tell.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from raftlog.pipelines.tables.changes.change import TRUNCATE, Change, RowId

type RecordId = tuple[int, int]  # The partition and the offset.


def are_newest(bad: Collection[RecordId], changes: Iterable[Change]) -> dict[RecordId, bool]:
    """Tell for each bad record among these changes whether it is the last one for its row.

    The result lacks the records that have no key, and those that the topic no longer has. It also
    lacks those whose later changes all have placeholders, which may stand for their values.
    """
    found: dict[RecordId, bool] = {}
    unreplaced: dict[RowId, list[RecordId]] = {}
    for change in changes:
        if change.op == TRUNCATE:
            for row_id in [each for each in unreplaced if each[0] == change.partition]:
                found |= dict.fromkeys(unreplaced.pop(row_id), False)
        elif change.key is not None:
            if change.old_key is not None:
                removed = unreplaced.pop((change.partition, change.old_key), ())
                found |= dict.fromkeys(removed, False)
            row_id = (change.partition, change.key)
            if change.unavailable:
                for earlier in unreplaced.get(row_id, ()):
                    found.pop(earlier, None)
            else:
                found |= dict.fromkeys(unreplaced.pop(row_id, ()), False)
            if change.record_id in bad:
                unreplaced.setdefault(row_id, []).append(change.record_id)
                found[change.record_id] = True
    return found
