"""Writes snapshots of this node's own state, and then deletes the log before them.

Entries are deleted only after a snapshot that contains them is on disk. So the order is: write the
file, sync it, rename it, delete old snapshots, and delete old segments. A large snapshot is written
over several turns, so that heartbeats are not delayed.

A start replays the log after the latest snapshot. `metadata.log.max.record.bytes.between.snapshots`
allows 20 MiB by default, and replaying that takes seconds. So an early snapshot is written as soon
as that is much less work than the replay. An early snapshot deletes no log: a controller that was
down for a short time can then catch up without a snapshot.

On a full disk, the log has to fit into the margin. So snapshots and segments then come sooner.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from raftlog.base.errors import DiskFull
from raftlog.node.quorum.applying import Applier
from raftlog.node.quorum.disk.snapshots import SnapshotStore, SnapshotWriter, encode_snapshot
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.states import Snapshot, SnapshotId, StateMachine

BATCHES_PER_TURN: Final = 4
# Such a batch takes milliseconds, so it is the last one of its turn.
LARGE_BATCH_BYTES: Final = 16 * 1024
EARLY_BYTES_MIN: Final = 2**20  # About 25,000 changes of partitions.
# The entries since the latest snapshot must also be this many times as large as that snapshot.
EARLY_FACTOR: Final = 2
# On a full disk, this part of the free space lies between two snapshots. The log keeps up to three.
FREE_SPACE_SHARE: Final = 1 / 32
LOOK_BYTES: Final = 8 * 1024  # The free space is measured after entries of this size.

_log = logging.getLogger(__name__)


class OwnSnapshots:
    """Decides when a snapshot is due, and writes it over one or more turns."""

    def __init__(
        self,
        raft: RaftState,
        applier: Applier,
        state_machine: StateMachine,
        store: SnapshotStore,
        *,
        bytes_between: int,
        margin_left: Callable[[], int | None],
        wall_ms: Callable[[], int],
    ) -> None:
        """`margin_left` returns the free space if the log has to shrink, and else None."""
        self._raft = raft
        self._applier = applier
        self._state_machine = state_machine
        self._store = store
        self._usual_bytes_between = self._bytes_between = bytes_between
        self._usual_segment_bytes = raft.journal.segment_bytes
        self._margin_left = margin_left
        self._looked_bytes = 0  # The value of `Applier.size_bytes` at the last measurement.
        self._wall_ms = wall_ms
        self._writing: tuple[SnapshotWriter, Iterator[bytes]] | None = None
        self._is_early = False
        self._lacks_room = False
        self._written_bytes = 0  # The size of the last snapshot that this process has written.
        # True if the snapshot is complete, but another program has locked its file. Later turns
        # try the rename again.
        self._is_locked = False

    @property
    def is_writing(self) -> bool:
        return self._writing is not None and not self._is_locked

    @property
    def needs_new_entry(self) -> bool:
        """True if a new snapshot of this leader would have the name of the damaged one.

        Brokers that are fetching the damaged snapshot would mix the bytes of both files.
        """
        latest = self._store.latest
        is_at_end = latest is not None and latest.index == self._raft.journal.last_index
        return self._store.is_latest_damaged and self._raft.is_leader and is_at_end

    @property
    def _is_due(self) -> bool:
        latest = self._store.latest
        if latest is not None and self._store.is_latest_damaged:
            # A leader waits for a new entry first. See `needs_new_entry`.
            return not self._raft.is_leader or self._applier.index > latest.index
        early_bytes = max(EARLY_BYTES_MIN, EARLY_FACTOR * self._written_bytes)
        return self._applier.size_bytes >= min(self._bytes_between, early_bytes)

    def write_some(self, *, in_use: Collection[SnapshotId]) -> None:
        """Begin a snapshot if one is due, or continue the current one.

        `in_use` lists the snapshots that are being sent to other nodes.
        """
        if not 0 <= self._applier.size_bytes - self._looked_bytes < LOOK_BYTES:
            self._fit_into_margin()
        try:
            self._write_some(in_use)
        except DiskFull as error:
            # The log still has all entries. The next snapshot is due when it has grown again.
            self.abandon()
            if not self._lacks_room:
                _log.warning("a metadata snapshot is postponed: %s", error)
            self._lacks_room = True

    def _fit_into_margin(self) -> None:
        self._looked_bytes = self._applier.size_bytes
        self._bytes_between = self._usual_bytes_between
        segment_bytes = self._usual_segment_bytes
        if (free_bytes := self._margin_left()) is not None:
            # A snapshot after fewer bytes than its own size would cost more than it frees.
            allowed_bytes = max(int(FREE_SPACE_SHARE * free_bytes), self._written_bytes, LOOK_BYTES)
            self._bytes_between = min(self._bytes_between, allowed_bytes)
            segment_bytes = min(segment_bytes, allowed_bytes // 2)
        self._raft.journal.segment_bytes = segment_bytes

    def _write_some(self, in_use: Collection[SnapshotId]) -> None:
        if self._writing is None:
            # Wait until the applier's queue is empty. It may hold a newer snapshot from the leader,
            # and in that case the log already begins at that snapshot.
            if not self._is_due or self._applier.ready:
                return
            records = self._state_machine.take_snapshot()
            if records is None:
                return
            self._is_early = (
                max(self._applier.size_bytes, self._raft.journal.size_bytes) < self._bytes_between
            )
            self._writing = self._begin(records)

        writer, batches = self._writing
        for _ in range(BATCHES_PER_TURN):
            batch = next(batches, None)
            if batch is None:
                is_durable = self._raft.guards.snapshot_durable_first
                self._is_locked = not writer.is_free(durable=is_durable)
                if not self._is_locked:
                    self._writing = None
                    self._finish(writer, in_use)
                return
            writer.write(batch)
            if len(batch) >= LARGE_BATCH_BYTES:
                return

    def abandon(self) -> None:
        if self._writing is not None:
            writer, _ = self._writing
            writer.abandon()
            self._writing = None
            self._is_locked = False

    def _begin(self, records: Iterable[bytes]) -> tuple[SnapshotWriter, Iterator[bytes]]:
        applier = self._applier
        snapshot = Snapshot(SnapshotId(applier.high_watermark, applier.epoch), applier.index)
        batches = encode_snapshot(
            records,
            epoch=applier.epoch,
            index=applier.index,
            last_contained_ms=applier.timestamp_ms,
            now_ms=self._wall_ms(),
            voters=self._raft.journal.voters.at(applier.index),
            end_offset=applier.high_watermark,
        )
        applier.size_bytes = 0
        return self._store.begin(snapshot), batches

    def _finish(self, writer: SnapshotWriter, in_use: Collection[SnapshotId]) -> None:
        # A node that is receiving an older snapshot needs the entries after it. Otherwise it would
        # never catch up.
        needed = [writer.snapshot.id, *in_use]
        previous = self._store.latest
        if previous is not None and self._usual_bytes_between > EARLY_BYTES_MIN:
            # `cluster history` replays the log from a snapshot. It must not lose all at once.
            needed.append(previous.id)
        cut = 0 if self._is_early else min(needed).end_offset
        is_durable = self._raft.guards.snapshot_durable_first
        if not is_durable:
            # This order is unsafe. Only tests use it, to show that the guard is needed.
            self._raft.journal.cut_before(cut)
        writer.finish(durable=is_durable)
        self._written_bytes = writer.position
        self._lacks_room = False
        self._store.adopt(writer.snapshot, in_use=in_use)
        if is_durable:
            self._raft.journal.cut_before(cut)
        _log.info("wrote the metadata snapshot %s (%d bytes)", writer.snapshot.id, writer.position)
