"""One change of a table, and the net effect of many.

A row is identified by its partition and its key, as in compaction. Records are ordered only within
a partition. With this rule, the table does not depend on the order in which partitions are read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec

PLAIN: Final = None  # The operation of a value without an envelope.
DELETE: Final = "d"
TRUNCATE: Final = "t"
TOMBSTONE: Final = "tombstone"

type RowId = tuple[int, str]


@dataclass(frozen=True, eq=False)
class Form:
    """The kinds of a record's fields. The `guessed` ones are known only from their values."""

    kinds: Mapping[str, str] = field(default_factory=dict)
    guessed: frozenset[str] = frozenset()
    named: frozenset[str] = frozenset()  # These have their kinds from the header of types.


NO_FORM: Final = Form()


class Change(msgspec.Struct, gc=False):
    """What one record does to a table."""

    partition: int
    offset: int
    timestamp_ms: int
    key: str | None
    op: str | None = PLAIN
    row: dict[str, Any] = {}
    form: Form = NO_FORM
    unavailable: tuple[str, ...] = ()  # The fields that had the placeholder. They are null.
    event_us: int | None = None  # When the connector has made the envelope.
    error: str | None = None  # Why the record is bad.
    # The fields whose columns can't hold their values. They are null, and the row is still written.
    misfits: tuple[str, ...] = ()
    is_keyless: bool = False  # True if `key` was made for the row. See keyless.py.
    old_digest: str | None = None  # The digest of the keyless row that it updates or deletes.
    old_key: str | None = None  # The key of that row, once it is found.
    json: bytes | None = None  # The object of a plain record without a schema.
    is_respelled: bool = False  # True if only `json` can give back the values of its row.

    @property
    def raw_value(self) -> bytes | None:
        return self.json if self.is_respelled else None

    @property
    def lacking(self) -> tuple[str, ...]:
        """The fields that are null in the table, but not in the source."""
        return self.unavailable + self.misfits

    @property
    def is_unusable(self) -> bool:
        """True for a bad record of which no row can be made."""
        return self.error is not None and not self.misfits

    @property
    def record_id(self) -> tuple[int, int]:
        return self.partition, self.offset

    @property
    def truncates_all(self) -> bool:
        """True for Debezium's own truncation, which is in only one of the partitions."""
        return self.op == TRUNCATE and self.key is None


class Refusal(NamedTuple):
    """Why a table has refused a row. If it takes the row without some fields, they are named."""

    reason: str
    misfits: tuple[str, ...] = ()

    def mark(self, change: Change) -> None:
        change.error = self.reason
        change.misfits = self.misfits
        change.row = change.row | dict.fromkeys(self.misfits)


class Horizon(NamedTuple):
    """Debezium's last truncation in a topic with several partitions.

    It is written to one partition, but empties the whole table. In that partition, it removes the
    changes with lower offsets. In the others, it removes those with earlier times, even if they
    are read later.
    """

    time_us: int = 0
    partition: int = -1


NO_HORIZON: Final = Horizon()


class NetChanges:
    """The net effect of changes. A table applies its parts in this order:

    1. Remove the rows of the `truncated` partitions, and those that `truncated_before` removes.
    2. Remove the `deleted` rows.
    3. Write the `rows`. An unavailable field takes the value of the row that it replaces.

    A record that is bad only because of its misfits writes its row without them. Any other bad
    record leaves its key's row as it is, unless it is a delete.
    """

    def __init__(self, changes: Iterable[Change] = (), *, horizon: Horizon = NO_HORIZON) -> None:
        self._horizon = horizon
        self.truncated: set[int] = set()
        self.truncated_before = NO_HORIZON
        self.deleted: set[RowId] = set()
        self.rows: dict[RowId, Change] = {}
        self.add(changes)

    def add(self, changes: Iterable[Change]) -> None:
        rows = self.rows
        horizon_us, horizon_partition = self._horizon
        for change in changes:
            if change.op == TRUNCATE and change.error is None:
                self._truncate(change)
                continue
            if change.key is None:
                continue
            if change.old_key is not None:
                rows.pop((change.partition, change.old_key), None)
                self.deleted.add((change.partition, change.old_key))
            row_id = (change.partition, change.key)
            is_outdated = (
                horizon_us
                and change.partition != horizon_partition
                and (change.event_us or horizon_us) < horizon_us
            )
            if change.op in (DELETE, TOMBSTONE) or is_outdated:
                rows.pop(row_id, None)
                self.deleted.add(row_id)
            elif change.error is not None and change.is_unusable:  # The first avoids most calls.
                continue
            elif change.unavailable and row_id in rows:
                rows[row_id] = _completed_by(change, rows[row_id])
            else:
                rows[row_id] = change

    def _truncate(self, change: Change) -> None:
        self.truncated.add(change.partition)
        for row_id in [each for each in self.rows if each[0] == change.partition]:
            del self.rows[row_id]
        if change.truncates_all:
            self.truncated_before = self._horizon


def completed(change: Change, earlier: Mapping[str, Any]) -> Change:
    """Fill the unavailable fields from the earlier row. A placeholder never stands for null."""
    known = [name for name in change.unavailable if earlier.get(name) is not None]
    return msgspec.structs.replace(
        change,
        row=change.row | {name: earlier[name] for name in known},
        unavailable=tuple(name for name in change.unavailable if name not in known),
    )


def _completed_by(change: Change, earlier: Change) -> Change:
    """Like `completed`. A misfit stays one, so that no older value of the table takes its place."""
    change = completed(change, earlier.row)
    if not earlier.misfits:
        return change
    inherited = tuple(name for name in change.unavailable if name in earlier.misfits)
    return msgspec.structs.replace(
        change,
        unavailable=tuple(name for name in change.unavailable if name not in inherited),
        misfits=change.misfits + inherited,
    )


def guessed_fields(changes: Iterable[Change]) -> set[str]:
    """Return the fields whose strings may hold numbers, since no schema or user says otherwise.

    A header of types proves nothing, because a query names `string` for all strings it passes on.
    """
    return {name for form in {each.form for each in changes} for name in form.guessed | form.named}


def unavailable_warning(place: str) -> str:
    return (
        f"{place}: some rows lack a large value that an update has left out, and that no earlier "
        "row had; it is null, and _unavailable names its column. A snapshot fills it, and "
        "REPLICA IDENTITY FULL in the source prevents this"
    )


def split_key_warning(place: str, key: str) -> str:
    return (
        f"{place}: the key {key[:100]!r} is in more than one partition, and has a row for each; "
        "the producers use different partitioners, or partitions were added"
    )
