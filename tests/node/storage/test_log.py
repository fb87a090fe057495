"""A partition's log: the bytes of its files, appends, failed writes, reads by offset and time."""

from __future__ import annotations

import asyncio
import random
import re
import struct
import uuid
from pathlib import Path

import pytest
from storage_helpers import (
    NAME,
    T0,
    TOPIC_ID,
    ManualClock,
    append,
    batch,
    config_of,
    idempotent,
    new_log,
    open_log,
    read_all,
    run,
)

from raftlog.base.errors import (
    CorruptMessage,
    InvalidProducerEpoch,
    KafkaStorageError,
    MessageTooLarge,
    OffsetOutOfRange,
    OutOfOrderSequenceNumber,
    RecordListTooLarge,
    StorageError,
)
from raftlog.base.protocol.batches import Record, decode_records, encode_batch, parse_header, verify
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.log.appending import AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads.timestamps import offset_for_timestamp, offset_of_max_timestamp
from raftlog.testing.simulation.memory_files import MemoryFiles

pytestmark = pytest.mark.failover

EVER = 1 << 30


# --- files ----------------------------------------------------------------------------------------


def test_files_of_a_closed_log(tmp_path: Path) -> None:
    directory = str(tmp_path / "flights-3")
    log = new_log(OsFiles(), directory, index_interval_bytes=100)
    one = batch(b"a" * 80, timestamp_ms=T0)
    for count in range(4):
        append(log, batch(b"a" * 80, timestamp_ms=T0 + count), epoch=2)
    run(log.close())
    files = {path.name: path.read_bytes() for path in Path(directory).iterdir()}
    assert sorted(files) == [
        "00000000000000000000.index",
        "00000000000000000000.log",
        "00000000000000000000.timeindex",
        "00000000000000000004.snapshot",
        "leader-epoch-checkpoint",
        "partition.metadata",
    ]
    size = len(one)
    assert len(files["00000000000000000000.log"]) == 4 * size
    assert files["00000000000000000000.index"] == struct.pack(
        ">iiiiii", 1, size, 2, 2 * size, 3, 3 * size
    )
    assert files["00000000000000000000.timeindex"] == struct.pack(
        ">qiqiqi", T0 + 1, 1, T0 + 2, 2, T0 + 3, 3
    )
    # Kafka ignores the topic id and the checksum.
    assert re.fullmatch(rb"0\n1\n2 0[ \t]{160}\n", files["leader-epoch-checkpoint"])
    assert files["partition.metadata"] == b"version: 0\ntopic_id: AAAAAAAAAAAAAAAAAPEWRw"
    header = parse_header(files["00000000000000000000.log"], 2 * size)
    assert (header.base_offset, header.leader_epoch) == (2, 2)


def test_topic_id_is_read_from_the_directory(tmp_path: Path) -> None:
    directory = str(tmp_path / "flights-3")
    run(new_log(OsFiles(), directory).close())
    assert open_log(OsFiles(), directory, clean_shutdown=True).topic_id == TOPIC_ID


def test_a_damaged_leader_epoch_checkpoint_is_built_from_the_batches(tmp_path: Path) -> None:
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory))
    for epoch in (2, 2, 5):
        log.append_as_leader(
            encode_batch([Record(0, T0, None, b"v")]), leader_epoch=epoch, now_ms=T0
        )
    run(log.close())
    (directory / "leader-epoch-checkpoint").write_text("nonsense\n")
    log = open_log(OsFiles(), str(directory), clean_shutdown=True, recovery_point=3)
    assert log.epochs.entries() == [(2, 0), (5, 2)]
    assert [file.path for file in log.damage.rebuilt] == [
        str(directory / "leader-epoch-checkpoint")
    ]


def test_an_epoch_without_records_does_not_stay_in_the_checkpoint(tmp_path: Path) -> None:
    directory = str(tmp_path / "flights-3")
    log = new_log(OsFiles(), directory)
    log.append_as_follower(batch(b"a", base_offset=0, leader_epoch=2))
    log.epochs.assign(3, 1)  # It leads, but gets no record.
    run(log.close())
    log = open_log(OsFiles(), directory, clean_shutdown=True, recovery_point=1)
    log.append_as_follower(batch(b"b", base_offset=1, leader_epoch=2))
    run(log.close())
    log = open_log(OsFiles(), directory, clean_shutdown=True, recovery_point=2)
    assert log.epochs.entries() == [(2, 0)]
    assert not log.damage.rebuilt


def test_preallocated_zeros_in_indexes_are_ignored(tmp_path: Path) -> None:
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory), index_interval_bytes=0)
    for _ in range(5):
        append(log, batch(b"x" * 50))
    expected = read_all(log)
    run(log.close())
    for name in ("00000000000000000000.index", "00000000000000000000.timeindex"):
        with (directory / name).open("ab") as file:
            file.write(bytes(960))
    again = open_log(
        OsFiles(), str(directory), config=config_of(index_interval_bytes=0), clean_shutdown=True
    )
    assert again.log_end_offset == 5
    assert read_all(again) == expected
    append(again, batch())
    run(again.close())
    assert (directory / "00000000000000000000.index").stat().st_size == 5 * 8


def test_room_for_a_segment_is_kept_until_it_is_rolled(tmp_path: Path) -> None:
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory), preallocate=True, segment_bytes=1 << 20)

    def room(base_offset: int) -> int:
        return (directory / f"{base_offset:020d}.log").stat().st_blocks * 512

    append(log, batch(b"a" * 100))
    assert room(0) >= 1 << 20
    assert log.segments.size_bytes < 200
    log.roll()
    append(log, batch(b"b" * 100))
    assert room(0) < 1 << 17
    assert room(1) >= 1 << 20
    log.reconfigure(config_of(preallocate=False, segment_bytes=1 << 20))
    expected = read_all(log)
    log.abandon()  # As by `kill -9`.
    again = open_log(OsFiles(), str(directory))
    assert read_all(again) == expected
    assert room(1) >= 1 << 20
    run(again.close())
    assert room(1) < 1 << 17
    assert read_all(open_log(OsFiles(), str(directory), clean_shutdown=True)) == expected


def test_zeros_preallocated_by_a_crashed_kafka_are_cut(tmp_path: Path) -> None:
    """Kafka preallocates segments by making the file longer.

    It truncates the file when the segment is full or closed cleanly.
    """
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory))
    for _ in range(3):
        append(log, batch(b"a" * 100))
    expected = read_all(log)
    log.abandon()
    path = directory / "00000000000000000000.log"
    with path.open("r+b") as file:
        file.truncate(1 << 24)
    again = open_log(OsFiles(), str(directory))
    assert (again.log_end_offset, read_all(again), path.stat().st_size) == (
        3,
        expected,
        len(expected),
    )
    assert append(again, batch()).first_offset == 3


@pytest.mark.parametrize("suffix", ["index", "timeindex"])
def test_a_missing_index_is_rebuilt(tmp_path: Path, suffix: str) -> None:
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory), index_interval_bytes=0, segment_bytes=1024)
    for count in range(30):
        append(log, batch(b"x" * 100, timestamp_ms=T0 + count))
    expected = read_all(log)
    run(log.close())
    lost = directory / f"00000000000000000000.{suffix}"
    content = lost.read_bytes()
    lost.unlink()
    again = open_log(
        OsFiles(), str(directory), config=config_of(index_interval_bytes=0), clean_shutdown=True
    )
    assert read_all(again) == expected
    assert again.log_end_offset == 30
    assert lost.read_bytes() == content


def test_recovery_logs_how_much_it_cut(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory))
    append(log, batch(b"whole"))
    append(log, batch(b"torn" * 10))
    log.abandon()
    path = directory / "00000000000000000000.log"
    path.write_bytes(path.read_bytes()[:-7])
    again = open_log(OsFiles(), str(directory))
    assert again.log_end_offset == 1
    assert [record.value for record in decode_records(read_all(again))] == [b"whole"]
    (line,) = [record.getMessage() for record in caplog.records if "cut" in record.getMessage()]
    assert "cut 101 bytes at offset 1" in line


def test_recovery_cuts_the_log_at_a_flipped_bit(tmp_path: Path) -> None:
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory), segment_bytes=1024)
    for _ in range(40):
        append(log, batch(b"x" * 100))
    log.abandon()
    path = directory / "00000000000000000012.log"
    assert path.exists()
    content = bytearray(path.read_bytes())
    content[200] ^= 4
    path.write_bytes(content)
    again = open_log(OsFiles(), str(directory), config=config_of(segment_bytes=1024))
    assert again.log_end_offset == 13
    assert not (directory / "00000000000000000018.log").exists()
    assert append(again, batch()).first_offset == 13


# --- appending ------------------------------------------------------------------------------------


def test_refused_batches_are_not_written() -> None:
    log = new_log(MemoryFiles(), max_message_bytes=500, segment_bytes=1024)
    append(log, idempotent(0))
    bad = bytearray(batch(b"two"))
    bad[-1] ^= 1
    refused = [
        (batch(b"x" * 600), MessageTooLarge),
        (b"", CorruptMessage),
        (bytes(bad), CorruptMessage),
        (batch(b"one") + bytes(bad), CorruptMessage),
        (batch(b"x" * 400) * 3, RecordListTooLarge),
        (idempotent(2), OutOfOrderSequenceNumber),
        (idempotent(1, epoch=-1 + 1) + idempotent(3), OutOfOrderSequenceNumber),
    ]
    before = read_all(log)
    for records, error in refused:
        with pytest.raises(error):
            append(log, records)
    assert read_all(log) == before
    assert (log.log_end_offset, log.segments.size_bytes) == (1, len(before))
    assert append(log, idempotent(1)).first_offset == 1


def test_a_marker_is_never_too_large() -> None:
    log = new_log(MemoryFiles(), max_message_bytes=1)
    marker = encode_end_marker(7, 0, committed=False, coordinator_epoch=0, timestamp_ms=1)
    for records, origin in ((marker, AppendOrigin.CLIENT), (batch(), AppendOrigin.COORDINATOR)):
        with pytest.raises(MessageTooLarge):
            append(log, records, origin=origin)
    assert append(log, marker, origin=AppendOrigin.COORDINATOR).first_offset == 0


def test_duplicates_get_their_first_offset() -> None:
    log = new_log(MemoryFiles())
    append(log, batch())
    first = append(log, idempotent(0, count=3))
    append(log, idempotent(3))
    again = append(log, idempotent(0, count=3))
    assert (
        (again.first_offset, again.last_offset, again.duplicate)
        == (first.first_offset, first.last_offset, True)
        == (1, 3, True)
    )
    assert log.log_end_offset == 5


def test_an_append_returns_the_log_start_offset() -> None:
    log = new_log(MemoryFiles())
    assert append(log, idempotent(0, count=3)).log_start_offset == 0
    log.advance_log_start(2)
    # The first is a duplicate.
    for records in (idempotent(0, count=3), batch(), batch() + batch()):
        assert append(log, records).log_start_offset == 2


def test_a_producer_that_begins_its_sequences_again_is_refused() -> None:
    """franz-go does that after `PurgeTopicsFromClient`, and a back-fill has old timestamps."""
    log = new_log(MemoryFiles())
    for sequence in range(20):
        append(log, idempotent(sequence))
    for count in (1, 3):
        with pytest.raises(OutOfOrderSequenceNumber):
            append(log, idempotent(0, count=count, timestamp_ms=T0 - 1))


def test_the_last_batches_of_a_vanished_leader_can_be_retried_late() -> None:
    leader = new_log(MemoryFiles())
    for sequence in range(40):
        append(leader, idempotent(sequence), epoch=1 + sequence // 20)
    successor = new_log(MemoryFiles())
    successor.append_as_follower(read_all(leader), verified_offset=40)
    for sequence in range(40, 60):
        append(successor, idempotent(sequence), epoch=3)
    for sequence in (*range(15, 20), *range(35, 40)):
        retried = append(successor, idempotent(sequence), epoch=3)
        assert (retried.duplicate, retried.first_offset) == (True, sequence)


def test_producers_survive_failover_and_restart(tmp_path: Path) -> None:
    files = OsFiles()
    leader = new_log(files, str(tmp_path / "leader-0"))
    follower = new_log(files, str(tmp_path / "follower-0"))
    for sequence in range(6):
        append(leader, idempotent(sequence), epoch=1)
    follower.append_as_follower(read_all(leader))
    assert append(follower, idempotent(5), epoch=2).duplicate
    assert append(follower, idempotent(6), epoch=2).first_offset == 6
    with pytest.raises(OutOfOrderSequenceNumber):
        append(follower, idempotent(8), epoch=2)
    run(follower.close())
    again = open_log(files, str(tmp_path / "follower-0"), clean_shutdown=True)
    assert append(again, idempotent(6), epoch=3).first_offset == 6
    append(again, idempotent(0, epoch=1), epoch=3)
    with pytest.raises(InvalidProducerEpoch):
        append(again, idempotent(7), epoch=3)
    again.abandon()
    after_kill = open_log(files, str(tmp_path / "follower-0"))
    assert append(after_kill, idempotent(0, epoch=1), epoch=3).duplicate


def test_log_append_time() -> None:
    log = new_log(MemoryFiles(), message_timestamp_type="LogAppendTime")
    appended = append(log, batch(b"a", timestamp_ms=5) + batch(b"b", timestamp_ms=6), now_ms=T0 + 9)
    assert appended.log_append_time_ms == T0 + 9
    data = read_all(log)
    verify(data)
    assert [(record.offset, record.timestamp_ms) for record in decode_records(data)] == [
        (0, T0 + 9),
        (1, T0 + 9),
    ]


def test_coordinators_may_write_control_batches() -> None:
    log = new_log(MemoryFiles())
    marker = encode_batch(
        [Record(0, T0, b"\x00\x00\x00\x01", b"\x00\x00\x00\x00\x00\x07")],
        producer_id=5,
        producer_epoch=0,
        control=True,
        transactional=True,
    )
    verification = log.producers.begin_verification(
        5, epoch=0, sequence=0, transaction_version=0, now_ms=0
    )
    append(
        log,
        idempotent(0, transactional=True),
        origin=AppendOrigin.COORDINATOR,
        verification=verification,
    )
    assert log.producers.transactions.oldest_start == 0
    append(log, marker, origin=AppendOrigin.COORDINATOR)
    assert log.producers.transactions.oldest_start is None
    assert log.log_end_offset == 2


def test_followers_keep_offsets_and_epochs() -> None:
    log = new_log(MemoryFiles())
    records = (
        batch(b"a", b"b", base_offset=0, leader_epoch=3)
        + batch(b"c", base_offset=2, leader_epoch=5)
        + batch(base_offset=9, leader_epoch=5)
    )
    log.append_as_follower(records + b"\x00" * 30)
    assert log.epochs.entries() == [(3, 0), (5, 2)]
    assert read_all(log) == records
    with pytest.raises(CorruptMessage):
        log.append_as_follower(batch(base_offset=9, leader_epoch=5))
    assert log.log_end_offset == 10


def test_a_failed_write_does_not_change_the_log() -> None:
    def refuse(operation: str, path: str) -> None:
        if operation == "write" and path.endswith(".log") and broken:
            raise StorageError(f"can't write {path}: No space left on device")

    broken = False
    files = MemoryFiles(refuse)
    log = new_log(files)
    append(log, idempotent(0))
    before = read_all(log)
    broken = True
    with pytest.raises(KafkaStorageError, match="No space left"):
        append(log, idempotent(1))
    broken = False
    assert (read_all(log), log.log_end_offset) == (before, 1)
    assert append(log, idempotent(1)).first_offset == 1


def test_no_appends_after_a_failed_sync() -> None:
    def refuse(operation: str, path: str) -> None:
        if operation == "sync" and path.endswith(".log"):
            raise StorageError(f"can't sync {path}: Input/output error")

    log = new_log(MemoryFiles(refuse), flush_messages=2)
    append(log, batch())
    append(log, batch())
    with pytest.raises(KafkaStorageError):
        asyncio.run(log.settle())
    with pytest.raises(KafkaStorageError, match="takes no more records"):
        append(log, batch())
    assert log.failed


def test_records_are_settled_while_fewer_than_flush_messages_are_not_on_disk() -> None:
    log = new_log(MemoryFiles(), flush_messages=3)
    append(log, batch(b"a", b"b"))
    assert (log.is_settled, log.settled_offset, log.flusher.synced_offset) == (True, 2, 0)
    append(log, batch(b"c"))
    assert (log.is_settled, log.settled_offset) == (False, 0)
    asyncio.run(log.settle())
    assert (log.is_settled, log.settled_offset, log.flusher.synced_offset) == (True, 3, 3)


def test_records_that_were_cut_during_a_sync_do_not_count_as_synced() -> None:
    cuts = [2]

    def cut(operation: str, path: str) -> None:
        if operation == "sync_directory" and cuts and log.log_end_offset == 3:
            log.truncate_to(cuts.pop())

    log = new_log(MemoryFiles(cut), flush_messages=1)
    append(log, batch(b"a", b"b"))
    append(log, batch(b"c"))
    asyncio.run(log.sync_later())
    assert not cuts
    assert (log.log_end_offset, log.settled_offset) == (2, 0)


# --- reading --------------------------------------------------------------------------------------


def test_reads_end_at_the_size_and_offset_asked_for() -> None:
    log = new_log(MemoryFiles())
    size = append(log, batch(b"a", b"b")).size_bytes
    append(log, batch(b"c", b"d"))
    read = log.read
    assert read(4, size_bytes_max=EVER, end_offset=4) == b""
    assert read(2, size_bytes_max=EVER, end_offset=2) == b""
    assert len(read(0, size_bytes_max=EVER, end_offset=4) or b"") == 2 * size
    assert len(read(1, size_bytes_max=EVER, end_offset=3) or b"") == size
    assert read(0, size_bytes_max=EVER, end_offset=1) == b""  # Half of a batch is none.
    assert read(0, size_bytes_max=size - 1, end_offset=4) == b""
    assert len(read(0, size_bytes_max=1, end_offset=4, minimum_one_batch=True) or b"") == size
    for offset in (-1, 5):
        with pytest.raises(OffsetOutOfRange):
            read(offset, size_bytes_max=EVER, end_offset=4)


def test_cold_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    from raftlog.testing.simulation.memory_files import MemoryFile

    log = new_log(MemoryFiles())
    append(log, batch(b"cold"))
    expected = read_all(log)
    monkeypatch.setattr(MemoryFile, "read_at_cached", lambda self, offset, size_bytes: None)
    assert log.read(0, size_bytes_max=EVER, end_offset=1) is None
    assert run(log.read_cold(0, size_bytes_max=EVER, end_offset=1)) == expected


def test_look_up_by_time() -> None:
    log = new_log(MemoryFiles(), segment_bytes=1024, index_interval_bytes=0)
    for count in range(30):
        records = [
            Record(0, T0 + 10 * count, None, b"x" * 50),
            Record(0, T0 + 10 * count + 5, None, b"y" * 50),
        ]
        append(log, encode_batch(records), epoch=4)
    found = run(offset_for_timestamp(log, T0 + 101))
    assert found == (T0 + 105, 21, 4)
    assert run(offset_for_timestamp(log, 0)) == (T0, 0, 4)
    assert run(offset_for_timestamp(log, T0 + 1000)) is None
    assert run(offset_of_max_timestamp(log)) == (T0 + 295, 59, 4)
    log.advance_log_start(30)
    assert run(offset_for_timestamp(log, 0)) == (T0 + 150, 30, 4)


# --- epochs and cutting ---------------------------------------------------------------------------


def test_epochs_end_where_the_next_begin() -> None:
    log = new_log(MemoryFiles())
    append(log, batch(b"a", b"b"), epoch=1)
    append(log, batch(b"c"), epoch=4)
    log.epochs.assign(6, 3)
    assert log.end_offset_for_epoch(1) == (1, 2)
    assert log.end_offset_for_epoch(5) == (4, 3)
    assert log.end_offset_for_epoch(6) == (6, 3)
    assert log.end_offset_for_epoch(7) == (-1, -1)
    log.truncate_to(2)
    assert log.epochs.entries() == [(1, 0)]


def test_a_cold_read_starts_again_after_a_truncation() -> None:
    log = new_log(MemoryFiles(), segment_bytes=1024)
    for _ in range(30):
        append(log, batch(b"x" * 100))

    async def cut_while_reading() -> None:
        with pytest.raises(OffsetOutOfRange):
            await log.read_cold(25, size_bytes_max=EVER, end_offset=30)

    real = log.segments.read_cold

    async def interrupted(*arguments: object) -> object:
        data = await real(*arguments)  # type: ignore[arg-type]
        if log.log_end_offset == 30:
            log.truncate_to(20)
        return data

    log.segments.read_cold = interrupted  # type: ignore[method-assign,assignment]
    run(cut_while_reading())


def test_a_new_topic_id_can_be_adopted() -> None:
    files = MemoryFiles()
    log = new_log(files)
    log.set_topic_id(uuid.UUID(int=77))
    run(log.close())
    assert open_log(files, clean_shutdown=True).topic_id == uuid.UUID(int=77)


def test_closed_logs_refuse_appends() -> None:
    log = new_log(MemoryFiles(), clock=ManualClock())
    run(log.close())
    with pytest.raises(KafkaStorageError, match="closed"):
        append(log, batch())
    assert not log.failed
    assert log.topic_partition == NAME


def test_a_time_index_sealed_after_the_last_flush_is_not_trusted_after_a_power_loss() -> None:
    """Everything was flushed before the roll, so nothing seems to be left to flush."""
    for seed in range(20):
        for flushes in (0, 1):
            files = MemoryFiles()
            log = new_log(files, index_interval_bytes=0)
            log.append_as_leader(batch(), leader_epoch=0, now_ms=T0)
            run(log.flush())
            log.abandon()
            log = open_log(files, recovery_point=1)
            log.roll()
            for _ in range(flushes):
                run(log.flush())
            files.crash(random.Random(seed))
            log = open_log(files, recovery_point=1)
            found = run(offset_for_timestamp(log, T0))
            assert found is not None, f"seed {seed}"
            assert found.offset == 0, f"seed {seed}"


def test_after_a_failed_sync_a_restart_writes_the_tail_and_the_topic_id_again() -> None:
    """What was written can still be read then, but no later sync would save it.

    A power loss must not take it back.
    """

    def fail(operation: str, path: str) -> None:
        if operation == "sync" and path.endswith(name):
            raise StorageError("injected")

    for seed in range(20):
        for name in (".log", "partition.metadata"):
            files = MemoryFiles()
            log = new_log(files, segment_bytes=300)
            for number in range(9):
                append(log, batch(b"%d" % number))
            files.on_operation = fail
            with pytest.raises(KafkaStorageError, match="injected"):
                run(log.flush())
            files.on_operation = None
            log.abandon()
            log = open_log(files, config=log.config)
            run(log.flush())
            files.crash(random.Random(seed))
            log = open_log(files, config=log.config, recovery_point=log.flusher.recovery_point)
            assert [record.value for record in decode_records(read_all(log))] == [
                b"%d" % number for number in range(9)
            ], (seed, name)
            assert log.topic_id == TOPIC_ID


@pytest.mark.parametrize("end_offset", [0, 2], ids="end_offset={}".format)
@pytest.mark.parametrize("then", ["append", "flush", "kill"])
def test_a_power_loss_does_not_bring_back_records_that_were_cut(end_offset: int, then: str) -> None:
    """The new ones have the same size, so only their leader epoch tells the old ones from them."""
    for seed in range(50):
        files = MemoryFiles()
        log = new_log(files)
        for _ in range(5):
            append(log, batch(b"old"))
        run(log.flush())
        log.truncate_to(end_offset)
        if then == "flush":
            run(log.flush())
        elif then == "kill":
            log.abandon()
            log = open_log(files, recovery_point=5)
        for _ in range(3):
            append(log, batch(b"new"), epoch=1)
        recovery_point = log.flusher.recovery_point
        files.crash(random.Random(seed))
        kept = decode_records(read_all(open_log(files, recovery_point=recovery_point)))
        assert {record.value for record in kept if record.offset >= end_offset} <= {b"new"}, (
            f"seed {seed}"
        )


class NamesLost(random.Random):
    """A random source for a power loss that keeps all data but loses unsynced directory changes."""

    def random(self) -> float:
        return 0.5

    def randint(self, a: int, b: int) -> int:
        return a


def test_a_power_loss_does_not_bring_back_segments_that_recovery_has_removed() -> None:
    files = MemoryFiles()
    log = new_log(files, segment_bytes=300)
    for _ in range(9):
        append(log, batch(b"old"))
    run(log.flush())
    second = log.segments.bases[1]
    log.segments.from_offset(0)[0].file.write_at(100, [b"damage"])
    log = open_log(files, config=log.config)
    assert log.log_end_offset < second
    while log.log_end_offset < second:
        append(log, batch(b"new"), epoch=1)
    files.crash(NamesLost())
    assert open_log(files, config=log.config).log_end_offset == second


def test_a_truncation_removes_zeros_that_a_power_loss_has_left_behind_the_new_end() -> None:
    """The first truncation had written zeros to the end of its last block, but the old size of the
    file came back.
    """
    files = MemoryFiles()
    log = new_log(files, segment_bytes=600)
    size_bytes = append(log, batch(b"old")).size_bytes
    for _ in range(19):
        append(log, batch(b"old"))
    run(log.close())
    files.open("/data/flights-3/00000000000000000000.log").write_at(
        2 * size_bytes, [bytes(2 * size_bytes)]
    )
    log = open_log(files, config=log.config, recovery_point=20)
    log.truncate_to(3)
    append(log, batch(b"new"), epoch=1)
    assert [(record.offset, record.value) for record in decode_records(read_all(log))] == [
        (0, b"old"),
        (1, b"old"),
        (2, b"new"),
    ]


def test_an_index_that_was_built_again_is_on_disk_before_the_log_is_used() -> None:
    config = config_of(segment_bytes=1024, index_interval_bytes=0)
    for seed in range(20):
        files = MemoryFiles()
        log = new_log(files, segment_bytes=1024, index_interval_bytes=0)
        for count in range(30):
            append(log, batch(b"x" * 100, timestamp_ms=T0 + count))
        run(log.flush())
        log.abandon()
        files.remove("/data/flights-3/00000000000000000000.index")
        log = open_log(files, config=config, recovery_point=30)
        files.crash(random.Random(seed))
        log = open_log(files, config=config, recovery_point=log.flusher.recovery_point)
        for count in range(30):
            assert run(offset_for_timestamp(log, T0 + count)) == (T0 + count, count, 0), (
                f"seed {seed}"
            )


def test_recovery_with_fewer_descriptors_than_logs(tmp_path: Path) -> None:
    files = OsFiles()
    directories = [str(tmp_path / f"flights-{number}") for number in range(3)]
    for directory in directories:
        log = new_log(files, directory)
        for _ in range(30):
            append(log, batch(b"v" * 100_000))
        log.abandon()

    async def recover(directory: str, handles: OpenFiles) -> int:
        log = await Log.open(
            PartitionDirectory(handles, directory),
            topic_partition=NAME,
            config=config_of(),
            clock=ManualClock(),
        )
        return log.log_end_offset

    async def recover_all() -> list[int]:
        handles = OpenFiles(files, files_max=1)
        return await asyncio.gather(*(recover(directory, handles) for directory in directories))

    assert run(recover_all()) == [30, 30, 30]
