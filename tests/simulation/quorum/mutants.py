"""Planted bugs that the simulation must catch: a disabled guard, or code that is replaced."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final
from unittest import mock

from changing_voters import run_growing_and_shrinking, run_isolated_leader, run_removed_leader
from checker import InvariantViolated
from damaged_voters import run_damaged_snapshot, run_damaged_voters
from histories import History, run_history, run_replaced_leader, run_slow_link
from late_sync import late_sync

from raftlog.base.ids import NO_NODE
from raftlog.node.quorum.disk import log_checks
from raftlog.node.quorum.disk.journal import Journal
from raftlog.node.quorum.disk.snapshots import SnapshotStore
from raftlog.node.quorum.disk.sync_mark import MarkFile
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.membership.identity import StoredIdentity, VoterIdentity
from raftlog.node.quorum.membership.voter_changes import VoterChanges
from raftlog.node.quorum.peers.handshake import Handshake
from raftlog.node.quorum.repair import survey
from raftlog.node.quorum.repair.healing import Healing
from raftlog.node.quorum.snapshot_transfers import SnapshotTransfers
from raftlog.node.quorum.voter import Voter


class _Kept(dict[int, Any]):
    """Transfers that do not end with leadership."""

    def clear(self) -> None: ...


@contextlib.contextmanager
def transfers_kept() -> Iterator[None]:
    """A replaced leader keeps its unfinished transfers, and with them its log."""
    right = SnapshotTransfers.__init__

    def wrong(self: SnapshotTransfers, *arguments: Any, **sizes: Any) -> None:
        right(self, *arguments, **sizes)
        self._sent = _Kept()

    with mock.patch.object(SnapshotTransfers, "__init__", wrong):
        yield


@contextlib.contextmanager
def loss_noted_in_memory_first() -> Iterator[None]:
    """After a failed write, a voter reports that its log is lost, and forgets that at a restart."""

    def note_loss(self: Handshake) -> None:
        if not self._identity.has_lost_log:
            self._identity.has_lost_log = True
            self._identity.lost()
            self._on_loss()

    right = VoterIdentity.admit

    def admit(self: VoterIdentity, node_id: int, log_id: uuid.UUID, *, has_lost_log: bool) -> bool:
        known = self._known.get(node_id)
        if known != log_id and (known is None or has_lost_log):
            self._known[node_id] = log_id
            self._save()
            return True
        return right(self, node_id, log_id, has_lost_log=has_lost_log)

    with (
        mock.patch.object(Handshake, "_note_loss", note_loss),
        mock.patch.object(VoterIdentity, "admit", admit),
    ):
        yield


@contextlib.contextmanager
def page_cache_trusted() -> Iterator[None]:
    """After a failed sync, a restart does not write the end of the log again."""

    def secure_tail(self: Journal, segment: Any, size_bytes: int, stored: Any) -> None:
        if segment.size_bytes < size_bytes:
            segment.file.truncate(segment.size_bytes)
        segment.file.sync()

    with mock.patch.object(Journal, "_secure_tail", secure_tail):
        yield


@contextlib.contextmanager
def majorities_apart() -> Iterator[None]:
    """The voters change although the last change is not committed.

    So two majorities need not share a voter.
    """
    never = property(lambda self: False, lambda self, value: None)
    with (
        mock.patch.object(VoterChanges, "_check_settled", lambda self: None),
        mock.patch.object(Voter, "_has_open_change", never, create=True),
    ):
        yield


@contextlib.contextmanager
def removed_leader_stays() -> Iterator[None]:
    """A leader that was removed continues."""
    with mock.patch.object(RaftState, "has_left", False):
        yield


@contextlib.contextmanager
def removed_leader_counts() -> Iterator[None]:
    """A leader that is being removed counts itself for the majority."""
    right = RaftState._use_voters

    def wrong(self: RaftState) -> None:
        right(self)
        self._syncobj._SyncObj__otherNodes.discard(self._node(NO_NODE))

    with mock.patch.object(RaftState, "_use_voters", wrong):
        yield


@contextlib.contextmanager
def new_voter_counts_early() -> Iterator[None]:
    """A node becomes a voter before it has caught up."""
    with mock.patch.object(VoterChanges, "has_caught_up", lambda self, peer: True):
        yield


def damage_taken_for_a_torn_write() -> Any:
    """A start does not compare the log with the sync mark."""
    right = survey.Survey._read_vote

    def wrong(self: survey.Survey) -> None:
        right(self)
        self.synced_offset = 0 if self.state is None else self.state.synced_offset

    return mock.patch.object(survey.Survey, "_read_vote", wrong)


def mark_not_lowered() -> Any:
    """The log is truncated before the sync mark is lowered on disk."""
    return mock.patch.object(MarkFile, "write_durably", lambda self, mark: None)


def damaged_voter_votes() -> Any:
    """A voter sets its log aside, and continues as if it had lost nothing."""

    def wrong(self: Healing, former: StoredIdentity | None) -> None:
        if former is not None:
            own = former._replace(own=self._new_log_id(), has_returned=True)
            self._files.replace(f"{self._directory}/raftlog-voters.json", own.encode())

    return mock.patch.object(Healing, "_note_loss", wrong)


def epochs_unchecked() -> Any:
    """Only what the CRC covers is checked, and the offsets."""
    return mock.patch.object(log_checks, "_drop_wrong_epochs", lambda *arguments, **named: None)


def checksums_ignored() -> Any:
    """A small file only needs to be valid JSON."""
    return mock.patch.object(survey, "verified", lambda content: content)


def older_vote_trusted() -> Any:
    """The state file is not compared with the sync mark and the log."""
    right = survey.Survey._judge_vote
    return mock.patch.object(
        survey.Survey, "_judge_vote", lambda self: right(self) if self.state is None else None
    )


def snapshot_sent_unchecked() -> Any:
    """A leader sends what its file has."""
    return mock.patch.object(
        SnapshotStore,
        "_read_checked",
        lambda self, snapshot_id: self._files.read(self.path_of(snapshot_id)),
    )


def scrub_repairs_no_segment() -> Any:
    return mock.patch.object(Journal, "replace_segment", lambda self, segment, draft_path: None)


@dataclass(frozen=True)
class Planted:
    """A planted bug, and the kind of run that notices it."""

    context: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    guards: Guards | None = None
    run: Callable[..., History] = run_history
    first_seed: int = 0  # Rare bugs are looked for where they were found.


PLANTED: Final[dict[str, Planted]] = {
    **{name: Planted(guards=Guards(**{name: False})) for name in Guards.__struct_fields__},
    "bulk_paced": Planted(guards=Guards(bulk_paced=False), run=run_slow_link, first_seed=10),
    # Without delayed heartbeats, a voter has no reason to start an election.
    "pre_vote": Planted(guards=Guards(pre_vote=False, bulk_paced=False), run=run_slow_link),
    "snapshot_commit_clamped": Planted(
        guards=Guards(snapshot_commit_clamped=False), first_seed=190
    ),
    "commands_checked": Planted(guards=Guards(commands_checked=False), first_seed=138),
    "reconciled_first": Planted(guards=Guards(reconciled_first=False), first_seed=19),
    "return_confirmed": Planted(guards=Guards(return_confirmed=False), first_seed=46),
    "sync_first": Planted(late_sync),
    "transfers_kept": Planted(transfers_kept, run=run_replaced_leader, first_seed=38),
    "loss_noted_in_memory_first": Planted(loss_noted_in_memory_first, first_seed=915),
    "page_cache_trusted": Planted(page_cache_trusted),
    "damage_taken_for_a_torn_write": Planted(
        damage_taken_for_a_torn_write, run=run_damaged_voters, first_seed=29
    ),
    "mark_not_lowered": Planted(mark_not_lowered),
    "damaged_voter_votes": Planted(damaged_voter_votes, run=run_damaged_voters),
    "epochs_unchecked": Planted(epochs_unchecked, run=run_damaged_voters, first_seed=13),
    "checksums_ignored": Planted(checksums_ignored, run=run_damaged_voters),
    "older_vote_trusted": Planted(older_vote_trusted, run=run_damaged_voters, first_seed=33),
    "snapshot_sent_unchecked": Planted(snapshot_sent_unchecked, run=run_damaged_snapshot),
    "scrub_repairs_no_segment": Planted(
        scrub_repairs_no_segment, run=run_damaged_voters, first_seed=20
    ),
    "majorities_apart": Planted(majorities_apart, run=run_isolated_leader),
    "removed_leader_stays": Planted(removed_leader_stays, run=run_removed_leader),
    "removed_leader_counts": Planted(removed_leader_counts, run=run_removed_leader),
    "new_voter_counts_early": Planted(new_voter_counts_early, run=run_growing_and_shrinking),
}


def hunt(name: str, seeds: int, *, first: int = 0) -> str | None:
    """Return what the simulation says of a planted bug, or None if all runs pass."""
    planted = PLANTED[name]
    with planted.context():
        for seed in range(first + planted.first_seed, first + planted.first_seed + seeds):
            try:
                planted.run(seed, guards=planted.guards)
            except InvariantViolated as violated:
                return str(violated)
    return None
