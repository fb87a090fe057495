"""Version 1 of a log directory's journal, after a power cut.

Two logs have eight records each, of which their segments have four. Both halves are in use.
In `log-journal-named-1`, the inventory also names the journal, and each ticket names its topic.
`durable-ends-1` has that inventory just after the replay.

The samples never change: later releases must read them.
"""

import asyncio
import json
import shutil
import uuid
from pathlib import Path

import pytest

from raftlog.base.errors import StorageError
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import inventory
from raftlog.node.storage.side_files.checkpoints import MetaProperties
from raftlog.ops.datadir.full_disk import free_space
from raftlog.ops.datadir.journals import journal_obstacles
from tests.in_process import run_here
from tests.node.storage.storage_helpers import open_log, settings_for
from tests.simulation.one_log.journal_sweep import start

SAMPLE = Path(__file__).with_name("log-journal-1")
WHOLE = {"flights-3": 8, "other-0": 8}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return shutil.copytree(SAMPLE, tmp_path / "data")


@pytest.fixture
def named(tmp_path: Path) -> Path:
    return shutil.copytree(SAMPLE.with_name("log-journal-named-1"), tmp_path / "named")


def start_and_stop(*directories: Path) -> tuple[dict[str, int], int]:
    """Return the end of each log, and the number of untrusted logs."""

    async def run():
        manager = await start(OsFiles(), settings_for(",".join(map(str, directories))))
        await manager.close()
        ends = {str(name): log.log_end_offset for name, log in manager.logs.items()}
        return ends, len(manager.log_trust.untrusted)

    return asyncio.run(run())


@pytest.fixture
def second_disk(data: Path) -> Path:
    """The node's other log directory, which has no logs."""
    _, directory_id = json.loads((data / "raftlog-directory.json").read_text())["directories"]
    other = data.with_name("other")
    other.mkdir()
    meta = MetaProperties("cluster", 1, uuid.UUID(directory_id))
    (other / "meta.properties").write_bytes(meta.format())
    return other


def test_a_start_replays_it_and_leaves_the_files_of_earlier_releases(data):
    (data / ".kafka_cleanshutdown").write_text('{"version":0,"brokerEpoch":-1}')
    assert start_and_stop(data) == (WHOLE, 0)
    assert not list(data.rglob("raftlog-journal*"))
    assert json.loads((data / "raftlog-directory.json").read_text())["version"] == 1


def test_it_follows_a_log_that_was_moved_to_another_disk(data, second_disk):
    (data / "flights-3").rename(second_disk / "flights-3")
    assert start_and_stop(second_disk, data) == (WHOLE, 0)


def test_it_is_not_replayed_into_a_log_that_was_opened_without_it(data):
    open_log(OsFiles(), str(data / "flights-3")).abandon()
    assert start_and_stop(data) == (WHOLE | {"flights-3": 4}, 0)


@pytest.mark.parametrize(
    ("block", "end", "untrusted"), [(6, 7, 0), (5, 6, 2), (2, 4, 2), (7, 8, 0)]
)
def test_only_the_last_commit_may_be_torn(data, block, end, untrusted):
    (journal,) = (data / "raftlog-journal").glob("*.v1")
    with journal.open("r+b") as file:
        file.seek(block * 4096 + 100)
        file.write(b"damage")
    for _ in range(2):
        assert start_and_stop(data) == (dict.fromkeys(WHOLE, end), untrusted)


@pytest.mark.parametrize("kept_bytes", [None, 0, 8192])
def test_its_loss_is_noticed(data, kept_bytes, caplog):
    (journal,) = (data / "raftlog-journal").glob("*.v1")
    if kept_bytes is None:
        shutil.rmtree(journal.parent)
    else:
        journal.write_bytes(journal.read_bytes()[:kept_bytes])
    assert start_and_stop(data) == (dict.fromkeys(WHOLE, 4), 2)
    assert "may have lost their last records" in caplog.text


def test_a_copy_without_the_tmp_files_is_noticed(tmp_path, caplog):
    data = shutil.copytree(SAMPLE, tmp_path / "data", ignore=shutil.ignore_patterns("*.tmp"))
    assert start_and_stop(data) == (dict.fromkeys(WHOLE, 4), 2)
    assert "has lost its *.tmp files" in caplog.text


def test_a_later_version_is_refused(data):
    (journal,) = (data / "raftlog-journal").glob("*.v1")
    journal.rename(journal.with_suffix(".v2"))
    with pytest.raises(StorageError, match="needs a later release"):
        start_and_stop(data)


def test_the_tools_name_it_until_their_advice_is_followed(data):
    def notes() -> list[str]:
        _, errors = run_here("log", "dump", str(data / "flights-3"))
        return [*errors.splitlines(), *journal_obstacles([str(data)])]

    assert ["start the node once" in note for note in notes()] == [True, True]
    start_and_stop(data)
    assert notes() == []


def test_freeing_the_disk_keeps_the_end_of_a_log(data):
    (data / "replication-offset-checkpoint").write_text("0\n1\nflights 3 8\n")
    plan = free_space(data, ["flights"], open_store=None, execute=True, on_plan=lambda _plan: None)
    assert [deletion.end_offset for deletion in plan.deletions] == [8]
    assert start_and_stop(data) == (WHOLE, 0)


def test_a_named_journal_is_replayed(named):
    assert start_and_stop(named) == (WHOLE, 0)


def test_a_journal_with_another_name_is_a_leftover(named):
    found = inventory.read(OsFiles(), str(named))
    (journal,) = (named / "raftlog-journal").glob("*.v1")
    assert found.may_rely_on(journal.name)
    assert not found.may_rely_on("0123456789abcdef.v1")


def test_a_ticket_of_another_topic_is_not_replayed(named):
    shutil.copy(named / "other-0/partition.metadata", named / "flights-3")
    (named / "recovery-point-offset-checkpoint").unlink()
    ends, _ = start_and_stop(named)
    assert ends == WHOLE | {"flights-3": 4}


def test_the_ends_that_a_replay_has_proven():
    found = inventory.read(OsFiles(), str(SAMPLE.with_name("durable-ends-1")))
    assert (found.has_journal, found.durable_ends) == (False, WHOLE)
