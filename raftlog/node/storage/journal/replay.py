"""Reads the journal that a crash has left, and writes its bytes to the segments again.

A replay creates no file, and can be repeated. Every function raises StorageError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.background import for_each
from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.node.storage.journal import layout, ownership
from raftlog.node.storage.journal.layout import BLOCK_BYTES, Commit, Entry
from raftlog.node.storage.journal.ownership import RecoveryPoints
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX, file_name
from raftlog.node.storage.side_files.inventory import Inventory

SYNCS_AT_A_TIME: Final = 8


@dataclass
class StoredJournal:
    """What a journal has for the segments that are still there."""

    entries: dict[str, list[Entry]] = field(default_factory=dict)  # By the path of the segment.
    problem: str | None = None  # Why commits may be lost.
    logs: list[str] = field(default_factory=list)  # The directory's logs that may have entries.
    leftovers: list[str] = field(default_factory=list)  # The paths of ignored journals and tickets.


def has_journal(files: Files, directory: str) -> bool:
    return files.exists(f"{directory}/{layout.FOLDER}")


def read_journal(
    files: Files,
    directory: str,
    inventory: Inventory | None,
    logs: Sequence[str],
    others: Iterable[str] = (),
) -> Generator[None, None, StoredJournal]:
    """Read the journal of a log directory, which has logs with these paths. Works in slices.

    `others` are the logs on the node's other disks. An operator may have moved one there.
    """
    tickets: dict[int, list[str]] = {}
    journal = StoredJournal()
    for log in logs:
        if _add_tickets(files, log, tickets):
            journal.logs.append(log.rpartition("/")[2])
        yield
    for log in others:
        with suppress(StorageError):  # That directory goes offline by itself.
            _add_tickets(files, log, tickets)
        yield

    folder = f"{directory}/{layout.FOLDER}"
    names = []
    for name in filter(layout.JOURNAL_NAME.fullmatch, files.list(folder)):
        if inventory is None or inventory.may_rely_on(name):
            names.append(name)
        else:
            journal.leftovers.append(f"{folder}/{name}")
    commits, journal.problem = yield from _read_commits(files, folder, names)
    if commits and not files.exists(f"{folder}/{layout.CANARY}"):
        journal.problem = f"{directory} has lost its *.tmp files, which its journal needs"
        journal.logs = [log.rpartition("/")[2] for log in logs]

    by_ticket: dict[int, list[Entry]] = {}
    for commit in commits:
        for entry in commit.entries:
            by_ticket.setdefault(entry.ticket, []).append(entry)
        yield

    points = RecoveryPoints(files, directory)
    are_tagged = inventory is not None and bool(inventory.journal)  # See `layout.ticket_number`.
    for ticket, entries in by_ticket.items():
        base_offset = entries[0].base_offset
        for log in tickets.get(ticket, ()):
            yield
            if ownership.is_closed_and_flushed(files, log, base_offset, points):
                continue
            path = f"{log}/{file_name(base_offset, LOG_SUFFIX)}"
            is_foreign = are_tagged and ownership.is_of_another_topic(files, log, ticket, points)
            if is_foreign or (yield from ownership.has_other_batches(files, path, entries)):
                journal.leftovers.append(f"{log}/{layout.ticket_name(ticket)}")
            else:
                journal.entries.setdefault(path, []).extend(entries)
    return journal


def _add_tickets(files: Files, log: str, tickets: dict[int, list[str]]) -> bool:
    """Note the tickets of a log, and return whether it has any. Its copies have the same ones."""
    matches = list(filter(None, map(layout.TICKET_NAME.fullmatch, files.list(log))))
    for match in matches:
        tickets.setdefault(int(match["number"], 16), []).append(log)
    return bool(matches)


def _read_commits(
    files: Files, folder: str, names: Sequence[str]
) -> Generator[None, None, tuple[list[Commit], str | None]]:
    """Return the intact commits that are needed, oldest first, and why others may be lost."""
    matches = list(filter(None, map(layout.JOURNAL_NAME.fullmatch, names)))
    if not matches:
        return [], f"the journal in {folder} is missing"
    commits: list[Commit] = []
    problem = None
    # There can be several only if no inventory names the right one.
    for match in matches:
        path = f"{folder}/{match[0]}"
        if int(match["version"]) != layout.VERSION:
            raise StorageError(
                f"{path} has version {match['version']}, which needs a later release"
            )
        found, is_whole = yield from _read_file(files, path, int(match["generation"], 16))
        commits += found
        if not is_whole:
            problem = f"{path} is damaged"
    return commits, problem


def _read_file(
    files: Files, path: str, generation: int
) -> Generator[None, None, tuple[list[Commit], bool]]:
    content = bytearray()
    is_readable = True
    with closing(files.open(path)) as file:
        for position in range(0, file.size(), BLOCK_BYTES):
            try:
                content += file.read_at(position, BLOCK_BYTES)
            except StorageError:
                content += bytes(BLOCK_BYTES)
                is_readable = False
            yield

    commits = {}
    for position in range(0, len(content), BLOCK_BYTES):
        if commit := layout.decode(memoryview(content)[position:], generation):
            commits[commit.sequence] = commit
            yield
    if not commits:
        return [], False
    last = commits[max(commits)]
    needed = range(last.first_needed, last.sequence + 1)
    found = [commits[sequence] for sequence in needed if sequence in commits]
    return found, is_readable and len(found) == len(needed) and len(content) >= last.journal_bytes


async def restore_segments(files: Files, journal: StoredJournal) -> None:
    await for_each(
        lambda path: restore_segment(files, path, journal.entries[path]),
        filter(files.exists, journal.entries),
        at_a_time=SYNCS_AT_A_TIME,
    )


async def restore_segment(files: Files, path: str, entries: Sequence[Entry]) -> None:
    """Write and sync the entries, even if the segment seems to have them: see `Segment.recover`."""
    with closing(files.open(path)) as file:
        for entry in entries:
            # A shorter file was being truncated, or has lost a damaged commit.
            if entry.position <= file.size():
                file.write_at(entry.position, (entry.content,))
                await asyncio.sleep(0)
        await file.sync_later()


def durable_ends(
    directory: str, journal: StoredJournal
) -> Generator[None, None, dict[str, Offset]]:
    """Return where the entries end, for each log of the directory. Works in slices.

    An entry proves that all earlier records of its log were durable.
    """
    ends = {}
    for path, entries in journal.entries.items():
        parent, log, _ = path.rsplit("/", 2)
        if parent == directory:
            ends[log] = entries[-1].end_offset()
        yield
    return ends


async def remove_journal(files: Files, directory: str) -> None:
    if has_journal(files, directory):
        folder = f"{directory}/{layout.FOLDER}"
        for name in files.list(folder):
            await files.remove_later(f"{folder}/{name}")
        files.remove_tree(folder)
        await files.sync_directory_later(directory)
