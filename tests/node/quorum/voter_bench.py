"""Voters for tests, with a manual clock and network.

Messages wait until the test delivers, drops or repeats them.
"""

from __future__ import annotations

import random
import uuid
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from raftlog.base.slices import at_once
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.engine.raft_state import Timing
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import Sizes, decode_message, encode_message
from raftlog.node.quorum.states import CommittedBatch, Leadership
from raftlog.node.quorum.voter import Voter
from raftlog.node.quorum.voter_set import Address, Member, VoterSet
from raftlog.testing.simulation.memory_files import MemoryFiles

DIRECTORY = "/data/__cluster_metadata-0"


def member(node_id: int) -> Member:
    """The voter of a node, with a directory id that follows from the node id."""
    return Member(
        node_id,
        uuid.UUID(int=1000 + node_id),
        (Address("CONTROLLER", "127.0.0.1", 9000 + node_id),),
    )


class Sent(NamedTuple):
    sender: int
    receiver: int
    message: Message


class Values:
    """A state machine that keeps every record with the epoch in which it took effect."""

    def __init__(self) -> None:
        self.records: list[bytes] = []
        self.epochs: list[int] = []
        self.batches: list[CommittedBatch] = []
        self.leaderships: list[Leadership] = []
        self.loaded: list[int] = []

    def apply(self, batch: CommittedBatch) -> None:
        self.batches.append(batch)
        self.records += batch.records
        self.epochs += [batch.epoch] * len(batch.records)

    def load_snapshot(
        self, records: Iterable[bytes], *, end_offset: int, epoch: int
    ) -> Iterator[None]:
        self.records = list(records)
        self.loaded.append(end_offset)
        yield

    def take_snapshot(self) -> Iterable[bytes]:
        return list(self.records)

    def leadership_changed(self, leadership: Leadership) -> None:
        self.leaderships.append(leadership)


class Bench:
    """Connected voters with node ids from 1."""

    def __init__(
        self,
        voters: int,
        *,
        others: int = 0,
        guards: Guards | None = None,
        snapshot_bytes: int = 10**9,
        segment_bytes: int = 10**9,
    ) -> None:
        """Create the voters, and `others` further nodes that are not voters."""
        self.first_voters = range(1, voters + 1)
        self.now_s = 0.0
        self.guards = guards or Guards()
        self.sizes = Sizes(
            snapshot_bytes=snapshot_bytes, segment_bytes=segment_bytes, append_bytes=10**6
        )
        self.sent: list[Sent] = []
        self.files = {node_id: MemoryFiles() for node_id in range(1, voters + others + 1)}
        self.values: dict[int, Values] = {}
        self.voters: dict[int, Voter] = {}
        self.returning: set[int] = set()  # Voters that have lost their disk and do not vote yet.
        for node_id in self.files:
            self.start(node_id)
        for node_id in self.files:
            self.connect(node_id)

    def start(self, node_id: int) -> Voter:
        self.values[node_id] = Values()
        voter = Voter(
            own=member(node_id),
            voters=VoterSet.of(self.first_voters if node_id in self.first_voters else ()),
            files=self.files[node_id],
            directory=DIRECTORY,
            state_machine=self.values[node_id],
            send=lambda peer, message: self.sent.append(Sent(node_id, peer, message)),
            now_s=lambda: self.now_s,
            wall_ms=lambda: int(self.now_s * 1000),
            rng=random.Random(node_id),
            timing=Timing.of(1000),
            sizes=self.sizes,
            guards=self.guards,
            on_returned=lambda: self.returning.discard(node_id),
        )
        at_once(voter.open())
        self.voters[node_id] = voter
        return voter

    def connect(self, node_id: int) -> None:
        for peer in self.files:
            if peer != node_id:
                self.voters[node_id].connected(peer, hasten_s=None)

    def lose_disk(self, node_id: int) -> Voter:
        """Restart a voter with an empty disk. The others have told it that its log is lost."""
        self.files[node_id] = MemoryFiles()
        voter = self.start(node_id)
        voter.engine.recovery.begin()
        self.returning.add(node_id)
        self.connect(node_id)
        for peer in self.files:
            if peer != node_id:
                self.voters[peer].disconnected(node_id, hasten_s=None)
                self.voters[peer].connected(node_id, hasten_s=None)
        return voter

    def elect(self, node_id: int, *, by: Iterable[int] | None = None) -> Voter:
        """Let a voter win an election with the votes of `by` (default: all).

        Then deliver the messages that follow among them.
        """
        group = {node_id, *(self.voters if by is None else by)}
        voter = self.voters[node_id]
        term = voter.raft.term
        while voter.raft.term == term:  # After a suspension it delays its first election.
            voter.raft.hasten_election(delay_s=-0.001)
            voter.turn()
            for peer in self.voters.keys() - {node_id}:  # As if they had all lost the leader.
                voter.receive(peer, {"type": "pre_vote_answer", "term": 0, "granted": True})
            voter.turn()
        self.sent = [sent for sent in self.sent if sent.message["type"] != "pre_vote"]
        self.run(group)
        assert voter.raft.is_leader, f"voter {node_id} did not win"
        return voter

    def propose(self, node_id: int, *values: bytes) -> list[Any]:
        """Propose one entry per value. The results appear in the returned list."""
        answers: list[Any] = []
        for value in values:
            self.voters[node_id].propose(
                [value], epoch=self.voters[node_id].raft.term, answer=answers.append
            )
        self.voters[node_id].turn()
        return answers

    def deliver(self, sent: Sent) -> None:
        kind, body = encode_message(sent.message)
        self.voters[sent.receiver].receive(sent.sender, decode_message(kind, memoryview(body)))
        self.voters[sent.receiver].turn()

    def run(
        self,
        among: Iterable[int] | None = None,
        *,
        keep: Callable[[Sent], bool] = lambda sent: False,
        rounds_max: int = 1000,
    ) -> int:
        """Deliver all messages among some voters, in order, until there are no more.

        Drop the other messages. Those for which `keep` is true stay in `sent`. Return the number of
        delivered messages.
        """
        group = set(self.voters if among is None else among)
        kept: list[Sent] = []
        count = 0
        while self.sent:
            sent = self.sent.pop(0)
            if keep(sent):
                kept.append(sent)
            elif {sent.sender, sent.receiver} <= group:
                count += 1
                assert count <= rounds_max, f"still active after {rounds_max} messages"
                self.deliver(sent)
        self.sent = kept
        return count

    def heartbeat(self, node_id: int) -> None:
        """Advance the time to the leader's next heartbeat and send it."""
        self.now_s += 0.101
        self.voters[node_id].turn()


def led(voters: int = 3) -> Bench:
    """Return voters with a committed entry. Voter 1 leads."""
    bench = Bench(voters)
    bench.elect(1)
    bench.propose(1, b"a")
    bench.run()
    bench.heartbeat(1)
    bench.run()
    return bench
