"""Adding and removing voters.

The tests check what is refused, when a voter set takes effect, and what the log and its snapshots
store.
"""

from __future__ import annotations

import random
import uuid
from collections.abc import Callable
from typing import Any

import pytest
from voter_bench import DIRECTORY, Bench, member

from raftlog.base.errors import (
    ApiError,
    DuplicateVoter,
    InvalidRequest,
    InvalidUpdateVersion,
    RequestTimedOut,
    UnsupportedVersion,
    VoterNotFound,
)
from raftlog.base.ids import NO_UUID
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.journal import Journal
from raftlog.node.quorum.disk.snapshots import SnapshotStore
from raftlog.node.quorum.membership.identity import VoterIdentity
from raftlog.node.quorum.membership.voter_changes import VoterChanges
from raftlog.node.quorum.peers.handshake import Handshake, VoterRefused
from raftlog.node.quorum.voter_set import Address, Member, VoterSet
from raftlog.testing.simulation.memory_files import MemoryFiles


def change(bench: Bench, leader: int, decide: Callable[[VoterChanges], VoterSet]) -> list[Any]:
    """Ask for a change. The result appears in the returned list."""
    answers: list[Any] = []
    bench.voters[leader].change_voters(decide, answer=answers.append)
    bench.voters[leader].turn()
    return answers


def settle(bench: Bench, leader: int) -> None:
    """Send some heartbeats, so that nodes that replicate the log have caught up."""
    for _ in range(8):
        bench.heartbeat(leader)
        bench.run()


def dynamic(voters: int, *, others: int = 0, **options: Any) -> Bench:
    """Return nodes with the voters in the log. Voter 1 leads."""
    bench = Bench(voters, others=others, **options)
    bench.elect(1)
    bench.run()
    change(bench, 1, VoterChanges.converted)
    settle(bench, 1)
    assert voters_of(bench, 1) == set(range(1, voters + 1))
    return bench


def voters_of(bench: Bench, node_id: int) -> frozenset[int]:
    return bench.voters[node_id].journal.voters.in_force.ids


def test_from_one_voter_to_three_and_back() -> None:
    bench = dynamic(1, others=2)
    for node_id in (2, 3):
        answers = change(bench, 1, lambda changes, node_id=node_id: changes.added(member(node_id)))
        assert not answers, "the new voter must confirm it"
        settle(bench, 1)
        assert isinstance(answers[0], int)
    assert [voters_of(bench, node_id) for node_id in (1, 2, 3)] == [{1, 2, 3}] * 3
    answers = change(bench, 1, lambda changes: changes.removed(1, NO_UUID))
    settle(bench, 1)
    assert isinstance(answers[0], int)
    assert not bench.voters[1].raft.is_leader, "a removed leader resigns"
    bench.elect(2, by={2, 3})
    bench.propose(2, b"a")
    settle(bench, 2)
    assert bench.values[1].records == [b"a"], "a removed voter still follows"


def test_what_is_refused_changes_nothing() -> None:
    bench = dynamic(3, others=1)
    changes = bench.voters[1].changes
    with pytest.raises(DuplicateVoter, match="voter id 2 is already one of the voters 1, 2, 3"):
        changes.added(member(2))
    with pytest.raises(RequestTimedOut, match="node 7 is not connected"):
        changes.added(member(7))
    with pytest.raises(InvalidRequest, match="node 4 runs with the directory id"):
        changes.added(Member(4, uuid.UUID(int=5), (Address("CONTROLLER", "h", 1),)))
    with pytest.raises(VoterNotFound, match="node 4 is not one of the voters 1, 2, 3"):
        changes.removed(4, NO_UUID)
    with pytest.raises(VoterNotFound, match="voter 3 has the directory id"):
        changes.removed(3, uuid.UUID(int=5))
    assert voters_of(bench, 1) == {1, 2, 3}


def test_the_last_live_majority_stays() -> None:
    bench = dynamic(3)
    bench.voters[1].disconnected(3, hasten_s=None)
    with pytest.raises(InvalidRequest, match="no majority would be left: 3 can't be reached"):
        bench.voters[1].changes.removed(2, NO_UUID)
    assert bench.voters[1].changes.removed(3, NO_UUID).ids == {1, 2}
    with pytest.raises(InvalidRequest, match="node 1 is the only voter"):
        dynamic(1).voters[1].changes.removed(1, NO_UUID)


def test_one_change_at_a_time() -> None:
    bench = dynamic(3, others=1)
    change(bench, 1, lambda changes: changes.removed(3, NO_UUID))
    assert voters_of(bench, 1) == {1, 2}, "it is in force at once"
    with pytest.raises(RequestTimedOut, match="another change of the voters is under way, to 1, 2"):
        bench.voters[1].changes.added(member(4))


def test_a_set_is_in_force_only_as_long_as_its_entry_is_in_the_log() -> None:
    bench = dynamic(3)
    change(bench, 1, lambda changes: changes.removed(3, NO_UUID))
    bench.sent.clear()
    bench.elect(2, by={2, 3})
    assert voters_of(bench, 1) == {1, 2}
    settle(bench, 2)
    assert voters_of(bench, 1) == {1, 2, 3}


def test_a_node_is_added_only_when_it_has_caught_up() -> None:
    bench = dynamic(1, others=1)
    bench.voters[1].disconnected(2, hasten_s=None)
    bench.propose(1, b"a")
    bench.voters[1].connected(2, hasten_s=None)
    bench.voters[1].members.known[2] = member(2)
    with pytest.raises(RequestTimedOut, match="node 2 has not copied the metadata log yet"):
        bench.voters[1].changes.added(member(2))


def test_the_voters_of_the_settings_are_converted_only_if_all_controllers_can_read_it() -> None:
    bench = Bench(3)
    bench.elect(1)
    bench.run()
    for answer in (
        lambda changes: changes.removed(3, NO_UUID),
        lambda changes: changes.added(member(4)),
    ):
        with pytest.raises(UnsupportedVersion, match="feature is 0"):
            answer(bench.voters[1].changes)
    bench.voters[1].disconnected(3, hasten_s=None)
    with pytest.raises(InvalidUpdateVersion, match="These are not: 3"):
        bench.voters[1].changes.converted()


def test_log_and_snapshots_have_the_voters() -> None:
    bench = dynamic(3, snapshot_bytes=600, segment_bytes=200)
    change(bench, 1, lambda changes: changes.removed(3, NO_UUID))
    settle(bench, 1)
    for number in range(20):
        bench.propose(1, b"%d" % number + b"x" * 50)
        bench.run()
    voters = bench.voters[1].journal.voters.in_force
    assert voters.members == (member(1), member(2))
    content = SnapshotStore(bench.files[1], DIRECTORY).open()
    assert content is not None
    assert content.voters == voters
    bench.voters[1].close()
    again = bench.start(1)
    assert again.journal.voters.in_force == voters
    assert again.journal.has_committed_voters
    assert bench.voters[1].journal.start_offset > 0


def test_an_address_or_directory_that_changes_is_written_to_the_log() -> None:
    bench = dynamic(3)
    moved = Member(2, uuid.UUID(int=77), (Address("CONTROLLER", "elsewhere", 1),))
    bench.voters[1].members.known[2] = moved
    voters = bench.voters[1].changes.refreshed()
    assert voters is not None
    assert voters.get(2) == moved
    assert change(bench, 1, lambda changes: voters) == []
    bench.run()
    assert all(
        bench.voters[node_id].journal.voters.in_force.get(2) == moved for node_id in (1, 2, 3)
    )


def test_a_leader_without_its_own_entry_changes_nothing() -> None:
    bench = dynamic(3)
    voter = bench.voters[2]
    with pytest.raises(ApiError):
        voter.change_voters(VoterChanges.converted, answer=lambda result: None)


def test_an_empty_journal_has_the_voters_of_the_settings() -> None:
    bench = Bench(3)
    journal = Journal(
        bench.files[1], "/elsewhere", node_id=1, voters=VoterSet.of([1, 2]), wall_ms=lambda: 0
    )
    at_once(journal.open(None))
    assert journal.voters.in_force.ids == {1, 2}
    assert journal.has_committed_voters


def test_a_node_that_is_no_voter_connects_only_if_the_voters_are_in_the_log() -> None:
    def greet(voters: VoterSet, peer: int) -> None:
        ends = []
        for node_id in (1, peer):
            identity = VoterIdentity(MemoryFiles(), "/m")
            identity.open(random.Random(node_id))
            ends.append(
                Handshake(
                    cluster_id="c",
                    node_id=node_id,
                    voters=lambda: voters,
                    identity=identity,
                    on_loss=lambda: None,
                )
            )
        ends[0].check_hello(ends[1].hello(1, 7))

    with pytest.raises(
        VoterRefused,
        match=(
            r"node 4 is not one of the voters \[1, 2\]. To add it, raise kraft.version to 1 first"
        ),
    ):
        greet(VoterSet.of([1, 2]), 4)
    greet(VoterSet(VoterSet.of([1, 2]).members, kraft_version=1), 4)
    with pytest.raises(VoterRefused, match="there are two nodes with the id 1"):
        greet(VoterSet.of([1, 2]), 1)
