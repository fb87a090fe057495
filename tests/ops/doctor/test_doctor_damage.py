"""What the doctor says about the damage that brokers report, and about damaged files of a node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from uuid import UUID

import pytest
from msgspec.structs import replace

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.scrub_report import DiskScrub, OpenDamage, ScrubReport
from raftlog.node.core.log.checkpoint_text import format_checkpoint, with_checksum
from raftlog.node.storage.segments.segment_checksums import Seal, SegmentChecksums
from raftlog.node.storage.side_files import checked_json, checkpoints
from raftlog.ops.doctor import partition_files
from raftlog.ops.doctor.checks import examine
from raftlog.ops.doctor.diagnosis import diagnose_directory
from raftlog.ops.doctor.facts import Broker, Facts, Partition, Scrubs
from raftlog.ops.doctor.findings import Level
from tests.in_process import run_here

DAY_MS = 86_400_000
NOW_MS = 100 * DAY_MS


def facts_with(report: ScrubReport, *, on_broker: int = 1, isr: tuple[int, ...] = (1, 2)) -> Facts:
    return Facts(
        brokers={node: Broker(node, "host", 9090 + node) for node in (1, 2)},
        partitions=[Partition(TopicPartition("orders", 0), 1, (1, 2), isr)],
        scrubs=Scrubs({on_broker: report}, NOW_MS),
    )


def damaged(*, has_no_copy: bool = False, obstacle: str = "") -> ScrubReport:
    found = OpenDamage(
        topic="orders",
        partition=0,
        start_offset=10,
        end_offset=20,
        reason="bad",
        has_no_copy=has_no_copy,
        needs_whole_copy=False,
        obstacle=obstacle,
    )
    return ScrubReport(damage=(found,), damage_count=1)


@pytest.mark.parametrize(
    ("report", "on_broker", "level", "commands"),
    [
        pytest.param(damaged(), 1, Level.WARNING, [], id="repairable"),
        pytest.param(damaged(obstacle="no room"), 2, Level.WARNING, [], id="blocked-on-a-follower"),
        pytest.param(
            damaged(obstacle="no room"),
            1,
            Level.PROBLEM,
            ["raftlog topics accept-loss orders:0 --force"],
            id="blocked-on-the-leader",
        ),
        pytest.param(
            damaged(has_no_copy=True),
            1,
            Level.PROBLEM,
            ["raftlog topics accept-loss orders:0"],
            id="no-other-replica",
        ),
    ],
)
def test_damage_is_a_problem_if_readers_wait_for_the_operator(
    report: ScrubReport, on_broker: int, level: Level, commands: list[str]
) -> None:
    (finding,) = examine(facts_with(report, on_broker=on_broker))
    assert (finding.level, [fix.command for fix in finding.fixes]) == (level, commands)
    assert f"offsets 10 to 19 on broker {on_broker}" in finding.text
    assert report.damage[0].obstacle in finding.meaning


def test_the_archive_is_named_before_records_are_given_up() -> None:
    facts = facts_with(damaged(has_no_copy=True))
    facts.stored_archive_url = "s3://bucket/shop"
    (finding,) = examine(facts)
    assert [fix.command for fix in finding.fixes] == [
        "raftlog restore s3://bucket/shop --dry-run",
        "raftlog topics accept-loss orders:0",
    ]


@pytest.mark.parametrize(
    "report",
    [damaged(has_no_copy=True), damaged(obstacle="no answer")],
    ids=["no-other-replica", "blocked"],
)
def test_a_compacted_log_is_restored_before_records_are_given_up(report: ScrubReport) -> None:
    compacted = tuple(replace(found, needs_whole_copy=True) for found in report.damage)
    facts = facts_with(replace(report, damage=compacted))
    facts.stored_archive_url = "s3://bucket/shop"
    (finding,) = examine(facts)
    rescue, give_up = (fix.command for fix in finding.fixes)
    assert rescue.startswith("raftlog restore s3://bucket/shop --read-only --download")
    assert give_up.startswith("raftlog topics accept-loss orders:0")


def test_a_follower_is_not_blamed_for_the_damage_of_its_leader() -> None:
    (finding,) = examine(facts_with(damaged(has_no_copy=True), isr=(1,)))
    assert "keep broker 2 from catching up" in finding.meaning
    assert [finding.check for finding in examine(facts_with(ScrubReport(), isr=(1,)))] == [
        "under-replicated"
    ]


@pytest.mark.parametrize(
    ("interval_days", "age_days", "checks"),
    [(7, 13, []), (7, 15, ["scrubs"]), (0, 50, [])],
    ids=["in-time", "overdue", "disabled"],
)
def test_a_scrub_is_overdue_after_two_intervals(
    interval_days: int, age_days: int, checks: list[str]
) -> None:
    disks = (DiskScrub(path="/a", checked_ms=NOW_MS - age_days * DAY_MS), DiskScrub(path="/new"))
    facts = facts_with(ScrubReport(interval_ms=interval_days * DAY_MS, disks=disks))
    assert [finding.check for finding in examine(facts)] == checks


# --- files ---


def batch_at(offset: int) -> bytes:
    content = bytearray(encode_batch([Record(0, 1000, None, b"x" * 100)]))
    content[:8] = offset.to_bytes(8, "big")
    content[12:16] = bytes(4)  # The leader epoch.
    return bytes(content)


BATCH_BYTES = len(batch_at(0))
CLOSED = f"orders-0/{0:020}.log"
ACTIVE = f"orders-0/{5:020}.log"


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """A log directory after a clean stop. Its log has two segments with five batches each."""
    (tmp_path / "orders-0").mkdir()
    (tmp_path / CLOSED).write_bytes(b"".join(map(batch_at, range(5))))
    (tmp_path / ACTIVE).write_bytes(b"".join(map(batch_at, range(5, 10))))
    (tmp_path / "orders-0/leader-epoch-checkpoint").write_text(
        with_checksum(format_checkpoint([(0, 0)]))
    )
    (tmp_path / "recovery-point-offset-checkpoint").write_text(
        with_checksum(format_checkpoint([("orders", 0, 10)]))
    )
    (tmp_path / ".kafka_cleanshutdown").touch()
    return tmp_path


def flipped(position: int) -> Callable[[bytes], bytes]:
    return lambda content: (
        content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :]
    )


def change(path: Path, how: Callable[[bytes], bytes]) -> None:
    path.write_bytes(how(path.read_bytes() if path.exists() else b""))


def texts(node: Path, **options: bool) -> list[str]:
    return [
        finding.text for finding in diagnose_directory(node, **options) if finding.check == "files"
    ]


@pytest.mark.parametrize(
    ("name", "how", "text"),
    [
        (CLOSED, flipped(2 * BATCH_BYTES + 80), "offsets 2 to 2 in {} are damaged"),
        # The base offset can be corrected.
        (CLOSED, flipped(2 * BATCH_BYTES + 5), "{} is damaged"),
        (
            CLOSED,
            lambda content: content[: 3 * BATCH_BYTES + 20],
            "offsets 3 to 4 in {} are damaged",
        ),
        (ACTIVE, flipped(BATCH_BYTES + 80), "offsets 6 to 6 in {} are damaged"),
        (ACTIVE, lambda content: content[: 3 * BATCH_BYTES], "offsets 8 to 9 in {} are damaged"),
        ("orders-0/leader-epoch-checkpoint", lambda content: bytes(len(content)), "{} is damaged"),
        ("orders-0/leader-epoch-checkpoint", flipped(4), "{} is damaged"),
        ("orders-0/raftlog-damage.json", lambda _: b"{}", "{} is damaged"),
        ("recovery-point-offset-checkpoint", flipped(13), "{} is damaged"),
    ],
)
def test_a_damaged_file_is_named_and_not_changed(
    node: Path, name: str, how: Callable[[bytes], bytes], text: str
) -> None:
    assert texts(node) == []
    change(node / name, how)
    before = {path: path.read_bytes() for path in node.rglob("*") if path.is_file()}
    assert any(found.startswith(text.format(node / name)) for found in texts(node))
    assert {path: path.read_bytes() for path in node.rglob("*") if path.is_file()} == before


def test_the_recovery_point_of_a_former_topic_is_no_loss(node: Path) -> None:
    name = TopicPartition("orders", 0)
    (node / "orders-0" / checkpoints.PARTITION_METADATA).write_bytes(
        checkpoints.format_partition_metadata(UUID(int=1001))
    )
    for topic_id, is_lost in ((UUID(int=1001), True), (UUID(int=1002), False)):
        (node / checkpoints.RECOVERY_POINTS).write_bytes(
            checkpoints.format_offsets({name: 20}, {name: checkpoints.tag_of(topic_id)})
        )
        assert any("offsets 10 to 19" in text for text in texts(node)) == is_lost


@pytest.mark.parametrize("is_stopped_cleanly", [True, False], ids="is_stopped_cleanly={}".format)
@pytest.mark.parametrize("offset", [2, 7], ids="offset={}".format)
def test_an_empty_segment_inside_another_one_is_no_loss(
    node: Path,
    offset: int,
    is_stopped_cleanly: bool,
) -> None:
    if not is_stopped_cleanly:
        (node / ".kafka_cleanshutdown").unlink()
    stray = node / f"orders-0/{offset:020}.log"
    stray.touch()
    (finding,) = (each for each in diagnose_directory(node) if each.check == "files")
    assert finding.text.startswith(f"{stray} is a stray file")
    assert finding.level == Level.WARNING
    assert not finding.fixes

    change(node / CLOSED, flipped(80))
    assert any(text.startswith("offsets 0 to 0 in") for text in texts(node))


def test_an_emptied_segment_and_a_new_one_are_no_strays(node: Path) -> None:
    (node / f"orders-0/{10:020}.log").touch()
    assert texts(node) == []
    change(node / ACTIVE, lambda _: b"")
    assert not any("is a stray file" in text for text in texts(node))


@pytest.fixture
def sealed(node: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The same directory with a seal. Only the chain is checked, because no budget is left."""
    monkeypatch.setattr(partition_files, "READ_BYTES_MAX", 0)
    name = TopicPartition("orders", 0)
    tags = {name: checkpoints.tag_of(UUID(int=1001))}
    for file, offset in ((checkpoints.RECOVERY_POINTS, 10), (checkpoints.FIRST_SEGMENTS, 0)):
        (node / file).write_bytes(checkpoints.format_offsets({name: offset}, tags))
    seal = Seal(size_bytes=5 * BATCH_BYTES, end_offset=5, gaps_crc=0)
    content = checked_json.encode(SegmentChecksums(seal=seal))
    (node / CLOSED).with_suffix(".raftlog-checksums").write_bytes(content)
    assert texts(node) == []
    return node


@pytest.mark.parametrize(("lost", "text"), [(CLOSED, "0 to 4"), (ACTIVE, "5 to 9")])
def test_a_hole_in_the_chain_is_named(sealed: Path, lost: str, text: str) -> None:
    (sealed / f"orders-0/{10:020}.log").touch()
    (sealed / lost).unlink()
    (found,) = texts(sealed)
    assert found == f"offsets {text} in {sealed / lost} are damaged: the file is missing"


@pytest.mark.parametrize(
    ("stage", "is_lost"), [(".deleted", False), (".swap", False), (".replaced.deleted", True)]
)
def test_a_first_segment_that_is_gone_after_a_crash(
    sealed: Path, stage: str, is_lost: bool
) -> None:
    (sealed / ".kafka_cleanshutdown").unlink()
    (sealed / CLOSED).rename(sealed / (CLOSED + stage))
    assert any("the file is missing" in text for text in texts(sealed)) == is_lost


def test_retention_may_end_during_the_check(sealed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (sealed / ".kafka_cleanshutdown").unlink()
    (sealed / CLOSED).unlink()
    read = partition_files.DirectoryCheck.read_checkpoints

    def read_too_early(check: partition_files.DirectoryCheck) -> None:
        read(check)
        entries = {TopicPartition("orders", 0): 5 * checkpoints.FIRST_SEGMENT_FACTOR}
        (sealed / checkpoints.FIRST_SEGMENTS).write_bytes(checkpoints.format_offsets(entries))

    monkeypatch.setattr(partition_files.DirectoryCheck, "read_checkpoints", read_too_early)
    assert texts(sealed) == []


def test_a_leftover_is_no_loss(sealed: Path) -> None:
    leftover = sealed / f"orders-0/{2:020}.log"
    leftover.write_bytes(batch_at(2))
    (found,) = texts(sealed, scrub=True)
    assert found.startswith(f"{leftover} is a leftover")


def test_an_unfinished_write_is_no_damage(node: Path) -> None:
    (node / ".kafka_cleanshutdown").unlink()
    change(node / ACTIVE, lambda content: content + batch_at(10)[:70])
    assert texts(node, scrub=True) == []


def test_only_a_scrub_reads_beyond_the_budget(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partition_files, "READ_BYTES_MAX", 0)
    change(node / CLOSED, flipped(80))
    _version, note = diagnose_directory(node).notes
    assert note.startswith("only 0 B of ")
    assert "--scrub" in note
    assert texts(node) == []
    assert "offsets 0 to 0 in" in run_here("doctor", str(node), "--scrub", status=1)[0]
    assert "--scrub needs DIR" in run_here("doctor", "--scrub", status=2)[1]


def test_a_file_that_the_scrub_could_not_repair_is_a_problem() -> None:
    (finding,) = examine(facts_with(ScrubReport(unrepaired_files={"/d/quorum-state": "no room"})))
    assert finding.level == Level.PROBLEM
    assert "could not repair /d/quorum-state: no room" in finding.text
