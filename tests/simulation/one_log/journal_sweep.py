"""Sweeps the journal: each operation on a log, with a crash before each change of a file.

A history runs once, and copies the disk and the promises made so far at each crash point. Each copy
then suffers each kind of crash, and a node starts on it.

Two more sweeps use the same copies. One puts each over an earlier one, as a second `cp -a` does.
The other adds a bad bit to a power cut.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import pickle
import random
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.environment import Environment, JournalPlan
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import decode_batch, iterate_batches
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.segment_replacement import Replacement, SegmentReplacer, no_copies
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.reads import zero_copy
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.node.storage.storage_helpers import (
    NAME,
    T0,
    TOPIC_ID,
    ManualClock,
    append,
    batch,
    config_of,
    read_whole,
    settings_for,
)

OTHER: Final = TopicPartition("other", 0)
CONFIG: Final = config_of(flush_messages=1)
SEGMENT: Final = f"/a/{NAME}/{0:020}.log"
SETTINGS: Final = settings_for("/a,/b")


async def start(files, settings=SETTINGS, seed=0) -> LogManager:
    manager = LogManager(Environment(ManualClock(), random.Random(seed), files, None), settings)
    await manager.open("cluster", 1)
    return manager


async def values_of(log: Log) -> dict[int, bytes]:
    batches = iterate_batches(await read_whole(log))
    return {each.offset: each.value for _, data in batches for each in decode_batch(data)}


class SmallJournalFiles(MemoryFiles):
    def journal_plan(self) -> JournalPlan:
        """Each half has room for seven commits."""
        return JournalPlan(size_bytes=64 * 1024, after_syncs=4)


class LosesWrites(random.Random):
    """Makes a crash lose every unsynced write, and all or none of the unsynced names."""

    def __init__(self, keeps_names: bool) -> None:
        super().__init__()
        self.randint = max if keeps_names else min

    def random(self) -> float:
        return 0.0


class TearsWrites(random.Random):
    """Makes a crash keep a random part of the unsynced writes, and all names."""

    def randint(self, a: int, b: int) -> int:
        return super().randint(a, b) if a else b


# None is a kill, which loses nothing.
CRASHES: Final[dict[str, Callable[[int], random.Random | None]]] = {
    "kill": lambda _seed: None,
    "nothing survives": lambda _seed: LosesWrites(False),
    "names survive": lambda _seed: LosesWrites(True),
    "torn writes": TearsWrites,
    "torn writes and names": random.Random,
}


@dataclass
class Promises:
    kept: dict[tuple[TopicPartition, int], bytes] = field(default_factory=dict)
    set_aside: list[bytes] = field(default_factory=list)
    removed: set[bytes] = field(default_factory=set)


class History:
    """Two logs in one directory. The methods `do_…` are the operations on the first."""

    def __init__(self, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.files = SmallJournalFiles()
        self.files.sync_delay = self._pause
        self.files.on_operation = self._before
        self.promises = Promises()
        self.points: list[tuple[str, bytes]] = []
        self.is_watched = False
        self.refuses = lambda _operation, _path: False
        self._numbers = itertools.count()

    @property
    def log(self) -> Log:
        return self.manager.logs[NAME]

    async def _pause(self, path: str) -> None:
        for _ in range(self.rng.choice((1, 2, 10))):
            await asyncio.sleep(0)

    def _before(self, operation: str, path: str) -> None:
        if self.is_watched and operation not in ("read", "open"):
            disk = copy.copy(self.files)
            disk.on_operation = disk.sync_delay = None
            self.points.append((f"{operation} {path}", pickle.dumps((disk, self.promises))))
        if self.refuses(operation, path):
            raise StorageError(f"can't {operation} {path}: refused")

    async def begin(self) -> None:
        """Start a node, and write until the last records of both logs are only in the journal."""
        self.manager = await start(self.files, seed=self.rng.random())
        logs = [self.create(NAME), self.create(OTHER)]
        while not all(log.flusher.ticket for log in logs):
            await asyncio.gather(self.write(), self.write(OTHER))
        await asyncio.gather(self.write(count=4), self.write(OTHER, count=4))

    def create(self, name: TopicPartition, topic_id: uuid.UUID = TOPIC_ID) -> Log:
        home = self.manager.directories[0].id
        return self.manager.create(name, topic_id, CONFIG, directory_id=home)

    async def write(self, name=NAME, *, count=1, size_bytes=300) -> None:
        for _ in range(count):
            log = self.manager.logs[name]
            value = (b"<%d>" % next(self._numbers)).ljust(size_bytes, b".")
            offset = log.log_end_offset
            append(log, batch(value))
            await log.settle()
            if log.is_settled:
                self.promises.kept[name, offset] = value

    def release(self, start_offset: int = 0, end_offset: int = 1 << 30) -> list[bytes]:
        """Allow the first log to lose these records, and return them."""
        kept = self.promises.kept
        keys = [key for key in kept if key[0] == NAME and start_offset <= key[1] < end_offset]
        return [kept.pop(key) for key in keys]

    async def run(self, operation: str) -> None:
        await self.begin()
        self.is_watched = True
        await getattr(self, f"do_{operation}")()
        if NAME in self.manager.logs:
            await self.write(count=2)
        if OTHER in self.manager.logs:
            await self.write(OTHER, count=16)  # Both halves are overwritten.
        self._before("end", "")
        self.manager.abandon()

    async def do_append(self) -> None:
        await asyncio.gather(self.write(count=9), self.write(count=9), self.write(OTHER, count=9))

    async def do_long_tail(self) -> None:
        for size_bytes in (9_000, 20_000, 40_000):
            await self.write(size_bytes=size_bytes)

    async def do_slow_retirement(self) -> None:
        """The journal is full before its other half is free."""
        is_free = asyncio.Event()
        self.files.sync_delay = lambda path: (
            is_free.wait() if str(NAME) in path else self._pause(path)
        )
        await self.write(OTHER, count=18)
        is_free.set()
        for _ in range(30):
            await asyncio.sleep(0)

    async def do_roll(self) -> None:
        self.log.on_rolled = lambda _name: None  # The flush in the background is late.
        self.log.roll()

    async def do_truncate(self, count: int = 2) -> None:
        offset = self.log.log_end_offset - count
        removed = self.release(offset)
        async with self.log.announced_cut(offset):
            self.log.truncate_to(offset)
        await self.log.flush()
        self.promises.removed.update(removed)

    async def do_truncate_and_append(self) -> None:
        """The append does not wait for a flush, and a commit is in flight."""
        append(self.log, batch(b"in flight"))
        self.log.settle_soon(lambda: None)
        await asyncio.sleep(0)
        offset = self.log.log_end_offset - 3
        removed = self.release(offset)
        self.log.truncate_to(offset)
        await self.write()
        self.promises.removed.update(removed, [b"in flight"])

    async def do_truncate_across_segments(self) -> None:
        self.log.roll()
        await self.write(count=3)
        await self.do_truncate(5)

    async def do_truncate_after_zero_copy(self) -> None:
        segment = self.log.segments.active
        segment.file.zero_copy_range(0, segment.size_bytes, b"")
        await zero_copy.take_back(self.files, self.log, self.log.log_end_offset - 2)
        await self.do_truncate()

    async def do_empty(self) -> None:
        removed = self.release()
        self.log.truncate_fully_and_start_at(0)
        await self.write(size_bytes=9_000)
        self.promises.removed.update(removed)

    async def do_retention(self) -> None:
        self.release()
        assert self.log.delete_old_segments(2 * T0, self.log.log_end_offset)

    async def do_compact(self) -> None:
        """The segment was flushed before its roll, and loses its first batch."""
        log = self.log
        await log.flush()
        await self.manager.checkpoint_recovery_points()
        old = log.segments.active
        await self.do_roll()
        self.release(0, 1)
        cleaned = log.segments.begin_cleaned(0)
        for header, content in list(old.batches_from(0))[1:]:
            cleaned.write((content,))
            cleaned.added_batch(header)
        cleaned.complete()
        cleaned.seal = cleaned.seal_at(log.log_end_offset)
        await cleaned.sync_all()
        assert await log.replace_segments(cleaned, [old])
        old.remove()

    async def do_repair(self) -> None:
        segment = self.log.segments.active
        replacer = SegmentReplacer(self.log, self.files, ManualClock())
        await replacer.close_segment(segment)
        await replacer.replace(segment, Replacement(copies=no_copies))

    async def do_delete_and_create(self) -> None:
        removed = self.release()
        self.create(NAME, uuid.UUID(int=7))
        await self.write(size_bytes=9_000)
        self.promises.removed.update(removed)

    async def do_create_alike(self) -> None:
        """The new topic's segment grows through the positions of the former one's entries."""
        removed = self.release()
        self.create(NAME, uuid.UUID(int=7)).flusher.journal = None
        await self.write()
        self.promises.removed.update(removed)
        await self.write(count=len(removed))

    async def do_stop_and_truncate(self) -> None:
        await self.manager.close()
        self.manager = await start(self.files)
        self.create(NAME)
        self.create(OTHER)
        await self.do_truncate()

    async def do_set_aside(self) -> None:
        self.promises.set_aside = self.release()
        self.manager.set_aside(NAME)

    async def do_move_and_return(self) -> None:
        for source, target in itertools.permutations(self.manager.directories):
            future = await target.open_future(NAME, TOPIC_ID, CONFIG)
            future.append_as_follower(await read_whole(self.log))
            await future.settle()
            target.complete_move(NAME, source)
            await target.sync_names()
            source.remove_left(NAME)
            await source.sync_names()
            await self.write()

    async def do_full_disk(self) -> None:
        """An append fails, and then there is no room for a ticket."""
        self.refuses = lambda operation, path: operation == "write" and path.endswith(".log")
        try:
            await self.write()
        except KafkaStorageError:
            self.refuses = lambda operation, path: operation == "open" and "journal" in path

    async def do_failed_commit(self) -> None:
        self.refuses = lambda operation, path: operation == "sync" and "journal/" in path

    async def do_failed_segment(self) -> None:
        """The first sync fails and drops the pages. The journal's own sync would then succeed."""
        self.refuses = lambda operation, path: operation == "sync" and str(NAME) in path
        try:
            await self.log.flush()
        except KafkaStorageError:
            self.refuses = lambda _operation, _path: False
        for _ in range(20):
            if not self.manager.offline:
                await self.write(OTHER)
        assert self.manager.offline
        self.manager.abandon()
        self.manager = await start(self.files)
        self.create(NAME)
        self.create(OTHER)

    async def do_stop(self) -> None:
        await self.manager.close()
        await self.begin()

    async def do_kill(self) -> None:
        self.manager.abandon()
        await self.begin()

    async def do_power_cut(self) -> None:
        self.manager.abandon()
        self.files.crash(LosesWrites(False))
        await self.begin()


OPERATIONS: Final = [name.removeprefix("do_") for name in vars(History) if name.startswith("do_")]
# In memory, a directory is renamed file by file. No real crash leaves a part of that.
RENAMING: Final = ("delete_and_create", "create_alike", "set_aside", "move_and_return")


async def check(files: MemoryFiles, promises: Promises) -> None:
    """Start a node, and compare its logs with the promises."""
    manager = await start(files, seed=1)
    try:
        assert not manager.offline, "a directory has failed"
        assert not manager.log_trust.untrusted, "a log is untrusted"
        assert not any(log.damage.ranges for log in manager.logs.values()), "a log is damaged"
        found = {name: await values_of(log) for name, log in manager.logs.items()}
        for (name, offset), value in promises.kept.items():
            assert found.get(name, {}).get(offset) == value, f"{name} has lost offset {offset}"
        assert not promises.removed & {*found.get(NAME, {}).values()}, "a removed record is back"
        stored = b"".join(files.read(path) for path in files._names if path.endswith(".log"))
        assert all(value in stored for value in promises.set_aside), "a stray log has lost records"
    finally:
        manager.abandon()


def _erase_blocks_in_flight(files: MemoryFiles) -> None:
    """A commit that is interrupted also destroys the former content of its blocks."""
    for path, inode in files._names.items():
        for position, content in inode.writes if "journal/" in path else ():
            inode.durable[position : position + len(content)] = bytes(len(content))


def restored(state: bytes) -> tuple[MemoryFiles, Promises]:
    files, promises = pickle.loads(state)
    files._locked.clear()
    files._directories = {"/a", "/b"}  # A lost rename would leave an empty directory.
    return files, promises


def first_failure(operation: str, *, seed: int = 0, step: int = 1) -> str | None:
    """Return what goes wrong in every `step`th pair of a crash point and a kind of crash."""
    history = History(seed)
    with asyncio.Runner() as runner:
        runner.run(history.run(operation))
        cases = list(enumerate(itertools.product(history.points, CRASHES)))
        for number, ((point, state), crash) in cases[::step]:
            if operation in RENAMING and crash == "torn writes and names":
                continue
            files, promises = restored(state)
            if rng := CRASHES[crash](seed + number):
                _erase_blocks_in_flight(files)
                files.crash(rng)
            try:
                runner.run(check(files, promises))
            except (AssertionError, KafkaStorageError) as error:
                return f"seed {seed}, case {number}, before {point}, {crash}: {error}"
    return None


def first_failure_of_a_copy(operation: str, *, seed: int = 0, step: int = 1) -> str | None:
    """Return where the journal and the tickets of the first state change a later state."""
    history = History(seed)
    with asyncio.Runner() as runner:
        runner.run(history.run(operation))
        earlier, first = restored(history.points[0][1])
        leftovers = {path: earlier.read(path) for path in earlier._names if "journal" in path}
        for number, (point, state) in list(enumerate(history.points))[::step]:
            files, promises = restored(state)
            for path, content in leftovers.items():
                is_in_use = "journal/" in path or files.list(path.rpartition("/")[0])
                if is_in_use and not files.exists(path):
                    files.replace(path, content)
            # Until the next append, a revoked ticket can undo a truncation, as a crash can.
            has_grown = any(key[0] == NAME for key, _ in promises.kept.items() - first.kept.items())
            if operation.startswith("truncate") and not has_grown:
                promises.removed.clear()
            try:
                runner.run(check(files, promises))
            except (AssertionError, KafkaStorageError) as error:
                return f"seed {seed}, copy {number}, before {point}: {error}"
    return None


def flip(files: MemoryFiles, path: str, position: int, mask: int = 1) -> None:
    content = bytearray(files.read(path))
    content[position] ^= mask
    files.replace(path, bytes(content))


def first_failure_with_a_bad_bit(position: int, *, step: int = 1) -> str | None:
    """Damage a byte that only a segment has, cut the power, and cut it again during the start."""
    history = History()

    async def run() -> None:
        await history.begin()
        history.manager.abandon()
        history.files.crash(LosesWrites(False))
        flip(history.files, SEGMENT, position)
        history.release(0, 1)
        history.is_watched = True
        (await start(history.files)).abandon()
        history._before("end", "")

    async def lacks_records(files: MemoryFiles, promises: Promises) -> bool:
        manager = await start(files, seed=1)
        manager.abandon()
        content = files.read(SEGMENT)
        kept = [value for (name, _), value in promises.kept.items() if name == NAME]
        return not manager.logs[NAME].damage or not all(value in content for value in kept)

    with asyncio.Runner() as runner:
        runner.run(run())
        cases = list(enumerate(itertools.product(history.points, CRASHES)))
        for number, ((point, state), crash) in cases[::step]:
            files, promises = restored(state)
            if rng := CRASHES[crash](number):
                files.crash(rng)
            if runner.run(lacks_records(files, promises)):
                return f"case {number}, before {point}, {crash}"
    return None
