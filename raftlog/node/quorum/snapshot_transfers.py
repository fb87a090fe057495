"""Sends snapshots to followers, and receives them from the leader.

A follower gets the latest snapshot if it needs entries from before the leader's log start. The
leader sends one chunk at a time, and waits for its acknowledgement. The follower writes the chunks
to a temporary file, checks the file, syncs and renames it, and only then replaces its log.
"""

from __future__ import annotations

import logging
from typing import Final

from msgspec import Struct

from raftlog.base.errors import SnapshotNotFound
from raftlog.base.ids import NodeId
from raftlog.node.quorum.disk.snapshots import SnapshotStore, SnapshotWriter
from raftlog.node.quorum.engine.append_handler import heartbeat
from raftlog.node.quorum.engine.raft import RaftEngine
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.message_types import Message, SnapshotChunk, SnapshotChunkResponse
from raftlog.node.quorum.states import Snapshot, SnapshotId

# A chunk without a response is sent again after this many heartbeats.
CHUNK_RETRY_HEARTBEATS: Final = 10
# The position in a progress message when the follower needs no more chunks.
COMPLETE: Final = -1

_log = logging.getLogger(__name__)


class _Transfer(Struct):
    """A snapshot that is being sent to a node."""

    snapshot: Snapshot
    position: int = 0
    sent_s: float = float("-inf")


class SnapshotTransfers:
    """The snapshot transfers in progress. Their messages wait in `outgoing` for the voter."""

    def __init__(
        self, raft: RaftState, engine: RaftEngine, store: SnapshotStore, *, chunk_bytes: int
    ) -> None:
        self._raft = raft
        self._engine = engine
        self._store = store
        self._chunk_bytes = chunk_bytes
        self._sent: dict[NodeId, _Transfer] = {}
        self._received: SnapshotWriter | None = None
        self._received_term = 0  # The term of the leader that sends `_received`.
        # The last snapshot that arrived damaged. It is remembered so that it is logged only once.
        self._refused: Snapshot | None = None
        self.outgoing: list[tuple[NodeId, Message]] = []
        engine.replicator.on_snapshot_wanted = self._wanted

    @property
    def in_use(self) -> list[SnapshotId]:
        """The snapshots that other nodes are receiving."""
        return [transfer.snapshot.id for transfer in self._sent.values()]

    def forget(self, peer: NodeId) -> None:
        """Forget the transfer to a node, because its connection was opened or closed."""
        self._sent.pop(peer, None)

    def end_outdated(self) -> None:
        """End the transfers of earlier leaders.

        The next leader sends its own snapshot, and these would keep the log from being deleted.
        """
        if not self._raft.is_leader:
            self._sent.clear()
        if self._received_term != self._raft.term:
            self._drop_received()

    # --- the leader -------------------------------------------------------------------------------

    def _wanted(self, peer: NodeId) -> None:
        """Start a transfer to a follower, or send its chunk again if there was no response."""
        transfer = self._sent.get(peer)
        latest = self._store.latest
        if transfer is None:
            assert latest is not None, "the log begins after offset 0 without a snapshot"
            transfer = self._sent[peer] = _Transfer(latest)
        waited_s = self._raft.now_s() - transfer.sent_s
        if waited_s >= CHUNK_RETRY_HEARTBEATS * self._raft.timing.heartbeat_s:
            self._send_chunk(peer, transfer)

    def _send_chunk(self, peer: NodeId, transfer: _Transfer) -> None:
        snapshot = transfer.snapshot
        size_bytes_max = min(self._chunk_bytes, self._engine.replicator.part_bytes(peer))
        try:
            data, total_bytes = self._store.read(
                snapshot.id, position=transfer.position, size_bytes_max=size_bytes_max
            )
        except SnapshotNotFound:
            # It was deleted, or is damaged. The next heartbeat starts with the latest snapshot.
            del self._sent[peer]
            return
        transfer.sent_s = self._raft.now_s()
        chunk: SnapshotChunk = {
            "type": "snapshot_chunk",
            "term": self._raft.term,
            "end_offset": snapshot.id.end_offset,
            "epoch": snapshot.id.epoch,
            "index": snapshot.index,
            "position": transfer.position,
            "total_bytes": total_bytes,
            "data": data,
        }
        self.outgoing.append((peer, chunk))
        self._engine.replicator.part_sent(peer, snapshot.index, len(data))

    def on_snapshot_chunk_response(self, peer: NodeId, message: SnapshotChunkResponse) -> None:
        """Handle the acknowledgement of a chunk, and send the next one."""
        transfer = self._sent.get(peer)
        if (
            transfer is None
            or message["term"] != self._raft.term
            or message["end_offset"] != transfer.snapshot.id.end_offset
        ):
            return
        self._engine.replicator.part_received(peer, transfer.snapshot.index)
        if message["position"] == transfer.position:
            return  # The chunk was sent twice, and the next one is on its way already.
        transfer.position = message["position"]
        if transfer.position < 0:
            del self._sent[peer]  # The node has the whole snapshot.
        else:
            self._send_chunk(peer, transfer)

    # --- the receiver -----------------------------------------------------------------------------

    def on_snapshot_chunk(self, peer: NodeId, message: SnapshotChunk) -> None:
        """Write a chunk. Install the snapshot if it is complete."""
        term = message["term"]
        guards = self._raft.guards
        if term < self._raft.term:
            return  # It does not come from the current leader.
        # A chunk also counts as a heartbeat, so that a long transfer causes no election.
        self._engine.receive(peer, heartbeat(term))
        if self._received_term != term:
            self._drop_received()
            self._received_term = term

        snapshot = Snapshot(SnapshotId(message["end_offset"], message["epoch"]), message["index"])
        if snapshot.index <= self._raft.commit_index and guards.snapshot_newer_only:
            self._drop_received()  # This node already has all entries of the snapshot.
            position = COMPLETE
        else:
            position = self._write_chunk(snapshot, message)
        progress: SnapshotChunkResponse = {
            "type": "snapshot_progress",
            "term": term,
            "end_offset": message["end_offset"],
            "position": position,
        }
        self.outgoing.append((peer, progress))

        if position < 0:
            commit_index = (
                snapshot.index if guards.snapshot_commit_clamped else self._raft.journal.last_index
            )
            self._engine.receive(
                peer,
                {
                    "type": "append_entries",
                    "term": term,
                    "commit_index": commit_index,
                    "serialized": snapshot,
                },
            )

    def _write_chunk(self, snapshot: Snapshot, message: SnapshotChunk) -> int:
        """Write a chunk. Return the position of the next one, or COMPLETE after the last one."""
        writer = self._received
        if writer is None or writer.snapshot != snapshot or message["position"] == 0:
            self._drop_received()
            writer = self._received = self._store.begin(snapshot, is_received=True)
        if message["position"] == writer.position:
            writer.write(message["data"])
        if writer.position < message["total_bytes"]:
            return writer.position

        # Leaders of earlier releases send their files unchecked.
        problem = writer.problem()
        if problem is not None:
            if snapshot != self._refused:
                _log.error(
                    "the leader has sent a damaged snapshot %s (%s); asking for it again",
                    snapshot.id,
                    problem,
                )
            self._refused = snapshot
            self._drop_received()
            return 0
        writer.finish(durable=self._raft.guards.snapshot_durable_first)
        self._received = None
        return COMPLETE

    def _drop_received(self) -> None:
        if self._received is not None:
            self._received.abandon()
            self._received = None
