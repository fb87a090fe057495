"""Imitates the disk of one machine: it can lose power, be slow, and be small. It needs Linux."""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from clusters.compiler import compiled
from clusters.slow_flushes import SlowFlushes

from raftlog.node.storage.journal import layout


class BoxDisk:
    """The files in `root`, for all processes that are started with `variables`.

    Its own files are beside that directory. Raises NoCompiler.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._flushes = root.with_name("flushes")  # An inode and its flushed size on each line.
        self._flushes.touch()
        self._written_back: dict[Path, int] = {}  # The last commit of each journal.
        self._room = root.with_name("room")
        self._slow_flushes = SlowFlushes(root.parent)
        library = compiled(Path(__file__).with_suffix(".c"), "-shared", "-fPIC", "-ldl")
        self.variables = self._slow_flushes.variables | {
            "LD_PRELOAD": f"{library} {self._slow_flushes.variables['LD_PRELOAD']}",
            "BOX_DISK": str(root),
            "BOX_DISK_FLUSHES": str(self._flushes),
            "BOX_DISK_ROOM": str(self._room),
        }

    def write_back(self) -> None:
        """Save all that was written so far, as the kernel does after half a minute."""
        # Older notes may be about deleted files, whose inodes are used again.
        self._flushes.write_bytes(b"")
        with self._flushes.open("ab", buffering=0) as notes:
            notes.write(
                b"".join(b"%d %d\n" % (one.st_ino, one.st_size) for _, one in self._files())
            )
        self._written_back = {path: max(_commits(path), default=0) for path in self._journals()}

    def lose_unflushed(self) -> int:
        """Cut each file back to what was saved, and return the number of lost bytes.

        No process may be running. Names and overwritten bytes survive, unlike on a real disk,
        except for the commits of journals.
        """
        saved_bytes: Counter[int] = Counter()
        note_counts: Counter[int] = Counter()
        for line in self._flushes.read_text().splitlines():
            inode, size_bytes = map(int, line.split())
            saved_bytes[inode] = max(saved_bytes[inode], size_bytes)
            note_counts[inode] += 1
        for path in self._journals():
            # Each commit needs a flush of its own. `write_back` has left a note too.
            saved_count = self._written_back.get(path, 0) + note_counts[path.stat().st_ino]
            _erase_commits(path, first=saved_count)
        lost_bytes = 0
        for path, file in self._files():
            # The year still reads the logs of the nodes.
            if path.name != "node.log" and file.st_size > saved_bytes[file.st_ino]:
                os.truncate(path, saved_bytes[file.st_ino])
                lost_bytes += file.st_size - saved_bytes[file.st_ino]
        return lost_bytes

    @contextlib.contextmanager
    def slow(self, *, flush_ms: float) -> Iterator[None]:
        self._slow_flushes.set_delay(flush_ms)
        yield
        self._slow_flushes.set_delay(0)

    def used_bytes(self) -> int:
        return sum(512 * file.st_blocks for _, file in self._files())

    @contextlib.contextmanager
    def small(self, size_bytes: int) -> Iterator[None]:
        """Report this size, and the space that the files leave of it. Writes still succeed."""
        draft = self._room.with_suffix(".new")
        draft.write_text(str(size_bytes))
        draft.replace(self._room)
        yield
        self._room.unlink()

    def _journals(self) -> list[Path]:
        return [path for path, _ in self._files() if layout.JOURNAL_NAME.fullmatch(path.name)]

    def _files(self) -> Iterator[tuple[Path, os.stat_result]]:
        for folder, _, names in os.walk(self._root):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    yield Path(folder, name), Path(folder, name).stat()


def _commits(journal: Path) -> dict[int, int]:
    """Return the position of each commit, by its sequence number."""
    content = memoryview(journal.read_bytes())
    return {
        commit.sequence: position
        for position in range(0, len(content), layout.BLOCK_BYTES)
        if (commit := layout.decode(content[position:], int(journal.stem, 16)))
    }


def _erase_commits(journal: Path, *, first: int) -> None:
    with journal.open("r+b") as file:
        for sequence, position in _commits(journal).items():
            if sequence >= first:
                os.pwrite(file.fileno(), bytes(layout.BLOCK_BYTES), position)
