"""An object store in a directory, such as a network drive. Each object is a file, which appears by a rename when it is on disk."""

from __future__ import annotations

import asyncio
import contextlib
import os
import uuid
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from raftlog.environment import Buffer, StoredObject
from raftlog.errors import ObjectMissing, StoreError
from raftlog.system.files import sync_directory

THREADS_MAX: Final = 16  # They are the store's own, so that a drive that hangs does not stop the log directories.
TEMPORARY: Final = ".tmp"

_Result = TypeVar("_Result")


class DirectoryStore:
    """The root must exist. It is never created here, because it may be a drive that is not mounted."""

    def __init__(self, root: str) -> None:
        self._root = Path(root)
        self._threads = ThreadPoolExecutor(THREADS_MAX, "archive")

    async def _run(self, key: str, action: Callable[[Path], _Result]) -> _Result:
        path = self._root / key
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, action, path)
        except FileNotFoundError:
            raise ObjectMissing(f"{path} is missing") from None
        except OSError as error:
            raise StoreError(f"{path}: {error.strerror or error}") from None

    def _make_parents(self, path: Path) -> None:
        for parent in reversed(path.relative_to(self._root).parents[:-1]):
            with contextlib.suppress(FileExistsError):
                (self._root / parent).mkdir()
                sync_directory(str((self._root / parent).parent))

    async def _write(self, key: str, parts: AsyncIterable[Buffer], finish: Callable[[Path, Path], _Result]) -> _Result:
        temporary = f"{key}.{uuid.uuid4().hex}{TEMPORARY}"
        await self._run(key, self._make_parents)
        file = await self._run(temporary, lambda path: path.open("xb"))

        def complete(path: Path) -> _Result:
            file.flush()
            os.fsync(file.fileno())
            file.close()
            result = finish(self._root / temporary, path)
            sync_directory(str(path.parent))
            return result

        try:
            async for part in parts:
                await self._run(key, lambda _, part=part: file.write(part))  # type: ignore[misc]
            return await self._run(key, complete)
        finally:
            self._threads.submit(file.close).add_done_callback(lambda _: (self._root / temporary).unlink(missing_ok=True))

    async def put(self, key: str, content: Buffer) -> None:
        await self.put_parts(key, _one(content))

    async def put_parts(self, key: str, parts: AsyncIterable[Buffer]) -> None:
        await self._write(key, parts, os.replace)

    async def create(self, key: str, content: Buffer) -> bool:
        return await self._write(key, _one(content), _link)

    async def get(self, key: str, *, start: int = 0, end: int | None = None) -> Buffer:
        def read(path: Path) -> bytes:
            with path.open("rb") as file:
                file.seek(start)
                return file.read(-1 if end is None else end - start)

        return await self._run(key, read)

    async def size(self, key: str) -> int:
        return await self._run(key, os.path.getsize)

    async def list(self, prefix: str) -> AsyncIterator[StoredObject]:
        await self._run("", os.stat)
        folders = [prefix]
        while folders:
            folder = folders.pop()
            for name, size_bytes in await self._run(folder, _entries):
                if size_bytes is None:
                    folders.append(f"{folder}{name}/")
                elif not name.endswith(TEMPORARY):
                    yield StoredObject(folder + name, size_bytes)

    async def delete(self, keys: Sequence[str]) -> None:
        await self._run("", os.stat)
        for key in keys:
            await self._run(key, lambda path: path.unlink(missing_ok=True))

    async def close(self) -> None:
        self._threads.shutdown(wait=False)


async def _one(content: Buffer) -> AsyncIterator[Buffer]:
    yield content


def _link(source: Path, target: Path) -> bool:
    try:
        os.link(source, target)
    except FileExistsError:
        return False
    return True


def _entries(path: Path) -> list[tuple[str, int | None]]:
    """Return the names in a folder, each with its size, or with None for a folder."""
    found = []
    with contextlib.suppress(FileNotFoundError), os.scandir(path) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):
                found.append((entry.name, None if entry.is_dir() else entry.stat().st_size))
    return found
