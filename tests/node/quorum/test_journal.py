"""The journal: record batches on disk, offsets and Raft indexes, and crash recovery."""

from __future__ import annotations

import json
import random

import pytest

from raftlog.base.errors import StorageError
from raftlog.base.protocol.batches import decode_batch, iterate_batches
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.journal import (
    KIND_NO_OP,
    KIND_RECORDS,
    Journal,
    JournalDiverged,
    propose_command,
)
from raftlog.node.quorum.states import Snapshot, SnapshotId
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.testing.simulation.memory_files import MemoryFiles

DIRECTORY = "/d/__cluster_metadata-0"


def make(files: MemoryFiles, *, segment_bytes: int = 10**9) -> Journal:
    return Journal(
        files,
        DIRECTORY,
        node_id=1,
        voters=VoterSet.of([1, 2, 3]),
        wall_ms=lambda: 1000,
        segment_bytes=segment_bytes,
    )


def opened(
    files: MemoryFiles, snapshot: Snapshot | None = None, *, segment_bytes: int = 10**9
) -> Journal:
    journal = make(files, segment_bytes=segment_bytes)
    at_once(journal.open(snapshot))
    return journal


def fill(journal: Journal, count: int, *, term: int, records: int = 2) -> None:
    if journal.term < term:
        journal.set_term(term, None)
    for number in range(count):
        values = [b"%d.%d" % (number, position) for position in range(records)]
        journal.add(propose_command(values, epoch=term, now_ms=5), journal.last_index + 1, term)
        journal.sync()


def test_an_empty_log_has_the_virtual_first_entry() -> None:
    journal = opened(MemoryFiles())
    assert journal.entries == [(b"", 1, 0)]
    assert (journal.start_offset, journal.end_offset) == (0, 0)


def test_entries_are_batches_with_offsets_and_epochs() -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.add(KIND_NO_OP, 2, 4)
    fill(journal, 2, term=4, records=3)
    content = files.read(f"{DIRECTORY}/{0:020d}.log")
    headers = [header for header, _ in iterate_batches(content)]
    assert [
        (header.base_offset, header.end_offset, header.leader_epoch, header.is_control)
        for header in headers
    ] == [
        (0, 1, 4, True),
        (1, 4, 4, False),
        (4, 7, 4, False),
    ]
    assert journal.bounds(3) == (1, 4)
    assert (
        journal.read(2, end_offset=7, size_bytes_max=1)
        == content[headers[0].size_bytes :][: headers[1].size_bytes]
    )
    assert (
        journal.read(0, end_offset=4, size_bytes_max=10**6)
        == content[: headers[0].size_bytes + headers[1].size_bytes]
    )
    change = next(iter(decode_batch(content)))
    assert change.key == b"\x00\x00\x00\x02"
    assert change.value is not None
    assert change.value[:6] == b"\x00\x00\x00\x00\x00\x01"


def test_the_state_file_is_kafkas_quorum_state() -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.set_term(7, 2)
    journal.sync()
    state = json.loads(files.read(f"{DIRECTORY}/quorum-state"))
    assert state.pop("crc32c")
    assert state == {
        "clusterId": "",
        "leaderId": -1,
        "leaderEpoch": 7,
        "votedId": 2,
        "appliedOffset": 0,
        "currentVoters": [{"voterId": 1}, {"voterId": 2}, {"voterId": 3}],
        "data_version": 0,
    }
    again = opened(files)
    assert (again.term, again.voted_for) == (7, 2)


def stored_election(files: MemoryFiles) -> tuple[int, int]:
    state = json.loads(files.read(f"{DIRECTORY}/quorum-state"))
    return state["leaderId"], state["votedId"]


@pytest.mark.parametrize("end", ["wins", "gets an entry", "gets a snapshot"])
def test_a_decided_election_is_not_stored_as_an_open_one(end: str) -> None:
    """Apache Kafka would ask for votes in an epoch that its log already has, and exit."""
    files = MemoryFiles()
    journal = opened(files)
    journal.set_term(7, 1)
    journal.sync()
    assert stored_election(files) == (-1, 1)
    snapshot = Snapshot(SnapshotId(20, 7), 9) if end == "gets a snapshot" else None
    if snapshot is None:
        journal.add(
            KIND_NO_OP if end == "wins" else propose_command([b"a"], epoch=7, now_ms=5), 2, 7
        )
    else:
        journal.reset(snapshot)
    journal.sync()
    assert stored_election(files) == (1 if end == "wins" else -1, -1)
    again = opened(files, snapshot)
    assert again.voted_for == (1 if end == "wins" else None)
    again.set_term(8, 1)
    again.sync()
    assert stored_election(files) == (-1, 1)


def test_the_vote_of_an_earlier_release_for_itself_is_dropped_if_the_log_has_that_term() -> None:
    files = MemoryFiles()
    path = f"{DIRECTORY}/quorum-state"
    fill(opened(files), 1, term=7)
    state = json.loads(files.read(path)) | {"votedId": 1}
    del state["crc32c"]
    files.replace(path, json.dumps(state).encode())
    assert stored_election(files) == (-1, 1)
    opened(files).sync()
    assert stored_election(files) == (-1, -1)


def test_sync_does_nothing_without_changes() -> None:
    operations: list[str] = []
    files = MemoryFiles(lambda operation, path: operations.append(operation))
    journal = opened(files)
    fill(journal, 1, term=1)
    operations.clear()
    journal.sync()
    assert operations == []


def test_end_offset_for_epoch() -> None:
    journal = opened(MemoryFiles())
    fill(journal, 2, term=1)
    fill(journal, 1, term=4)
    assert journal.end_offset_for_epoch(1) == (1, 4)
    assert journal.end_offset_for_epoch(3) == (1, 4)
    assert journal.end_offset_for_epoch(9) == (4, 6)


def test_a_proposal_of_another_epoch_becomes_a_no_op() -> None:
    journal = opened(MemoryFiles())
    journal.add(propose_command([b"a"], epoch=3, now_ms=0), 2, 4)
    command, _, term = journal.entries[-1]
    assert command[:1] == KIND_NO_OP
    assert term == 4
    assert journal.end_offset == 1


def test_entries_with_a_gap_are_refused() -> None:
    journal = opened(MemoryFiles())
    other = opened(MemoryFiles())
    fill(journal, 2, term=2)
    with pytest.raises(JournalDiverged):
        other.add(journal.entries[2][0], 2, 2)  # Its batch belongs to offset 2.
    with pytest.raises(JournalDiverged):
        other.add(journal.entries[1][0], 3, 2)
    with pytest.raises(JournalDiverged):
        journal.add(KIND_NO_OP, 4, 1)


@pytest.mark.parametrize("position", range(1, 12))
@pytest.mark.parametrize("synced", [True, False], ids="synced={}".format)
def test_truncation_at_any_place(position: int, synced: bool) -> None:
    files = MemoryFiles()
    journal = opened(files, segment_bytes=200)
    fill(journal, 6, term=1)
    for _ in range(5):
        journal.add(propose_command([b"pending"], epoch=1, now_ms=0), journal.last_index + 1, 1)
    if synced:
        journal.sync()
    kept = journal.entries[:position]
    journal.truncate_from(position)
    fill(journal, 3, term=2)
    assert journal.entries[:position] == kept
    assert len(journal.entries) == position + 3
    again = opened(files, segment_bytes=200)
    assert again.entries == journal.entries
    assert again.end_offset == journal.end_offset


def test_after_any_crash_all_synced_entries_are_read_again() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        files = MemoryFiles()
        journal = opened(files, segment_bytes=rng.choice((100, 1000)))
        fill(journal, rng.randint(0, 6), term=1)
        synced = list(journal.entries)
        journal.truncate_from(max(1, len(synced) - rng.randint(0, 2)))
        kept = len(journal.entries)
        for _ in range(rng.randint(0, 3)):
            journal.add(
                propose_command([b"x" * rng.randint(1, 900)], epoch=2, now_ms=0),
                journal.last_index + 1,
                2,
            )

        def fail(operation: str, path: str, rng: random.Random = rng) -> None:
            if operation in ("sync", "sync_directory") and rng.random() < 0.5:
                raise RuntimeError("power")

        files.on_operation = fail
        written = list(journal.entries)
        try:
            journal.sync()
            kept = len(written)
        except RuntimeError:
            pass
        files.on_operation = None
        files.crash(rng)
        again = opened(files)
        assert len(again.entries) >= kept, f"seed {seed}"
        assert again.entries == written[: len(again.entries)], f"seed {seed}"


def test_an_incomplete_end_is_truncated_but_earlier_damage_is_an_error() -> None:
    files = MemoryFiles()
    journal = opened(files, segment_bytes=100)
    fill(journal, 4, term=1)
    names = [name for name in files.list(DIRECTORY) if name.endswith(".log")]
    assert len(names) > 1
    last = files.open(f"{DIRECTORY}/{names[-1]}")
    last.write_at(last.size(), [b"\x00" * 40])
    assert opened(files).entries == journal.entries
    first = files.open(f"{DIRECTORY}/{names[0]}")
    first.write_at(70, [b"\xff"])
    with pytest.raises(StorageError, match="not the last segment"):
        opened(files)


def test_indexes_start_at_the_snapshot() -> None:
    files = MemoryFiles()
    journal = opened(files, segment_bytes=100)
    fill(journal, 6, term=1)
    snapshot = Snapshot(SnapshotId(8, 1), 5)
    journal.cut_before(snapshot.id.end_offset)
    assert journal.first_index > 1
    again = opened(files, snapshot)
    assert again.last_index == journal.last_index == 7
    assert [entry for entry in again.entries if entry[0]] == [
        entry for entry in journal.entries if entry[0]
    ]


def test_a_newer_or_conflicting_snapshot_replaces_the_log() -> None:
    for snapshot in (
        Snapshot(SnapshotId(100, 3), 60),
        Snapshot(SnapshotId(4, 2), 3),
        Snapshot(SnapshotId(3, 1), 3),
    ):
        files = MemoryFiles()
        fill(opened(files), 6, term=1)
        again = opened(files, snapshot)
        assert again.entries == [(b"", snapshot.index, snapshot.id.epoch)]
        assert again.end_offset == snapshot.id.end_offset
        fill(again, 1, term=5)
        assert opened(files, snapshot).last_index == snapshot.index + 1


def test_a_gap_between_snapshot_and_log_is_an_error() -> None:
    files = MemoryFiles()
    journal = opened(files, segment_bytes=100)
    fill(journal, 6, term=1)
    journal.cut_before(8)
    with pytest.raises(StorageError, match="entries are missing"):
        opened(files)


def test_round_trip_of_records() -> None:
    files = MemoryFiles()
    journal = opened(files)
    fill(journal, 1, term=1, records=3)
    (_, (command, _, _)) = opened(files).entries
    assert command[:1] == KIND_RECORDS
    assert [record.value for record in decode_batch(command[1:])] == [b"0.0", b"0.1", b"0.2"]


def damaged(files: MemoryFiles, position: int) -> None:
    path = f"{DIRECTORY}/{0:020d}.log"
    content = bytearray(files.read(path))
    content[position] ^= 0xFF
    files.replace(path, bytes(content))


def test_damage_to_synced_entries_is_an_error() -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.set_term(1, 1)
    fill(journal, 3, term=1)
    journal.close()
    whole = files.read(f"{DIRECTORY}/{0:020d}.log")
    damaged(files, 150)
    for _ in range(2):
        with pytest.raises(
            StorageError, match="can be read up to offset 2, but had entries up to offset 6"
        ):
            opened(files)
    assert len(files.read(f"{DIRECTORY}/{0:020d}.log")) == len(whole), (
        "the log must not be truncated"
    )
    damaged(files, 150)
    assert opened(files).end_offset == 6
    files.remove(f"{DIRECTORY}/{0:020d}.log")
    with pytest.raises(StorageError, match="damaged"):
        opened(files)


def test_a_missing_quorum_state_is_an_error() -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.set_term(1, 1)
    fill(journal, 1, term=1)
    files.remove(f"{DIRECTORY}/quorum-state")
    with pytest.raises(StorageError, match="quorum-state is missing"):
        opened(files)


def test_entries_truncated_by_a_new_leader_may_be_missing_later() -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.set_term(1, 1)
    fill(journal, 3, term=1)
    journal.set_term(2, None)
    journal.sync()
    journal.truncate_from(2)
    journal = opened(files)
    assert (journal.end_offset, journal.term) == (2, 2)
    journal.reset(Snapshot(SnapshotId(1, 1), 2))
    assert opened(files, Snapshot(SnapshotId(1, 1), 2)).end_offset == 1


def test_after_a_failed_sync_a_restart_writes_the_tail_again() -> None:
    """What was written can still be read then, but no later sync would save it.

    A power loss must not take it back.
    """
    files = MemoryFiles()
    journal = opened(files, segment_bytes=300)
    fill(journal, 10, term=1)

    def fail(operation: str, path: str) -> None:
        if operation == "sync" and path.endswith(".log"):
            raise StorageError("injected")

    files.on_operation = fail
    with pytest.raises(StorageError, match="injected"):
        fill(journal, 1, term=1)
    files.on_operation = None
    restarted = opened(files, segment_bytes=300)
    assert restarted.last_index == 12
    files.crash(random.Random(1))
    assert opened(files, segment_bytes=300).entries == restarted.entries


@pytest.mark.parametrize(("term", "voted_for"), [(6, None), (7, 3), (7, None)])
def test_neither_a_term_nor_a_vote_is_taken_back(term: int, voted_for: int | None) -> None:
    journal = opened(MemoryFiles())
    journal.set_term(7, 2)
    with pytest.raises(AssertionError):
        journal.set_term(term, voted_for)
