"""Writes the journal of one log directory.

Invariant: a commit is overwritten only after its segments are on disk, and after a later commit has
said so. Only one commit is in flight, so only the last one can be torn.

The journal is only a shortcut. Whenever it can't take a log, the caller syncs the segment instead:
for a long tail, after a roll or a truncation, while both halves are needed, and on a full disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from itertools import count
from typing import Final, NamedTuple

from raftlog.base.background import BackgroundTasks, for_each, lasting
from raftlog.base.environment import Environment, File
from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.node.storage.journal import layout, replay
from raftlog.node.storage.journal.layout import BLOCK_BYTES, Commit, Entry
from raftlog.node.storage.journal.tickets import Ticket

TAIL_BYTES_MAX: Final = 128 * 1024  # Writing a longer tail twice costs more than its own sync.
# These two limit the work in one turn of the event loop.
COMMIT_BYTES_MAX: Final = 1024 * 1024
LOGS_PER_COMMIT_MAX: Final = 200
BLOCKS_PER_SLICE: Final = 64
FREE_SPACE_FACTOR: Final = 32  # A journal is created only if the disk has room for this many.

logger = logging.getLogger(__name__)

Done = Callable[[], object]


class _Tail(NamedTuple):
    """The newest records of a log, on their way into the journal."""

    ticket: Ticket
    entry: Entry
    end_offset: Offset


class WriteAheadJournal:
    """The journal of one log directory. Its file is created when the logs are synced often."""

    def __init__(
        self,
        directory: str,
        environment: Environment,
        *,
        announce: Callable[[str], Awaitable[None]],
        on_error: Callable[[StorageError], object],
    ) -> None:
        """`announce` stores the name of the journal that the logs rely on, or "" for none.

        `on_error` is called if a segment can't be synced. The journal then stays on disk.
        """
        self.is_open = False  # True while it takes commits.
        self.ticket_numbers = count()
        self._directory = directory
        self._files = environment.files
        self._random = environment.random
        self._announce = announce
        self._on_error = on_error
        self._sync_count = 0
        self._is_stopped = False
        self._file: File | None = None
        self._generation = 0
        self._half_bytes = 0
        self._position = 0  # Where the next commit begins.
        self._half_end = 0
        self._sequence = 0  # The number of the next commit.
        self._half_sequence = 0  # The number of the first commit in the current half.
        self._first_needed = 0  # The segments have all earlier commits on disk.
        self._stated_first_needed = 0  # What the last commit says about that.
        self._tickets: dict[Ticket, None] = {}  # Those that the current half has entries for.
        self._waiting: dict[Ticket, list[Done]] = {}
        self._taken: list[Done] = []  # They wait for the commit that is in flight.
        self._work = asyncio.Event()
        self._background = BackgroundTasks()

    def save(self, ticket: Ticket | None, done: Done) -> bool:
        """See `Log.settle_soon`."""
        if not self.is_open:
            self._count_sync()
            return False
        if ticket is None or not 0 < ticket.tail_bytes() <= TAIL_BYTES_MAX:
            return False
        self._waiting.setdefault(ticket, []).append(done)
        self._work.set()
        return True

    # --- creating ---------------------------------------------------------------------------------

    def _count_sync(self) -> None:
        self._sync_count += 1
        with suppress(StorageError):  # The sync reports a failed disk.
            plan = self._files.journal_plan()
            if plan is not None and self._sync_count == plan.after_syncs and not self._is_stopped:
                self._background.spawn(self._run(plan.size_bytes))

    async def _run(self, size_bytes: int) -> None:
        try:
            await self._create(size_bytes)
        except StorageError as error:
            logger.debug("%s has no journal yet: %s", self._directory, error)
        else:
            self.is_open = not self._is_stopped
            await lasting(self._write_commits, f"writing the journal of {self._directory}")
            return
        with suppress(StorageError):
            await self._remove()
        self._sync_count = 0

    async def _create(self, size_bytes: int) -> None:
        files = self._files
        space = await files.space_later(self._directory)
        if space.usable_bytes < FREE_SPACE_FACTOR * size_bytes:
            raise StorageError("its disk is nearly full")
        self._generation = self._random.getrandbits(64)
        self.ticket_numbers = count(self._random.getrandbits(63))
        self._half_bytes = self._half_end = size_bytes // 2
        self._position = self._sequence = 0

        await replay.remove_journal(files, self._directory)  # That of a failed attempt.
        folder = f"{self._directory}/{layout.FOLDER}"
        files.make_directory(folder)
        self._file = files.open(f"{folder}/{layout.journal_name(self._generation)}", create=True)
        self._file.expect_serial_syncs()
        # After larger writes, Linux would keep larger pages, and write a whole one for each commit.
        for block in range(size_bytes // BLOCK_BYTES):
            self._file.write_at(block * BLOCK_BYTES, (bytes(BLOCK_BYTES),))
            if block % BLOCKS_PER_SLICE == 0:
                await asyncio.sleep(0)
        await self._write([])  # So a journal without any commit is damaged.
        with closing(files.open(f"{folder}/{layout.CANARY}", create=True)) as canary:
            await canary.sync_later()
        await files.sync_directory_later(folder)
        await files.sync_directory_later(self._directory)
        await self._announce(layout.journal_name(self._generation))

    # --- committing -------------------------------------------------------------------------------

    async def _write_commits(self) -> None:
        while self.is_open:
            if not self._waiting and not self._taken:
                self._work.clear()
                await self._work.wait()
            try:
                await self._commit()
            except StorageError as error:
                logger.warning("%s; until the next start, each log is flushed by itself", error)
                self._refuse_commits()
            self._taken.reverse()
            while self._taken:
                self._taken.pop()()

    async def _commit(self) -> None:
        """Save the tails of the waiting logs, as far as they fit."""
        if self._is_half_full() and self._first_needed == self._half_sequence:
            await self._change_half()
        tails = self._take_tails()
        if not tails:
            return
        await self._write([tail.entry for tail in tails])
        for ticket, entry, end_offset in tails:
            if not ticket.is_expired:
                ticket.saved_bytes = max(ticket.saved_bytes, entry.position + len(entry.content))
                ticket.on_saved(end_offset)

    def _room_bytes(self) -> int:
        """Return the room for entries. The last block of a half is kept for `_change_half`."""
        return self._half_end - BLOCK_BYTES - self._position - layout.COMMIT_HEADER_BYTES

    def _is_half_full(self) -> bool:
        return self._room_bytes() < min(TAIL_BYTES_MAX + BLOCK_BYTES, self._half_bytes // 16)

    def _take_tails(self) -> list[_Tail]:
        tails: list[_Tail] = []
        room_bytes = min(self._room_bytes(), COMMIT_BYTES_MAX)
        for ticket in list(self._waiting)[:LOGS_PER_COMMIT_MAX]:
            size_bytes = ticket.tail_bytes()
            fits = layout.ENTRY_HEADER_BYTES + size_bytes <= room_bytes
            if tails and not fits:
                break
            self._taken += self._waiting.pop(ticket)
            if not size_bytes:
                continue
            tail = _read_tail(ticket, size_bytes) if fits else None
            if tail is None:
                ticket.saved_bytes = 0
                continue
            tails.append(tail)
            self._tickets[ticket] = None
            room_bytes -= layout.ENTRY_HEADER_BYTES + size_bytes
        return tails

    async def _write(self, entries: list[Entry]) -> None:
        assert self._file is not None
        commit = Commit(self._sequence, self._first_needed, 2 * self._half_bytes, entries)
        blocks = layout.encode(commit, self._generation)
        assert self._position + len(blocks) <= self._half_end
        self._file.write_at(self._position, (blocks,))
        await self._file.sync_later()
        self._position += len(blocks)
        self._sequence += 1
        self._stated_first_needed = commit.first_needed

    async def _change_half(self) -> None:
        """Continue in the other half, which is no longer needed, and begin to retire this one."""
        if self._stated_first_needed < self._half_sequence:
            # Otherwise a torn commit in the other half would look like damage to a needed one.
            await self._write([])
        self._position = self._half_end % (2 * self._half_bytes)
        self._half_end = self._position + self._half_bytes
        self._half_sequence = self._sequence
        self._background.spawn(self._retire(list(self._tickets)))
        self._tickets.clear()

    async def _retire(self, tickets: list[Ticket]) -> None:
        try:
            await _sync_segments(tickets)
        except StorageError as error:
            self._on_error(error)
        else:
            self._first_needed = self._half_sequence

    # --- closing ----------------------------------------------------------------------------------

    def _refuse_commits(self) -> None:
        self.is_open = False
        self._is_stopped = True
        for waiting in self._waiting.values():
            self._taken += waiting
        self._waiting.clear()
        self._work.set()

    async def stop(self) -> None:
        """Take no more commits, and wait for the work that has begun."""
        self._refuse_commits()
        await self._background.wait()

    async def remove(self, tickets: Iterable[Ticket]) -> None:
        """Remove the journal and these tickets, after `stop` and after all open logs were synced.

        Raises StorageError.
        """
        await _sync_segments(ticket for ticket in self._tickets if ticket.segments.is_abandoned)
        await self._remove()
        for ticket in tickets:
            await self._files.remove_later(ticket.path)

    async def _remove(self) -> None:
        self._close_file()
        await self._announce("")
        await replay.remove_journal(self._files, self._directory)

    def abandon(self) -> None:
        """Leave the journal as it is, as a crash does."""
        self._refuse_commits()
        self._background.cancel()
        self._close_file()
        with suppress(RuntimeError):  # The event loop has ended.
            while self._taken:
                asyncio.get_running_loop().call_soon(self._taken.pop())

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


def _read_tail(ticket: Ticket, size_bytes: int) -> _Tail | None:
    """Copy a tail from the page cache. Return None if it can't be read."""
    segment = ticket.segment
    try:
        content = segment.file.read_at(ticket.saved_bytes, size_bytes)
    except StorageError:
        return None
    entry = Entry(ticket.number, segment.base_offset, ticket.saved_bytes, content)
    return _Tail(ticket, entry, segment.end_offset) if len(content) == size_bytes else None


async def _sync_segments(tickets: Iterable[Ticket]) -> None:
    needed = (ticket for ticket in tickets if not ticket.is_revoked)
    await for_each(Ticket.sync_segment, needed, at_a_time=replay.SYNCS_AT_A_TIME)
