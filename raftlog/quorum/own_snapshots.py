"""Writes snapshots of this node's own state, and then deletes the log before them.

A large snapshot is written in steps, so that heartbeats are not delayed.

A start replays the log after the latest snapshot, and the 20 MiB that the setting allows would take
seconds. So a snapshot is also written early, as soon as that is much less work than the replay. The
log stays until it has the size of the setting: a controller that was away for a short time then
needs no snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from raftlog.quorum.applying import Applier
from raftlog.quorum.disk.snapshots import Snapshot, SnapshotStore, SnapshotWriter, encode_snapshot
from raftlog.quorum.engine.raft_state import RaftState
from raftlog.quorum.states import SnapshotId, StateMachine

BATCHES_PER_TURN: Final = 4
# Such a batch takes milliseconds, so it is the last one of its turn.
LARGE_BATCH_BYTES: Final = 16 * 1024
EARLY_BYTES_MIN: Final = 2**20  # About 25,000 changes of partitions.
# The entries since the latest snapshot must also be this many times as large as that snapshot.
EARLY_FACTOR: Final = 2

_log = logging.getLogger(__name__)


class OwnSnapshots:
    """The snapshot that is being written, if there is one."""

    def __init__(
        self,
        raft: RaftState,
        applier: Applier,
        state_machine: StateMachine,
        store: SnapshotStore,
        *,
        bytes_between: int,
        wall_ms: Callable[[], int],
    ) -> None:
        self._raft = raft
        self._applier = applier
        self._state_machine = state_machine
        self._store = store
        self._bytes_between = bytes_between
        self._wall_ms = wall_ms
        self._writing: tuple[SnapshotWriter, Iterator[bytes]] | None = None
        self._is_early = False
        self._written_bytes = 0  # The size of the last snapshot that this process has written.
        # The snapshot is written, but can't get its name yet. Later turns try again.
        self._is_held = False

    @property
    def is_writing(self) -> bool:
        return self._writing is not None and not self._is_held

    @property
    def needs_new_entry(self) -> bool:
        """True if a new snapshot of this leader would have the name of the damaged one.

        Brokers that are fetching that one would mix the bytes of both.
        """
        latest = self._store.latest
        is_at_end = latest is not None and latest.index == self._raft.journal.last_index
        return self._store.is_latest_damaged and self._raft.is_leader and is_at_end

    @property
    def _is_due(self) -> bool:
        latest = self._store.latest
        if latest is not None and self._store.is_latest_damaged:
            return not self._raft.is_leader or self._applier.index > latest.index
        early_bytes = max(EARLY_BYTES_MIN, EARLY_FACTOR * self._written_bytes)
        return self._applier.size_bytes >= min(self._bytes_between, early_bytes)

    def write_some(self, *, in_use: Collection[SnapshotId]) -> None:
        """Begin a snapshot if one is due, or go on with it.

        Those `in_use` are being sent to other nodes.
        """
        if self._writing is None:
            if not self._is_due or self._applier.ready:
                # What is ready may be a newer snapshot, received from the leader, and the log
                # begins there already.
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
                self._is_held = not writer.is_free(durable=self._raft.guards.snapshot_durable_first)
                if not self._is_held:
                    self._writing = None
                    self._finish(writer, in_use)
                return
            writer.write(batch)
            if len(batch) >= LARGE_BATCH_BYTES:
                return

    def abandon(self) -> None:
        if self._writing is not None:
            self._writing[0].abandon()
            self._writing = None
            self._is_held = False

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
        cut = 0 if self._is_early else min((writer.snapshot.id, *in_use)).end_offset
        is_durable = self._raft.guards.snapshot_durable_first
        if not is_durable:
            self._raft.journal.cut_before(cut)
        writer.finish(durable=is_durable)
        self._written_bytes = writer.position
        self._store.adopt(writer.snapshot, in_use=in_use)
        if is_durable:
            self._raft.journal.cut_before(cut)
        _log.info("wrote the metadata snapshot %s (%d bytes)", writer.snapshot.id, writer.position)
