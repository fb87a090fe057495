"""PURE: follows the messages of one replication stream, and moves the position with its events.

The stream begins at the commit of the last transaction that has arrived, unless the slot is past
it. That transaction must then come again, which proves that the database still has the same WAL.
The changes of a transaction are counted, because their own LSNs repeat and go backwards.
"""

from __future__ import annotations

from typing import Final, Protocol

from . import pgoutput
from .events import Moment, TableEvents
from .losses import Loss
from .pgoutput import Lsn, Relation, lsn_text
from .state import Position

ALL: Final = float("inf")


class Tables(Protocol):
    """The part of FollowedTables that the decoder uses."""

    def events_of(self, relation: Relation, xid: int) -> TableEvents | None:
        """Return None if the table is not followed. `xid` is the transaction that changes it."""

    def note_truncation(self, oid: int, *, lsn: Lsn, xid: int) -> None: ...

    def note_partition(self, oid: int, *, partition_oid: int, xid: int) -> None:
        """Note that a transaction has changed rows in a partition of a table."""


def start_lsn_of(position: Position) -> Lsn:
    """Return the LSN to ask the server for. It begins at the slot's own LSN if that is later."""
    return position.first_lsn if position.last is None else position.last.commit_lsn


class Decoder:
    """After each message, `position` matches the events that were added to the batch."""

    def __init__(self, position: Position, tables: Tables, *, slot_lsn: Lsn) -> None:
        # The stream has shown all commits before this LSN.
        self.seen_lsn = max(start_lsn_of(position), slot_lsn)
        self.is_answer_wanted = False
        self._stored = position
        self._tables = tables
        self._last = position.last
        self._change_count = position.change_count
        self._expects_last = self._last is not None and slot_lsn <= self._last.commit_lsn
        self._moment: Moment | None = None  # None between transactions.
        self._skipped_left: float = 0  # How many of the next changes were delivered already.
        self._relations: dict[int, Relation] = {}
        self._events: dict[int, TableEvents | None] = {}
        self._xids: list[int] = []
        self._announced_oid = 0  # The last relation since the last change.

    @property
    def position(self) -> Position:
        lsn = max(self._stored.lsn, self.seen_lsn)
        return Position(lsn, self._stored.first_lsn, self._last, self._change_count)

    @property
    def is_between_transactions(self) -> bool:
        return self._change_count is None

    def forget_tables(self) -> None:
        """Call this when the state of a table has changed."""
        self._events.clear()

    def take_xids(self) -> list[int]:
        """Return the transactions that have begun since the last call."""
        xids = self._xids
        self._xids = []
        return xids

    def has_reached(self, lsn: Lsn) -> bool:
        return self.seen_lsn >= lsn and self._moment is None and not self._expects_last

    def handle(self, data: bytes, *, end_lsn: Lsn) -> bool:
        """Process a message, and return True. Raises Loss, ClientError.

        If it begins a transaction that commits at `end_lsn` or later, return False instead. The
        caller must then pass the same message again later.
        """
        if data[0] == pgoutput.KEEPALIVE:
            self._keep_alive(data)
            return True
        kind = data[pgoutput.KIND_POSITION]
        if kind in pgoutput.CHANGES:
            self._change(kind, data)
        elif kind == pgoutput.BEGIN:
            return self._begin(pgoutput.parse_begin(data), end_lsn)
        elif kind == pgoutput.COMMIT:
            self.seen_lsn = pgoutput.parse_commit(data)
            self._moment = None
            self._change_count = None
        elif kind == pgoutput.RELATION:
            relation = pgoutput.parse_relation(data)
            self._relations[relation.oid] = relation
            self._events.pop(relation.oid, None)
            self._announced_oid = relation.oid
        return True

    def _keep_alive(self, data: bytes) -> None:
        lsn, is_answer_wanted = pgoutput.parse_keepalive(data)
        self.is_answer_wanted |= is_answer_wanted
        if self._moment is not None:
            return
        if self._expects_last and self._last is not None and lsn > self._last.commit_lsn:
            raise self._other_history()
        # This lets the slot move on while only other tables change.
        self.seen_lsn = max(self.seen_lsn, lsn)

    def _begin(self, transaction: pgoutput.Transaction, end_lsn: Lsn) -> bool:
        if self._expects_last:
            if transaction != self._last:
                raise self._other_history()
            self._expects_last = False
            self._skipped_left = ALL if self._change_count is None else self._change_count
        elif transaction.commit_lsn < self._stored.lsn:
            raise self._other_history()
        elif transaction.commit_lsn >= end_lsn:
            self.seen_lsn = max(self.seen_lsn, end_lsn)
            return False
        else:
            self._last = transaction
            self._change_count = 0
            self._skipped_left = 0
        self._xids.append(transaction.xid)
        self._moment = Moment(transaction.commit_us, transaction.xid, transaction.commit_lsn)
        return True

    def _change(self, kind: int, data: bytes) -> None:
        announced_oid = self._announced_oid
        self._announced_oid = 0
        if self._skipped_left:
            self._skipped_left -= 1
            return
        assert self._moment is not None
        assert self._change_count is not None
        self._change_count += 1
        if kind == pgoutput.TRUNCATE:
            self._truncate(data, self._moment)
            return
        lsn, oid = pgoutput.parse_head(data)
        # The first change in a partition follows the relations of its table and of the partition.
        if announced_oid and announced_oid != oid:
            assert self._last is not None
            self._tables.note_partition(oid, partition_oid=announced_oid, xid=self._last.xid)
        events = self._events.get(oid) or self._events_of(oid)
        if events is not None:
            events.add_change(data, self._moment, lsn)

    def _truncate(self, data: bytes, moment: Moment) -> None:
        lsn, oids = pgoutput.parse_truncate(data)
        for oid in oids:
            if (events := self._events_of(oid)) is not None:
                events.add_truncation(events.source(moment, lsn))
                assert self._last is not None
                self._tables.note_truncation(oid, lsn=moment.commit_lsn, xid=self._last.xid)

    def _events_of(self, oid: int) -> TableEvents | None:
        if oid not in self._events:
            assert self._last is not None
            self._events[oid] = self._tables.events_of(self._relations[oid], self._last.xid)
        return self._events[oid]

    def _other_history(self) -> Loss:
        return Loss(
            f"the database has other transactions before {lsn_text(self._stored.lsn)} than those "
            "that were captured, so it was probably restored from a copy"
        )
