"""The rules that keep pysyncobj from losing acknowledged entries or a healthy leader.

They are always on in a real node. Tests switch off one at a time, to show that it is needed.
"""

from __future__ import annotations

from msgspec import Struct


class Guards(Struct, frozen=True):
    """The rules. `Guards(fifo=False)` switches one off, in tests only."""

    # A snapshot message raises the commit index to its own index, no further.
    snapshot_commit_clamped: bool = True
    # A snapshot is on disk before the entries that it contains are deleted.
    snapshot_durable_first: bool = True
    # A snapshot is not installed if the log already contains its entries.
    snapshot_newer_only: bool = True
    # Snapshot and journal are made consistent before the engine starts.
    reconciled_first: bool = True
    append_sanitized: bool = True  # Entries are truncated only if they conflict with the leader's.
    # A follower's response counts only in the term in which it was sent.
    answers_carry_term: bool = True
    # After a conflict a follower reports its commit index, and the leader limits how far it goes
    # back.
    conflict_backoff: bool = True
    # Only records and no-ops are applied. Nothing is unpickled or forwarded.
    commands_checked: bool = True
    # A proposal has no effect if it was decided in another epoch than the term of its entry.
    own_epoch_only: bool = True
    # Messages arrive in order and once. After a reconnect nothing comes from the old connection.
    fifo: bool = True
    # A voter that has lost its log votes only after the others have confirmed the term.
    return_confirmed: bool = True
    # An election begins only after a majority has said that it would vote for the candidate.
    pre_vote: bool = True
    # No more entries and snapshots are sent than the link takes without delaying heartbeats.
    bulk_paced: bool = True
