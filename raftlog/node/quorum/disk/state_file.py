"""Reads Kafka's file `quorum-state`, which has a voter's term and vote. The journal writes it."""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from raftlog.base.ids import NO_NODE, NodeId, Offset
from raftlog.node.storage.side_files.json_checksums import has_checksum, verified

STATE_FILE: Final = "quorum-state"


class StoredState(NamedTuple):
    """The content of the file, as any release or Apache Kafka has written it."""

    term: int
    voted_for: NodeId | None
    leader_id: NodeId
    synced_offset: Offset  # The log was on disk up to here when the file was written.
    voters_end_offset: Offset
    voter_ids: frozenset[NodeId]
    has_checksum: bool  # False if Kafka or an earlier release has run last. They keep no sync mark.

    @staticmethod
    def parse(content: bytes) -> StoredState:
        """Parse the file. Raises ValueError, whose message never quotes the file."""
        content = verified(content)
        try:
            state = json.loads(content)
            leader_id = int(state["leaderId"])
            voted_for = int(state["votedId"])
            if voted_for == NO_NODE:
                # Kafka stores the leader of the term. This node must not vote for another one in
                # it.
                voted_for = leader_id
            voters = state.get("currentVoters") or ()
            return StoredState(
                term=max(int(state["leaderEpoch"]), 0),
                voted_for=None if voted_for == NO_NODE else voted_for,
                leader_id=leader_id,
                synced_offset=int(state.get("appliedOffset", 0)),
                voters_end_offset=int(state.get("votersOffset", 0)),
                voter_ids=frozenset(int(voter["voterId"]) for voter in voters),
                has_checksum=has_checksum(content),
            )
        except ValueError, KeyError, TypeError, OverflowError:
            raise ValueError("a field is missing or is no number") from None
