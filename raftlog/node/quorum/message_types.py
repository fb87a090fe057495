"""The messages between voters, named as in the Raft paper. messages.py has their wire format.

They are dictionaries, because pysyncobj sends and reads the first five. That library has chosen
their keys, and the values of `type`.
"""

from __future__ import annotations

from typing import Literal, TypedDict, final

from raftlog.node.quorum.states import Snapshot

type Entry = tuple[bytes, int, int]  # The command, its index and its term.

# --- Raft -----------------------------------------------------------------------------------------


class RequestVote(TypedDict):
    type: Literal["request_vote"]
    term: int
    last_log_index: int
    last_log_term: int


class RequestVoteResponse(TypedDict):
    """A granted vote. A voter that refuses sends nothing."""

    type: Literal["response_vote"]
    term: int


@final
class AppendEntries(TypedDict):
    """The entries after `prevLogIdx`. Without entries, it is a heartbeat."""

    type: Literal["append_entries"]
    term: int
    commit_index: int
    prevLogIdx: int | None  # None if the leader's log does not have that entry.
    prevLogTerm: int | None
    entries: list[Entry]


@final
class InstallSnapshot(TypedDict):
    """Installs a snapshot whose chunks have all arrived. Without a snapshot, it is a heartbeat.

    Only the heartbeat crosses the network.
    """

    type: Literal["append_entries"]
    term: int
    commit_index: int
    serialized: Snapshot | None


class AppendEntriesResponse(TypedDict):
    type: Literal["next_node_idx"]
    term: int
    next_node_idx: int  # The index of the next entry that the follower needs.
    reset: bool  # True if the follower has refused the append.
    success: bool  # True if the response counts for a commit.


class PreVoteRequest(TypedDict):
    """Asks whether the receiver would vote for the sender. See engine/elections.py."""

    type: Literal["pre_vote"]
    term: int
    last_log_index: int
    last_log_term: int


class PreVoteResponse(TypedDict):
    type: Literal["pre_vote_answer"]
    term: int
    granted: bool


# --- large entries and snapshots ------------------------------------------------------------------


class EntryPart(TypedDict):
    """A part of an entry that is too large for the link. See engine/pacing.py."""

    type: Literal["entry_part"]
    term: int
    commit_index: int
    index: int
    entry_term: int
    previous_term: int
    position: int
    total_bytes: int
    data: bytes


class EntryPartResponse(TypedDict):
    type: Literal["part_received"]
    term: int
    index: int
    position: int  # Where the next part begins.


class SnapshotChunk(TypedDict):
    type: Literal["snapshot_chunk"]
    term: int
    end_offset: int
    epoch: int
    index: int
    position: int
    total_bytes: int
    data: bytes


class SnapshotChunkResponse(TypedDict):
    type: Literal["snapshot_progress"]
    term: int
    end_offset: int
    position: int  # Where the next chunk begins. It is negative after the last chunk.


# --- lost logs ------------------------------------------------------------------------------------


class ConfirmTermRequest(TypedDict):
    """A voter that has lost its log asks for the others' term. See engine/voter_recovery.py."""

    type: Literal["confirm"]
    term: int


class ConfirmTermResponse(TypedDict):
    type: Literal["confirmed"]
    term: int
    last_index: int  # It is 0 unless the leader sends it.


class RecoveredLog(TypedDict):
    """The sender's log comes from a recovery of the quorum. See repair/outdated.py."""

    type: Literal["recovered"]
    end_offset: int


class ReplacedLogs(TypedDict):
    """Names the directories that were replaced. See membership/identity.py."""

    type: Literal["replaced"]
    log_ids: bytes  # Each id has 16 bytes.


# --- connections ----------------------------------------------------------------------------------


class Version(TypedDict):
    """The first frame of the connecting voter. See peers/handshake.py."""

    type: Literal["version"]
    version: int


class Keepalive(TypedDict):
    type: Literal["keepalive"]


class MemberReport(TypedDict):
    """Says who the sender is, and which voters it knows.

    It is the first message in both directions, and is repeated when the voters change.
    """

    type: Literal["member"]
    kraft_version: int
    is_pair: bool
    is_returning: bool
    members: bytes


# No `type` statement, because `get_args` reads it.
Message = (
    RequestVote
    | RequestVoteResponse
    | AppendEntries
    | InstallSnapshot
    | AppendEntriesResponse
    | PreVoteRequest
    | PreVoteResponse
    | EntryPart
    | EntryPartResponse
    | SnapshotChunk
    | SnapshotChunkResponse
    | ConfirmTermRequest
    | ConfirmTermResponse
    | RecoveredLog
    | ReplacedLogs
    | Version
    | Keepalive
    | MemberReport
)
