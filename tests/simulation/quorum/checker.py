"""Checks the invariants of the quorum after every step. It does not know how voters work."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.states import CommittedBatch, Leadership
from raftlog.node.quorum.voter_set import VoterSet

MISSED_MAX: Final = 2.5  # Until the leader has learned the bandwidth, a heartbeat may be late.


class InvariantViolated(AssertionError):
    """An invariant was violated, or the quorum made no progress after all faults were healed."""


class Replica:
    """A state machine that keeps all records and a digest of its history."""

    def __init__(self, checker: Checker, node_id: int) -> None:
        self._checker = checker
        self._node_id = node_id
        self.values: list[bytes] = []
        self.digest = 0
        self.end_offset = 0
        self.leadership = Leadership()

    def apply(self, batch: CommittedBatch) -> None:
        if batch.base_offset != self.end_offset:
            raise InvariantViolated(
                f"node {self._node_id} applied offset {batch.base_offset} after {self.end_offset}"
            )
        for record in batch.records:
            if int(record.split(b":")[1]) != batch.epoch:
                raise InvariantViolated(
                    f"a record decided under another epoch took effect in epoch {batch.epoch}: "
                    f"{record!r}"
                )
        self.values.extend(batch.records)
        content = b"|".join(
            [b"%d,%d,%d" % (batch.base_offset, batch.end_offset, batch.epoch), *batch.records]
        )
        self.digest = zlib.crc32(content, self.digest)
        self.end_offset = batch.end_offset
        self._checker.applied(self._node_id, self.end_offset, self.digest)

    def load_snapshot(
        self, records: Iterable[bytes], *, end_offset: int, epoch: int
    ) -> Iterator[None]:
        self._checker.loaded(self._node_id, self.end_offset, end_offset)
        content = list(records)
        self.digest = int(content[0])
        self.values = content[1:]
        self.end_offset = end_offset
        self._checker.applied(self._node_id, end_offset, self.digest)
        yield

    def take_snapshot(self) -> Iterable[bytes]:
        return [b"%010d" % self.digest, *self.values]

    def leadership_changed(self, leadership: Leadership) -> None:
        self.leadership = leadership
        if leadership.active:
            self._checker.led(self._node_id, leadership.epoch, self.values)


class Checker:
    """The invariants of one run. `world` has the nodes."""

    def __init__(self, world: Any) -> None:
        self._world = world
        self.leaders: dict[int, int] = {}
        self.last_epoch: int | None = None  # From now on there is no reason for another leader.
        self.missed = 0.0  # Election timeouts since then.
        self.votes: dict[tuple[int, int], int] = {}
        self.digests: dict[int, int] = {}
        self.acknowledged: dict[bytes, int] = {}  # The end offset of each acknowledged record.
        self.acknowledged_s: dict[bytes, float] = {}
        self.spoken_term: Counter[int] = Counter()

    def applied(self, node_id: int, end_offset: int, digest: int) -> None:
        known = self.digests.setdefault(end_offset, digest)
        if known != digest:
            raise InvariantViolated(
                f"the state of node {node_id} at offset {end_offset} differs from another's"
            )

    def loaded(self, node_id: int, old: int, new: int) -> None:
        if new < old:
            raise InvariantViolated(
                f"the state of node {node_id} went back from offset {old} to {new}"
            )

    def led(self, node_id: int, epoch: int, values: list[bytes]) -> None:
        if self.last_epoch is not None and epoch > self.last_epoch:
            raise InvariantViolated(
                f"node {node_id} leads epoch {epoch}, "
                f"although the leader of epoch {self.last_epoch} was healthy"
            )
        lost = self.acknowledged.keys() - set(values)
        if lost:
            raise InvariantViolated(
                f"node {node_id} leads epoch {epoch} without {len(lost)} acknowledged records, "
                f"as {min(lost)!r}"
            )

    def acknowledge(self, value: bytes, end_offset: int, voter_sets: Iterable[VoterSet]) -> None:
        """Check that a majority of one of these voter sets has an acknowledged record on disk."""
        self.acknowledged[value] = end_offset
        self.acknowledged_s[value] = self._world.now_s
        self.check_copies(end_offset, voter_sets)

    def check_copies(self, end_offset: int, voter_sets: Iterable[VoterSet]) -> None:
        """Check that a majority of one of these voter sets has the log on disk up to the offset."""
        if not any(self._has_majority(voters, end_offset) for voters in voter_sets):
            raise InvariantViolated(
                f"the entry before offset {end_offset} was acknowledged without a majority "
                "of durable copies"
            )

    def _has_majority(self, voters: VoterSet, end_offset: int) -> bool:
        copies = 0
        for node_id in voters.ids:
            node = self._world.nodes[node_id]
            journal = node.journal
            if node.is_returning:
                copies += 1  # It does not vote before it has the record.
                continue
            if journal is None or journal.end_offset < end_offset:
                continue
            synced_end = journal.bounds(journal.synced_index)[1]
            copies += synced_end >= end_offset
        return 2 * copies > len(voters.ids)

    def sent(self, node_id: int, peer: int, message: Message) -> None:
        self.spoken_term[node_id] = max(self.spoken_term[node_id], message.get("term", 0))
        if self.last_epoch is not None and message["type"] == "request_vote":
            raise InvariantViolated(
                f"node {node_id} starts an election, although the leader is healthy"
            )
        if self.last_epoch is not None and message["type"] == "pre_vote":
            self.missed += 1 / (len(self._world.nodes) - 1)
            if self.missed > MISSED_MAX:
                raise InvariantViolated(
                    f"node {node_id} misses the heartbeats of a healthy leader again and again"
                )
        if message["type"] == "response_vote":
            term = message["term"]
            node = self._world.nodes[node_id]
            if (
                node.is_returning
                and node.was_known
                and not self._world.is_one_of_two(node)
                and self._world.guards.return_confirmed
            ):
                raise InvariantViolated(
                    f"node {node_id} votes in term {term}, although it has lost its log"
                )
            if self.votes.setdefault((node_id, term), peer) != peer:
                raise InvariantViolated(f"node {node_id} voted twice in term {term}")
        elif (
            message["type"] == "append_entries"
            and self.leaders.setdefault(message["term"], node_id) != node_id
        ):
            raise InvariantViolated(
                f"nodes {self.leaders[message['term']]} and {node_id} lead term {message['term']}"
            )

    def stepped(self, node: Any) -> None:
        voter = node.voter
        if voter is None:
            return
        raft = voter.raft
        high_watermark = voter.applier.high_watermark
        if raft.is_leader and self.leaders.setdefault(raft.term, node.node_id) != node.node_id:
            raise InvariantViolated(
                f"nodes {self.leaders[raft.term]} and {node.node_id} lead term {raft.term}"
            )
        if raft.term < node.term or high_watermark < node.high_watermark:
            raise InvariantViolated(
                f"node {node.node_id}: term {node.term} -> {raft.term}, "
                f"commit {node.high_watermark} -> {high_watermark}"
            )
        node.term = raft.term
        node.high_watermark = high_watermark
        if voter._transfers._refused is not None:
            raise InvariantViolated(f"node {node.node_id} was sent a damaged snapshot")
        if raft.commit_index > voter.journal.last_index:
            raise InvariantViolated(
                f"node {node.node_id} commits entry {raft.commit_index}, beyond its log"
            )

    def reopened(self, node: Any, voter: Any) -> None:
        """Check that a node still has what it had on disk, unless it knows that its log is lost."""
        if node.journal is None or node.is_returning:
            return
        synced_offset = node.journal._synced_offset
        end_offset = voter.journal.end_offset
        snapshot = voter.snapshots.latest
        has_new_snapshot = (
            snapshot is not None and node.journal.term_at(snapshot.index) != snapshot.id.epoch
        )
        if end_offset < synced_offset and not has_new_snapshot:
            raise InvariantViolated(
                f"node {node.node_id} had entries up to offset {synced_offset}, "
                f"and continues at {end_offset}"
            )

    def restarted(self, node: Any) -> None:
        assert node.voter is not None
        term = node.voter.raft.term
        if term < self.spoken_term[node.node_id]:
            raise InvariantViolated(
                f"node {node.node_id} spoke in term {self.spoken_term[node.node_id]} and "
                f"restarted in term {term}"
            )

    def wiped(self, node: Any) -> None:
        """A voter without its disk may speak in older terms again.

        It must not vote in them, so its votes are kept.

        Votes for it are forgotten: it can't win an election with them any more.
        """
        self.spoken_term[node.node_id] = 0
        self.votes = {
            vote: candidate for vote, candidate in self.votes.items() if candidate != node.node_id
        }

    def logs_match(self) -> None:
        """Check that entries with the same index and term are equal on all nodes."""
        entries: dict[tuple[int, int], int] = {}
        for node in self._world.nodes.values():
            for command, index, term in node.voter.journal.entries if node.voter else ():
                if command and entries.setdefault((index, term), zlib.crc32(command)) != zlib.crc32(
                    command
                ):
                    raise InvariantViolated(
                        f"entry {index} of term {term} differs on node {node.node_id}"
                    )
