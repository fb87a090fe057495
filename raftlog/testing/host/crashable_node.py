"""Simulates `kill -9` and broken disks for a node that runs in the same process as the tests.

After `die`, the node can't use the disk or the network any more, even if some of its tasks and
timers are left. What it wrote before stays, as after a real kill.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

from raftlog.base.environment import (
    Environment,
    File,
    FileLock,
    Files,
    FileSystem,
    ListeningSocket,
    Network,
)
from raftlog.base.errors import StorageError


class CrashableEnvironment:
    """Wraps an environment for one node, until that node is killed.

    Pass `.environment` to the node.
    """

    def __init__(self, environment: Environment) -> None:
        self._files = CrashableFiles(environment.files)
        self._network = CrashableNetwork(environment.network)
        self.environment = dataclasses.replace(
            environment, files=cast(Files, self._files), network=self._network
        )

    def set_disk_fault(self, fault: DiskFault | None) -> None:
        """Break the node's disk, or repair it."""
        self._files.set_fault(fault)

    def die(self) -> None:
        """Cut the node off from disk and network.

        Its connections are reset and its locks released.
        """
        self._files.die()
        self._network.die()


class DiskFault(NamedTuple):
    """Some operations of a disk fail with `reason`."""

    verb: str
    reason: str
    # The methods of `environment.File` and `environment.Files`. None: all.
    operations: frozenset[str] | None


KILLED: Final = DiskFault("use", "this node was killed", None)


class _Faulty:
    """A proxy for `Files` or a `File`, whose operations fail while `fault` is set."""

    def __init__(self, target: Any, path: str = "", fault: DiskFault | None = None) -> None:
        self._target = target
        self._path = path
        self.fault = fault

    def __getattr__(self, name: str) -> Any:
        return self._operation(name)

    def _operation(self, name: str) -> Any:
        """Return a method of the target, or one that fails."""
        fault = self.fault
        if fault is None or (fault.operations is not None and name not in fault.operations):
            return getattr(self._target, name)

        def fail(path: object = "", *args: object, **options: object) -> None:
            raise StorageError(f"can't {fault.verb} {self._path or path}: {fault.reason}")

        async def fail_later(*args: object) -> None:
            fail(*args)

        return fail_later if name.endswith("_later") else fail


class CrashableFiles(_Faulty):
    """`environment.Files`. After `die` every call raises StorageError."""

    def __init__(self, files: Files) -> None:
        super().__init__(files)
        self.open_files: dict[_CrashableFile, None] = {}
        self.locks: list[_CrashableLock] = []

    def die(self) -> None:
        self.set_fault(KILLED)
        for file in list(self.open_files):
            with contextlib.suppress(Exception):
                file.close()
        for lock in list(self.locks):
            with contextlib.suppress(Exception):
                lock.release()

    def set_fault(self, fault: DiskFault | None) -> None:
        if self.fault is not KILLED:
            self.fault = fault
            for file in self.open_files:
                file.fault = fault

    def open(self, path: str, *, create: bool = False) -> File:
        file = _CrashableFile(self, self._operation("open")(path, create=create), path)
        self.open_files[file] = None
        return cast(File, file)

    def file_system(self, directory: str) -> FileSystem:
        file_system = _CrashableFile(self, self._operation("file_system")(directory), directory)
        self.open_files[file_system] = None
        return cast(FileSystem, file_system)

    def lock(self, path: str) -> FileLock:
        lock = _CrashableLock(self, self._operation("lock")(path))
        self.locks.append(lock)
        return lock


class _CrashableLock:
    """`environment.FileLock`, which `die` may have released already."""

    def __init__(self, owner: CrashableFiles, lock: FileLock) -> None:
        self._owner = owner
        self._lock = lock

    def is_in_place(self) -> bool:
        return self not in self._owner.locks or self._lock.is_in_place()

    def release(self) -> None:
        if self in self._owner.locks:
            self._owner.locks.remove(self)
            self._lock.release()


class _CrashableFile(_Faulty):
    """`environment.File` or `environment.FileSystem`."""

    def __init__(self, owner: CrashableFiles, file: File | FileSystem, path: str) -> None:
        super().__init__(file, path, owner.fault)
        self._owner = owner

    def close(self) -> None:
        """Close the file, unless `die` has done that."""
        if self in self._owner.open_files:
            del self._owner.open_files[self]
            self._target.close()


class CrashableNetwork:
    """`environment.Network`. After `die` every call raises OSError."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._dead = False
        self._listening: list[ListeningSocket] = []
        self._transports: dict[asyncio.Transport, None] = {}

    def die(self) -> None:
        self._dead = True
        for listening in self._listening:
            with contextlib.suppress(Exception):
                listening.close()
        for transport in list(self._transports):
            transport.abort()

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> ListeningSocket:
        self._check()
        listening = await self._network.listen(lambda: self._watched(factory()), host, port)
        self._listening.append(listening)
        return listening

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        self._check()
        transport, protocol = await self._network.connect(
            lambda: self._watched(factory()), host, port
        )
        # The node may have been killed while it was connecting.
        if self._dead:
            transport.abort()
        return transport, protocol

    def _check(self) -> None:
        if self._dead:
            raise ConnectionRefusedError("this node was killed")

    def _watched(self, protocol: asyncio.BaseProtocol) -> asyncio.BaseProtocol:
        """Wrap the callbacks of `protocol` to track its transport, so that `die` can abort it."""
        made = protocol.connection_made
        lost = protocol.connection_lost
        known: list[asyncio.Transport] = []  # Gets the transport when the connection is made.

        def connection_made(transport: Any) -> None:
            known.append(transport)
            self._transports[transport] = None
            made(transport)

        def connection_lost(exc: Exception | None) -> None:
            for transport in known:
                self._transports.pop(transport, None)
            lost(exc)

        protocol.connection_made = connection_made  # type: ignore[method-assign]
        protocol.connection_lost = connection_lost  # type: ignore[method-assign]
        return protocol
