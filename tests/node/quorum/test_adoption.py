"""Logs of Apache Kafka's controllers.

All voters give an entry the same index, whatever snapshots they have, and after a crash at any
point.
"""

from __future__ import annotations

import random

import pytest

from raftlog.base.protocol.batches import Record, encode_batch, iterate_records
from raftlog.base.protocol.control_records import ControlType, control_record_key
from raftlog.base.protocol.schemas import data_message
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.adoption import adopt_log
from raftlog.node.quorum.disk.journal import Journal, segment_name
from raftlog.node.quorum.disk.snapshots import SnapshotStore, encode_snapshot
from raftlog.node.quorum.states import SnapshotId
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.testing.simulation.memory_files import MemoryFiles

DIRECTORY = "/d/__cluster_metadata-0"
STATE = (
    b'{"clusterId":"","leaderId":2,"leaderEpoch":9,"votedId":-1,"appliedOffset":0,'
    b'"currentVoters":[{"voterId":1}],"data_version":0}'
)
# The epoch and the number of records of each batch. The first of an epoch is its leader's.
SIZES = [(5, 1), (5, 4), (5, 3), (7, 1), (7, 5), (7, 2)]


class PowerCut(Exception):
    pass


def kafkas_batches(*, by_kafka_from: int = 0) -> list[tuple[int, bytes]]:
    """Return each batch with its offset. Epochs before `by_kafka_from` are raftlog's."""
    batches = []
    offset = 0
    epochs = set()
    for epoch, count in SIZES:
        is_first = epoch not in epochs
        epochs.add(epoch)
        records = [
            Record(offset + delta, 5, None, b"%d" % (offset + delta)) for delta in range(count)
        ]
        if is_first:
            voters = [{"voter_id": 1}, {"voter_id": 2}]
            change = bytearray()
            fields = {
                "leader_id": 2,
                "voters": voters,
                "granting_voters": voters if epoch >= by_kafka_from else (),
            }
            data_message("leader_change_message").version(0).write(change, fields)
            records = [
                Record(offset, 5, control_record_key(ControlType.LEADER_CHANGE), bytes(change))
            ]
        batches.append(
            (
                offset,
                encode_batch(records, base_offset=offset, leader_epoch=epoch, control=is_first),
            )
        )
        offset += count
    return batches


def directory(
    files: MemoryFiles,
    *,
    snapshot: SnapshotId | None,
    start: int = 0,
    index: int | None = None,
    by_kafka_from: int = 0,
) -> None:
    files.make_directory(DIRECTORY)
    files.replace(f"{DIRECTORY}/quorum-state", STATE)
    if snapshot is not None:
        content = b"".join(
            encode_snapshot(
                [b"s"], epoch=snapshot.epoch, index=index, last_contained_ms=3, now_ms=4
            )
        )
        files.replace(f"{DIRECTORY}/{snapshot}.checkpoint", content)
    batches = [
        (offset, batch)
        for offset, batch in kafkas_batches(by_kafka_from=by_kafka_from)
        if offset >= start
    ]
    files.replace(f"{DIRECTORY}/{segment_name(start)}", b"".join(batch for _, batch in batches))
    files.replace(f"{DIRECTORY}/{start:020d}.index", b"stale")
    files.replace(f"{DIRECTORY}/leader-epoch-checkpoint", b"stale")


def opened(files: MemoryFiles) -> dict[int, tuple[int, int, bytes | None]]:
    """Adopt and open the log.

    Return Raft's index, the term and the value of each record by its offset.
    """
    at_once(adopt_log(files, DIRECTORY))
    store = SnapshotStore(files, DIRECTORY)
    content = store.open()
    assert content is None or content.records == [b"s"]
    journal = Journal(files, DIRECTORY, node_id=1, voters=VoterSet.of([1, 2, 3]), wall_ms=lambda: 1)
    at_once(journal.open(store.latest))
    assert (journal.term, journal.voted_for) == (9, 2), (
        "the leader that Kafka knew has this node's vote"
    )
    found = {}
    for command, index, term in journal.entries:
        if command:
            (record,) = iterate_records(memoryview(command)[1:])
            found[record.offset] = (index, term, None if record.key else record.value)
    journal.close()
    return found


CASES = {
    "no snapshot": {"snapshot": None},
    "the snapshot of a new cluster": {"snapshot": SnapshotId(0, 0)},
    "a snapshot of Kafka": {"snapshot": SnapshotId(8, 5)},
    "a later one, and a shorter log": {"snapshot": SnapshotId(9, 7), "start": 8},
    "a snapshot of raftlog from before": {
        "snapshot": SnapshotId(5, 5),
        "index": 3,
        "by_kafka_from": 7,
    },
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_the_index_of_an_entry_follows_from_its_offset(case: dict[str, object]) -> None:
    files = MemoryFiles()
    directory(files, **case)
    start = 0 if case["snapshot"] is None else case["snapshot"].end_offset
    expected = {}
    offset = 0
    for epoch, count in SIZES:
        for number in range(offset, offset + count):
            if number >= start:
                expected[number] = (number + 2, epoch, None if number in (0, 8) else b"%d" % number)
        offset += count
    assert opened(files) == expected
    names = files.list(DIRECTORY)
    assert [name for name in names if name.endswith(".log")] == [segment_name(start)]
    assert not any(name.endswith((".index", ".adopted", "-checkpoint")) for name in names)
    before = {name: files.read(f"{DIRECTORY}/{name}") for name in names}
    assert opened(files) == expected
    assert {name: files.read(f"{DIRECTORY}/{name}") for name in files.list(DIRECTORY)} == before


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_a_power_cut_at_any_point(case: dict[str, object]) -> None:
    left = 10**9

    def count_down(operation: str, path: str) -> None:
        nonlocal left
        left -= 1
        if left < 0:
            raise PowerCut

    whole = MemoryFiles()
    directory(whole, **case)
    expected = opened(whole)
    for point in range(10**4):
        left = 10**9
        files = MemoryFiles(count_down)
        directory(files, **case)
        left = point
        try:
            at_once(adopt_log(files, DIRECTORY))
        except PowerCut:
            left = 10**9
            files.crash(random.Random(point))
            assert opened(files) == expected
        else:
            assert point > 10
            return


def test_a_log_of_raftlog_stays_as_it_is() -> None:
    files = MemoryFiles()
    directory(files, snapshot=SnapshotId(8, 5), index=4, by_kafka_from=99)
    before = {name: files.read(f"{DIRECTORY}/{name}") for name in files.list(DIRECTORY)}
    at_once(adopt_log(files, DIRECTORY))
    assert {name: files.read(f"{DIRECTORY}/{name}") for name in files.list(DIRECTORY)} == before
