"""Version 1 of the files about checks and damage.

The sample never changes: later releases must read it.

In `orders-0`, offset 1 was given up and offset 4 waits for a repair. `users-0` is compacted.
"""

import shutil
from pathlib import Path

import pytest

from raftlog.base.errors import RecordsDamaged
from raftlog.base.ids import TopicPartition
from raftlog.node.broker.repair.history import read_history
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.segments.segment_checksums import Newest, Seal, SegmentChecksums
from raftlog.node.storage.side_files import checked_json, checkpoints
from raftlog.ops.datadir.dump import Choice, dump
from tests.node.storage.storage_helpers import open_log, read_all

SAMPLE = Path(__file__).with_name("damage-1")


def opened(name, tmp_path):
    return open_log(
        OsFiles(),
        str(shutil.copytree(SAMPLE / name, tmp_path / name)),
        recovery_point=7,
        clean_shutdown=True,
    )


def test_damaged_offsets_stay_closed_and_their_files_are_kept(tmp_path):
    log = opened("orders-0", tmp_path)
    assert [(found.start_offset, found.end_offset) for found in log.damage.ranges] == [(4, 5)]
    assert len(log.damage.kept_names) == 2
    with pytest.raises(RecordsDamaged, match="offsets 4 to 4"):
        read_all(log)
    log.abandon()


def test_placeholders_say_whether_their_records_are_still_sought():
    entries = [
        entry
        for path in sorted(SAMPLE.glob("orders-0/*.log"))
        for entry in dump(str(path), Choice())
    ]
    assert {
        entry["base_offset"]: entry["placeholder"] for entry in entries if "placeholder" in entry
    } == {1: "lost", 4: "missing"}


def test_a_compacted_segment_has_its_layout(tmp_path):
    log = opened("users-0", tmp_path)
    assert log.segments.holding(0).seal == Seal(size_bytes=1113, end_offset=3, gaps_crc=0)
    assert log.damage.rebuilt == ()
    log.abandon()


def test_the_largest_timestamp_beside_a_seal():
    stored = (
        b'{"version":1,"layout":{"size_bytes":73,"end_offset":1,"gaps_crc":0},'
        b'"aborted_crc":0,"newest":{"timestamp_ms":1700000000000,"offset":0}}\ne13079ee\n'
    )
    newest = checked_json.decode(stored, SegmentChecksums).newest
    assert newest == Newest(timestamp_ms=1_700_000_000_000, offset=0)


def test_the_history_of_scrubs():
    history = read_history(OsFiles(), str(SAMPLE))
    assert (history.checked_ms, history.repair_count) == (1798380125056, 1)
    assert [(repair.outcome, repair.topic, repair.start_offset) for repair in history.repairs] == [
        ("lost", "orders", 1)
    ]


def test_the_copy_of_the_topic_ids():
    topic_ids = checkpoints.parse_offsets(
        (SAMPLE / checkpoints.TOPIC_IDS).read_text(encoding="utf-8")
    )
    stored = checkpoints.parse_partition_metadata(
        (SAMPLE / "users-0/partition.metadata").read_text(encoding="utf-8")
    )
    assert topic_ids[TopicPartition("users", 0)] == stored.int


def test_a_checkpoint_has_a_checksum():
    text = (SAMPLE / checkpoints.RECOVERY_POINTS).read_text(encoding="utf-8")
    assert checkpoints.parse_offsets(text) == {
        TopicPartition("orders", 0): 7,
        TopicPartition("users", 0): 7,
    }
    with pytest.raises(ValueError, match="checksum"):
        checkpoints.parse_offsets(text.replace("users 0 7", "users 0 6"))


@pytest.mark.parametrize("pattern", ["raftlog-*", "*/raftlog-*", "*/*.raftlog-checksums"])
def test_log_dump_reads_the_files(pattern):
    types = {entry["type"] for path in SAMPLE.glob(pattern) for entry in dump(str(path), Choice())}
    assert types
    assert "damage" not in types
