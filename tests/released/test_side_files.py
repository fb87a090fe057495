"""Version 1 of the small files that raftlog keeps beside Kafka's.

The samples never change: later releases must read them.
"""

import uuid
from pathlib import Path

from raftlog.base.ids import NO_LEADER_EPOCH, TopicPartition
from raftlog.node.core.replication.set_aside_rules import Cause, Reason
from raftlog.node.quorum.repair.recovered import Recovery
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import checkpoints, inventory
from raftlog.ops.local.up.last_start import read_last_start
from raftlog.ops.local.up.running import has_been_ready

SAMPLES = Path(__file__).with_name("side-files-1")


def test_the_inventory_of_a_directory():
    found = inventory.read(OsFiles(), str(SAMPLES))
    assert (found.directories, found.broker_epoch, found.starts) == (
        {"1" * 32: "/disks/a"},
        7,
        ("2" * 32,),
    )
    assert (found.durable, found.accepted, found.doubtful) == (
        ("orders-0",),
        ("orders-1",),
        ("orders-1",),
    )


def test_the_numbers_of_segments():
    marks = checkpoints.read(
        OsFiles(), str(SAMPLES / checkpoints.FIRST_SEGMENTS), checkpoints.parse_offsets
    )
    assert divmod(marks[TopicPartition("orders", 0)], checkpoints.FIRST_SEGMENT_FACTOR) == (26, 3)


def test_the_recovery_of_a_quorum():
    found = Recovery.read(OsFiles(), str(SAMPLES))
    (voter,) = found.awaited
    assert (found.former_end_offset, found.start_offset) == (120, 2**40)
    assert (voter.node_id, voter.directory_id, voter.addresses[0].host) == (
        2,
        uuid.UUID(int=5),
        "b.example",
    )


def test_the_last_start_of_up():
    found = read_last_start(SAMPLES)
    assert (found.nodes, found.base_port, found.clients, found.metrics) == (
        (1, 2, 3),
        9092,
        ("127.0.0.1:9092",),
        ("127.0.0.1:9292",),
    )
    assert (found.console_port, found.registry_port) == (None, None)
    assert found.overridden == ()


def test_the_last_start_of_up_with_services_and_overrides():
    found = read_last_start(SAMPLES.with_name("up-overrides-1"))
    assert (found.console_port, found.registry_port) == (8080, 8081)
    assert found.overridden == ("num.partitions",)


def test_the_epoch_of_a_log_that_a_move_has_set_aside():
    moved = SAMPLES.with_name("aside-moved-1")
    assert set_aside_logs.read(OsFiles(), str(moved), now_ms=0).moved_epoch == 2
    (earlier,) = SAMPLES.with_name("aside-1").iterdir()
    assert set_aside_logs.read(OsFiles(), str(earlier), now_ms=0).moved_epoch == NO_LEADER_EPOCH


def test_the_cause_in_the_text_of_a_log_that_was_set_aside():
    moved = set_aside_logs.read(OsFiles(), str(SAMPLES.with_name("aside-moved-1")), now_ms=0)
    assert Reason.from_stored(moved.reason).cause is Cause.MOVED_WITH_FEW_IN_SYNC
    (path,) = SAMPLES.with_name("aside-1").iterdir()
    truncated = set_aside_logs.read(OsFiles(), str(path), now_ms=0)
    assert Reason.from_stored(truncated.reason).cause is Cause.OTHER


def test_the_mark_of_a_cluster_that_has_been_ready():
    assert has_been_ready(SAMPLES.with_name("up-running-1"))
