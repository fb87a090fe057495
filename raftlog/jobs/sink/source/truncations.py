"""Detects that a log was truncated below the offset that a table has reached.

A restore or an unclean election can remove records, and new records then reuse their offsets. Two
records with the same offset and leader epoch are the same record. So a table stores the epoch of
the record before each of its offsets. The sink asks the leader where that epoch ends (KIP-320). It
does so at each start, and whenever the next records have another epoch.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.client.errors import ClientError
from raftlog.tables.client import TableClient
from raftlog.tables.columns import OFFSET, PARTITION
from raftlog.tables.scan import Scanner

from ..stores.store import TOPIC_ID, State, Store

# The prefix for the topic id of a bad record whose offset is reused.
REPLACED: Final = "replaced:"
# A former leader may still answer for this long.
UNKNOWN_S_MAX: Final = 15.0


class Position(NamedTuple):
    """The next offset of a partition, and the leader epoch of the record before it."""

    offset: int
    epoch: int


class Truncation(NamedTuple):
    """A log whose records differ from the table's from `end_offset` on."""

    partition: int
    end_offset: int
    problem: str


class UnknownEpoch(ClientError):
    """The leader's epoch is older than the table's.

    That is normal for a moment after an election.
    """


def positions_of(state: State | None) -> dict[int, Position]:
    """Return the positions in a state.

    Tables of earlier releases have none until their next commit.
    """
    if state is None:
        return {}
    return {
        partition: Position(state.offsets[partition], epoch)
        for partition, epoch in state.epochs.items()
    }


class Truncations:
    """Tracks the positions of one sink, and checks them. The methods raise ClientError."""

    def __init__(self, client: TableClient, topic: str, warn: Callable[[str], None]) -> None:
        self._client = client
        self._topic = topic
        self._warn = warn
        self._positions: dict[int, Position] = {}
        self._unknown_since_s: float | None = None

    def begin(self, state: State | None) -> None:
        self._positions = positions_of(state)

    def follow(self, scanner: Scanner, offsets: Mapping[int, int]) -> None:
        """Note the epochs of the records that the scanner has read before these offsets."""
        for partition, offset in offsets.items():
            if (epoch := scanner.epoch_before(partition, offset)) is not None:
                self._positions[partition] = Position(offset, epoch)

    def forget_moved(self, offsets: Mapping[int, int]) -> None:
        """Forget the positions that are not at these offsets any more."""
        self._positions = self.positions(self.epochs_at(offsets))

    def epochs_at(self, offsets: Mapping[int, int]) -> dict[int, int]:
        """Return the epochs that are known for these offsets."""
        return {
            partition: position.epoch
            for partition, position in self._positions.items()
            if offsets.get(partition) == position.offset
        }

    def positions(self, partitions: Collection[int]) -> dict[int, Position]:
        return {each: self._positions[each] for each in partitions if each in self._positions}

    def before_new_epochs(self, scanner: Scanner, read: Mapping[int, range]) -> dict[int, Position]:
        """Return the positions after which the scanner has read records of another epoch."""
        return {
            partition: position
            for partition, position in self.positions(read).items()
            if scanner.epoch_before(partition, read[partition].stop) != position.epoch
        }

    def find(self, positions: Mapping[int, Position], *, accepts_loss: bool) -> list[Truncation]:
        """Ask the leaders which logs were truncated before these positions. Raises UnknownEpoch."""
        epochs = {partition: position.epoch for partition, position in positions.items()}
        found = []
        is_unknown = False
        for partition, end in self._client.epoch_ends(self._topic, epochs).items():
            name = f"{self._topic}-{partition}"
            position = positions[partition]
            if end.offset < 0:
                is_unknown = True
                self._refuse_unknown_epoch(name, partition, position, accepts_loss=accepts_loss)
            elif end.offset < position.offset:
                earlier = "" if end.epoch == position.epoch else ", and perhaps earlier ones"
                problem = (
                    f"{name}: the table has the offsets {end.offset} to {position.offset - 1}, "
                    f"but a restore or an unclean election has removed these records{earlier}. "
                    "New records get the same offsets"
                )
                found.append(Truncation(partition, end.offset, problem))
            elif end.epoch < position.epoch:
                self._warn(
                    f"{name}: the leader does not know the leader epoch of the "
                    "table's last record. "
                    "An unclean election may have replaced records, or compaction has removed it"
                )
        if positions and not is_unknown:
            self._unknown_since_s = None
        return found

    def _refuse_unknown_epoch(
        self, name: str, partition: int, position: Position, *, accepts_loss: bool
    ) -> None:
        """Raise UnknownEpoch. If the loss is accepted, forget the position after UNKNOWN_S_MAX."""
        problem = (
            f"{name}: the table has records of the leader epoch {position.epoch}, which is later "
            "than the leader's. This may be an older copy of the cluster that filled the table"
        )
        if self._unknown_since_s is None:
            self._unknown_since_s = time.monotonic()
        if not accepts_loss or time.monotonic() - self._unknown_since_s < UNKNOWN_S_MAX:
            raise UnknownEpoch(f"{problem}. Choose a new table, or continue with --accept-loss")
        self._warn(f"{problem}; continuing at offset {position.offset}")
        self._positions.pop(partition, None)


def retire_bad_records(errors: Store, topic_id: str, truncations: Collection[Truncation]) -> None:
    """Give another topic id to the bad records whose offsets are reused. Raises Overtaken.

    Otherwise the sink would skip the new records with those offsets as already copied.
    """
    if errors.state is None:
        return
    known = errors.state.offsets
    ends = {each.partition: each.end_offset for each in truncations}
    ends = {partition: end for partition, end in ends.items() if end < known.get(partition, 0)}
    if not ends:
        return

    def retired(rows: pa.Table) -> pa.Table:
        partitions = rows[errors.column_name(PARTITION)].to_numpy()
        is_cut = np.zeros(len(rows), bool)
        for partition, end_offset in ends.items():
            is_cut |= (partitions == partition) & (rows[OFFSET].to_numpy() >= end_offset)
        is_retired = is_cut & pc.equal(rows[TOPIC_ID], topic_id).to_numpy()
        ids = pc.if_else(is_retired, REPLACED + topic_id, rows[TOPIC_ID])
        field = rows.schema.field(TOPIC_ID)
        return rows.set_column(rows.schema.get_field_index(TOPIC_ID), field, ids.cast(field.type))

    epochs = {each: epoch for each, epoch in errors.state.epochs.items() if each not in ends}
    state = errors.state._replace(topic_id=topic_id, offsets={**known, **ends}, epochs=epochs)
    errors.rewrite(state, retired)
