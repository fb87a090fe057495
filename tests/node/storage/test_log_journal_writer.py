"""When a log directory has a journal, and what it saves."""

import asyncio
from collections import Counter

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.node.storage.side_files import inventory
from raftlog.testing.simulation import memory_files
from tests.node.storage.storage_helpers import NAME
from tests.simulation.one_log.journal_sweep import History, start
from tests.waiting import until


def leftovers(history: History) -> tuple[int, list[str]]:
    """Return the version of the inventory, and the files of the journal."""
    files = history.files
    return inventory.read(files, "/a").version, [name for name in files._names if "journal" in name]


def test_many_logs_share_one_flush_and_a_clean_stop_leaves_no_trace() -> None:
    async def run() -> None:
        history = History()
        await history.begin()
        names = [TopicPartition("many", index) for index in range(20)]
        for name in names:
            history.create(name)
            await history.write(name)
        synced = Counter()
        history.refuses = lambda operation, path: synced.update([(operation, path[-3:])])
        await asyncio.gather(*(history.write(name, size_bytes=10) for name in names))
        assert (synced["sync", ".v1"], synced["sync", "log"]) == (1, 0)
        assert leftovers(history)[0] == 2
        await history.manager.close()
        assert leftovers(history) == (1, [])

    asyncio.run(run())


def test_a_clean_stop_leaves_no_trace_of_a_journal_that_somebody_has_removed() -> None:
    async def run() -> None:
        history = History()
        await history.begin()
        history.files.remove_tree("/a/raftlog-journal")
        await history.manager.close()
        assert leftovers(history) == (1, [])

    asyncio.run(run())


@pytest.mark.parametrize("is_foreseen", [True, False])
def test_a_full_disk_gets_its_journal_later(monkeypatch, is_foreseen: bool) -> None:
    async def run() -> None:
        history = History()
        history.manager = await start(history.files)
        history.create(NAME)
        if is_foreseen:
            monkeypatch.setattr(memory_files, "SPACE_BYTES", 1 << 20)
        else:
            monkeypatch.setattr(
                history, "refuses", lambda verb, path: verb == "write" and ".v1" in path
            )
        await history.write(count=20)
        assert len(history.promises.kept) == 20
        assert leftovers(history) == (1, [])
        monkeypatch.undo()
        await history.write(count=30)
        assert history.log.flusher.ticket is not None
        history.manager.abandon()

    asyncio.run(run())


def test_a_commit_that_hangs_is_seen_and_ends_with_its_directory() -> None:
    async def run() -> None:
        history = History()
        await history.begin()
        history.files.sync_delay = lambda _path: asyncio.Event().wait()
        writing = asyncio.create_task(history.write())
        await until(
            lambda: any("/a/raftlog-journal/" in wait.path for wait in history.files.waits())
        )
        history.manager.abandon()
        await writing
        assert not history.log.is_settled

    asyncio.run(run())
