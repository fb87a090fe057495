"""A node's environment: clock, random numbers, disk and network. A node gets them as arguments.

The real implementations are `SystemClock`, `storage.disk.files.OsFiles` and
`network.listener.OsNetwork`. A simulation has its own, and runs the same code under a virtual
clock. It also replaces the event loop, which provides the time for pauses and timeouts.

Methods of files whose names end in `_later` do their work off the event loop.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

# Clients import this module for `Buffer`, and asyncio would add a tenth to their start.
if TYPE_CHECKING:
    import asyncio
    import random

type Buffer = bytes | bytearray | memoryview

TRUSTED_AFTER_MS: Final = 3_600_000  # Deletion by age ignores a jump ahead for this long.
ANY_AGE_MS: Final = 2**63 - 1
PAST_LEADS_MAX: Final = 32
HEAD_BYTES: Final = 64  # Enough for the header of a record batch.


class Timer(Protocol):
    def cancel(self) -> None: ...


class PastLead(NamedTuple):
    """A lead that a wall clock had until the monotonic time `until_ms`."""

    lead_ms: int
    until_ms: int


class LeadHistory:
    """The sliding minimum of a wall clock's lead, which is its time minus the monotonic time.

    The lead grows when the clock jumps ahead. So the lowest lead since some moment gives the wall
    time without the jumps since then. A backward jump takes effect at once.
    """

    def __init__(self, lead_ms: int, past: Sequence[PastLead] = ()) -> None:
        self.lead_ms = lead_ms
        self.past = list(past)  # Ascending in both fields.

    def follow(self, *, now_ms: int, lead_ms: int, period_ms: int = TRUSTED_AFTER_MS) -> None:
        """Add a reading of the clocks, and forget the leads from before the last `period_ms`."""
        past = self.past
        past.append(PastLead(self.lead_ms, now_ms))
        self.lead_ms = lead_ms
        while past and past[-1].lead_ms >= lead_ms:
            past.pop()
        while past and past[0].until_ms < now_ms - period_ms:
            del past[0]
        if len(past) > PAST_LEADS_MAX:
            # Join the two closest leads. The lower one stays, so nothing is deleted earlier.
            place = min(range(1, len(past)), key=lambda at: past[at].lead_ms - past[at - 1].lead_ms)
            joined_lead = PastLead(past[place - 1].lead_ms, past[place].until_ms)
            past[place - 1 : place + 1] = [joined_lead]

    def lowest_ms(self, *, since_ms: int) -> int:
        """Return the lowest lead since this monotonic time."""
        return next((each.lead_ms for each in self.past if each.until_ms >= since_ms), self.lead_ms)

    def skip(self, gap_ms: int) -> None:
        """Count this much of the monotonic time as a jump of the wall clock."""
        self.lead_ms -= gap_ms
        self.past = [PastLead(each.lead_ms - gap_ms, each.until_ms + gap_ms) for each in self.past]


class Clock(Protocol):
    """The time of a node.

    An implementation needs only `wall_ms` and `monotonic_ms`. The other methods have defaults.

    Retention, client sessions and transactions use `expiry_ms`. Heartbeats between nodes use
    `monotonic_ms`. The two are separate so that a test can let a day pass for the data while no
    heartbeat is late.

    A node gets the clock of its machine, and gives its components a
    `server.clock.cluster_clock.ClusterClock`.
    """

    # True if all nodes read this one object, so they need not compare their clocks.
    is_shared: bool = False
    is_corrected: bool = False  # True if the last `wall_ms` was not the time of the machine.
    stopped_by_ms: int | None = None  # The node's last run ended at or before this wall time.
    _leads: LeadHistory | None = None

    def wall_ms(self) -> int:
        """Milliseconds since the Unix epoch, for timestamps. Do not use it for timeouts."""

    def monotonic_ms(self) -> int:
        """Milliseconds since an arbitrary start, for heartbeats, lags and timeouts between nodes.

        The value never decreases.
        """

    def machine_ms(self) -> int:
        """The machine's own wall time, even if it is wrong.

        Other programs on the machine see the same time.
        """
        return self.wall_ms()

    def expiry_ms(self) -> int:
        """Milliseconds since an arbitrary start, for expiry. The value never decreases."""
        return self.monotonic_ms()

    def trusted_wall_ms(self, age_ms: int = ANY_AGE_MS) -> int:
        """Return the wall time that decides whether stored data is older than `age_ms`.

        It is `wall_ms` without the jumps ahead of the last hour, so a wrong clock that is corrected
        soon deletes no data. The wall clock also jumps ahead when a laptop wakes up.

        A jump counts as soon as it is `age_ms` ago, because all data from before it has that age
        anyway. So data that was written after a jump ages normally.
        """
        now_ms = self.expiry_ms()
        lead_ms = self.wall_ms() - now_ms
        self._leads = self._leads or LeadHistory(lead_ms)
        self._leads.follow(now_ms=now_ms, lead_ms=lead_ms)
        return now_ms + self._leads.lowest_ms(since_ms=now_ms - age_ms)

    def call_later(self, delay_ms: float, callback: Callable[[], object]) -> Timer:
        """Call `callback` when something expires, after `delay_ms` of `expiry_ms`."""
        import asyncio

        return asyncio.get_running_loop().call_later(delay_ms / 1000, callback)

    async def sleep_ms(self, delay_ms: float) -> None:
        """Wait until the next regular check, for `delay_ms` of `expiry_ms`."""
        import asyncio

        await asyncio.sleep(delay_ms / 1000)


class FileRange:
    """A range of a file, to be sent to a socket with zero-copy.

    The range shrinks as its bytes are sent.
    """

    __slots__ = ("head",)

    head: Buffer  # A copy of the first HEAD_BYTES.

    def __len__(self) -> int:
        raise NotImplementedError

    def send(self, socket_fd: int, size_bytes_max: int) -> int | None:
        """Send the next bytes.

        Return how many, or None if that would wait for the disk. Raises OSError, StorageError.
        """
        raise NotImplementedError

    def take(self) -> Buffer | None:
        """Remove the next few bytes from the range, and return a copy of them.

        Return None if that would wait for the disk. Raises StorageError.
        """
        raise NotImplementedError

    async def take_cold(self) -> Buffer:
        """As `take`, off the event loop. It also loads what follows into the page cache."""
        raise NotImplementedError


type Records = Buffer | FileRange


def head_of(records: Records) -> Buffer:
    """Return at least the first HEAD_BYTES of `records`."""
    return records.head if isinstance(records, FileRange) else records


def in_memory(records: Records) -> Buffer:
    """Assert that `records` is not a FileRange, and return it as a buffer.

    Use this for records that came from the network, or that were read without zero-copy.
    """
    assert not isinstance(records, FileRange)
    return records


def joined(parts: Sequence[Records]) -> bytes:
    """Concatenate parts that are all in memory."""
    return b"".join(map(in_memory, parts))


class File(Protocol):
    """An open file.

    Blocking calls use only the page cache, or happen during recovery. `async` ones may wait for the
    disk.
    """

    def size(self) -> int: ...

    def write_at(self, offset: int, buffers: Sequence[Buffer]) -> None:
        """Write all of `buffers` at byte `offset` in one call.

        Raises StorageError (disk full, I/O error, short write).
        """

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """Read `size_bytes` bytes at byte `offset`, fewer only at the end of the file.

        May wait for the disk.
        """

    def read_at_cached(self, offset: int, size_bytes: int) -> Buffer | None:
        """As `read_at`, but return None if it would have to wait for the disk (RWF_NOWAIT)."""

    async def read_at_cold(self, offset: int, size_bytes: int) -> bytes:
        """As `read_at`, off the event loop."""

    async def read_at_uncached(self, offset: int, size_bytes: int) -> Buffer:
        """As `read_at_cold`, but read the disk itself, if the system allows that.

        The page cache is then neither read nor changed.
        """

    def supports_zero_copy(self) -> bool:
        """Return True if `zero_copy_range` may be called.

        That requires that the system can tell whether a read of this file would wait for the disk.
        """

    def zero_copy_range(self, offset: int, size_bytes: int, head: Buffer) -> Records | None:
        """Return bytes to send with zero-copy, or None if they are not all in the page cache.

        `head` is a copy of their first bytes. The result is empty if too many files have unsent
        ranges. A range can still be sent after `close`.

        Do not change or truncate these bytes until the file was closed once, and `is_in_flight`
        has returned False after that.
        """

    async def load(self, offset: int, size_bytes: int) -> None:
        """Bring bytes into the page cache, off the event loop."""

    async def is_in_flight(self, offset: int) -> bool:
        """Return True if a socket may still refer to bytes at or after `offset`.

        This includes bytes that another process has sent with zero-copy. May sync the file.
        """

    def truncate(self, size_bytes: int) -> None:
        """Set the size. Reserved space after it is released."""

    def reserve(self, size_bytes: int) -> None:
        """Reserve space on the disk for a file of this size, if possible.

        The file's size does not change.
        """

    def sync(self) -> None:
        """Flush to the disk and wait.

        Recovery uses this, and so does Raft, which must send nothing before its journal is synced.
        """

    async def sync_later(self) -> None:
        """Flush to the disk, off the event loop."""

    def expect_serial_syncs(self) -> None:
        """Make `sync_later` cheaper, if the system can. This may cost a descriptor.

        The caller promises to sync the file only with `sync_later`, on the running event loop, and
        only after the previous call has returned. After a cancelled call, it must close the file.
        """

    def close(self) -> None: ...


class FileSystem(Protocol):
    """A file system that can be synced as a whole, in one call."""

    @property
    def can_sync(self) -> bool:
        """True if `sync_later` is as safe as an fsync of each file. False after it has failed."""

    def holds(self, path: str) -> bool:
        """Return True if `path` is surely on this file system."""

    async def sync_later(self) -> None:
        """Flush all files and their names to the disk, off the event loop.

        Raises StorageError also if a write failed since this was opened.
        """

    def close(self) -> None: ...


class Space(NamedTuple):
    """The size of a file system, and its free space."""

    total_bytes: int
    usable_bytes: int
    free_inodes: int | None = None  # None if the number of files has no limit.


class JournalPlan(NamedTuple):
    """The size of a log directory's journal, and after how many syncs of logs it is created."""

    size_bytes: int
    after_syncs: int


@dataclass(slots=True, eq=False)
class DiskWait:
    """An operation that waits for a disk off the event loop."""

    path: str


class DiskObserver(Protocol):
    """Learns how long the operations on a path have taken."""

    def flushed(self, path: str, duration_s: float) -> None:
        """Note a flush off the event loop."""


class FileLock(Protocol):
    """An exclusive lock on a file. Do not use it after `release`."""

    def is_in_place(self) -> bool:
        """Return False if the path of the lock no longer names the file that is locked."""

    def release(self) -> None: ...


class Files(Protocol):
    """The file system. Every failure is a StorageError that names the path.

    On Windows, a file that is open anywhere is locked ("held"). It can't be renamed, replaced or
    removed, and neither can its directory. Methods wait some seconds for such a file, and those
    that are not `async` block the event loop meanwhile. `is_held` and `try_rename` avoid that.
    """

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing."""

    def exists(self, path: str) -> bool: ...

    def list(self, path: str) -> list[str]:
        """Return the names in a directory, sorted. Empty if it does not exist."""

    def make_directory(self, path: str) -> None:
        """Create a directory and its parents, if they do not exist."""

    def rename(self, source: str, target: str) -> None:
        """Rename atomically. An existing target file is replaced."""

    def try_rename(self, source: str, target: str) -> bool:
        """As `rename`, but return False at once if a file is held."""

    def is_held(self, path: str) -> bool:
        """Return whether renaming or removing a file would have to wait.

        Close it first. False if it does not exist.
        """

    def remove(self, path: str) -> None:
        """Remove a file, if it exists."""

    async def remove_later(self, path: str) -> None:
        """As `remove`, off the event loop."""

    def remove_tree(self, path: str) -> None:
        """Remove a directory and its content, if it exists."""

    def sync_directory(self, path: str) -> None: ...

    async def sync_directory_later(self, path: str) -> None:
        """As `sync_directory`, off the event loop."""

    def read(self, path: str) -> bytes:
        """Return the content of a small file."""

    def size(self, path: str) -> int:
        """Return the size of a file without opening it."""

    def modified_ms(self, path: str) -> int:
        """Return when the file's content was last changed, in ms since the Unix epoch."""

    def set_modified_ms(self, path: str, modified_ms: int) -> None: ...

    def replace(self, path: str, content: bytes) -> None:
        """Replace the content of a small file atomically, and flush it to the disk."""

    async def replace_later(self, path: str, content: bytes) -> None:
        """As `replace`, off the event loop."""

    def reserved_bytes(self, path: str) -> int:
        """Return about how much reserved space a file has after its end."""

    def space(self, path: str) -> Space:
        """Return the space of the file system of a directory."""

    async def space_later(self, path: str) -> Space:
        """As `space`, off the event loop."""

    def waits(self) -> Sequence[DiskWait]:
        """Return the operations that are under way off the event loop, also those of open files."""

    def observe(self, observer: DiskObserver) -> Callable[[], None]:
        """Tell `observer` how long operations take, until the result is called."""

    def journal_plan(self) -> JournalPlan | None:
        """Return which journal pays on these disks, or None if syncs cost nothing."""

    def file_system(self, directory: str) -> FileSystem:
        """Return the file system of a directory. Open it before the first write."""

    def lock(self, path: str) -> FileLock:
        """Lock a file exclusively. Raises StorageError if another process has it."""


class StoredObject(NamedTuple):
    key: str
    size_bytes: int


class ObjectStore(Protocol):
    """The store of the archive: a bucket or a directory.

    Keys are paths with `/`. Every failure is a StoreError without credentials.

    An object appears as a whole, and is durable when its write returns. After an error or a
    cancellation it may still appear.
    """

    async def put(self, key: str, content: Buffer) -> None:
        """Write a small object. An existing one is replaced."""

    async def put_parts(self, key: str, parts: Callable[[], AsyncIterable[Buffer]]) -> None:
        """Write a large object with bounded memory.

        Each call of `parts` must yield the content from its start, because a store may begin again.
        If `parts` raises an error, so does this, and no object appears.

        The store may keep a part until it is written, so its buffer must not be used again.
        """

    async def create(self, key: str, content: Buffer) -> bool:
        """Write a small object, unless it exists. Of several callers at most one gets True."""

    async def get(self, key: str, *, start: int = 0, end: int | None = None) -> Buffer:
        """Return the bytes from `start` to `end`, fewer at the end of the object.

        Raises ObjectMissing.
        """

    async def size(self, key: str) -> int:
        """Return the size of an object in bytes. Raises ObjectMissing."""

    def list(self, prefix: str) -> AsyncIterator[StoredObject]:
        """Yield all objects below a prefix, in any order. The prefix is empty or ends with `/`."""

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete those of the objects that exist, in any order."""

    async def close(self) -> None: ...


class Network(Protocol):
    """The part of asyncio's transports that raftlog uses."""

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> ListeningSocket: ...

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        """Open a connection. Raises OSError if the port is closed or the host can't be reached."""


class ListeningSocket(Protocol):
    port: int  # The chosen one, if 0 was requested.

    def close(self) -> None: ...

    async def wait_closed(self) -> None: ...


class ConnectionSlots(Protocol):
    """Limits the connections to all listeners of a node together.

    Some slots are reserved for other nodes.
    """

    refused_count: int

    def take(self, connection: object, abort: Callable[[], None]) -> bool:
        """Count a new connection.

        Return False if all slots for clients are taken. The connection is then a guest: `abort`
        may be called at any time, even during this call.
        """

    def settle(self, connection: object, *, is_node: bool) -> bool:
        """Give a guest a permanent slot. Return False if there is no room for it."""

    def release(self, connection: object) -> None:
        """Forget a connection that is closed."""

    def refusal(self) -> tuple[int, int, int] | None:
        """Return the used slots, the slots for clients, and the ms since the latest refusal.

        Return None if there has been room for a client since then.
        """


class SystemClock(Clock):
    """The machine's clocks."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    expiry_ms = monotonic_ms


@dataclass(frozen=True, slots=True)
class Environment:
    """Everything through which a node reaches the outside world."""

    clock: Clock
    random: random.Random
    files: Files
    network: Network
    # Opens the archive at a URL. With None, the stores in `node/storage/stores` are used.
    store: Callable[[str], ObjectStore] | None = None
    connection_slots: ConnectionSlots | None = None  # None: no limit.
    # Gets hosts that the node may connect to later, and looks up their names in advance.
    expect_hosts: Callable[[Iterable[str]], None] | None = None
    # Returns how much of the machine's memory this node has now, or None if that is not known. A
    # simulation must not depend on its machine, and has no such function.
    memory_bytes: Callable[[], int | None] | None = None
