"""A prepared process: it imports modules once, and forks on request. This needs Linux.

Its *owner* is the process that has started it, with forks.py. Standard input is a socket to the
owner, and one fork has these steps:

1. The owner sends two descriptors: a channel to the new process, and the pipe for its output.
2. The prepared process forks twice, and the process in the middle ends. So the owner adopts the
   new process. The answer is DONE, or the reason for a refusal.
3. The new process sends its id over the channel, reads its `Request`, and answers DONE. So the
   prepared process never sees a request, and no later fork can inherit its secrets.
"""

from __future__ import annotations

import ctypes
import json
import os
import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.system.descriptors import open_descriptors
from raftlog.base.system.garbage import long_lived_objects
from raftlog.base.system.memory import trim_heap
from raftlog.base.system.processes import end_with_parent

DONE: Final = b"."
# The fields arg_start and arg_end in /proc/self/stat, counted after the name.
_ARGUMENTS_FIELDS: Final = slice(45, 47)


class Request(NamedTuple):
    command: Sequence[str]
    variables: Mapping[str, str]


def serve() -> Sequence[str]:
    """Import the modules that the arguments name, and fork until the owner has gone.

    This returns only in a new process, with the command that it must run.
    """
    if sys.platform != "linux":
        raise NotImplementedError
    owner_id = os.getppid()
    arguments = sys.argv[1:]
    _show_command(sys.orig_argv[: -len(arguments)])
    # The directories come first, so that an installation during the imports is noticed too.
    versions = _versions_of(sys.path)
    _import(arguments[:-1])  # The last argument only makes room for `_show_command`.
    versions |= _versions_of(_loaded_files())

    with socket.socket(fileno=0) as owner:
        owner.sendall(DONE)
        while True:
            _, descriptors, _, _ = socket.recv_fds(owner, 1, 2)
            if not descriptors:
                os._exit(0)
            if refusal := _refusal(versions, descriptors):
                owner.sendall(refusal.encode())
                os._exit(0)
            if _fork_twice():
                break
            for descriptor in descriptors:
                os.close(descriptor)
            owner.sendall(DONE)
    channel, output = descriptors
    _redirect(output)
    with socket.socket(fileno=channel) as connection:
        return _take_request(connection, owner_id)


def _import(modules: Iterable[str]) -> None:
    # A collection writes into each object that it visits, which would copy all shared pages.
    with long_lived_objects():
        for name in modules:
            with suppress(ImportError):  # The process that needs the module reports that.
                import_module(name)
    trim_heap()


def _loaded_files() -> list[str]:
    modules = list(sys.modules.values())
    return [path for each in modules if (path := getattr(each, "__dict__", {}).get("__file__"))]


def _versions_of(paths: Iterable[str]) -> dict[str, object]:
    versions: dict[str, object] = dict.fromkeys(paths)
    for path in versions:
        with suppress(OSError):
            found = os.stat(path)
            versions[path] = (found.st_ino, found.st_mtime_ns, found.st_size)
    return versions


def _refusal(versions: Mapping[str, object], received: Sequence[int]) -> str | None:
    """Return why a fork would not behave like a new interpreter."""
    # A fork has no other threads, so their locks would stay locked. Python lists only its own.
    if len(os.listdir("/proc/self/task")) > 1:
        return "a library has started a thread"
    others = set(open_descriptors()) - {0, 1, 2, *received}
    if any(os.path.lexists(f"/proc/self/fd/{each}") for each in others):
        return "a library keeps a file open"
    if _versions_of(versions) != versions:
        return "the installed packages have changed"
    return None


def _fork_twice() -> bool:
    """Return True in the new process, and False in this one after the adoption."""
    if sys.platform != "linux":
        raise NotImplementedError
    if middle_id := os.fork():
        os.waitpid(middle_id, 0)
        return False
    with suppress(OSError):  # The owner then finds the channel closed.
        if os.fork() == 0:
            return True
    os._exit(0)


def _redirect(output: int) -> None:
    """Set the standard streams. The input is closed, so the next open file takes its place."""
    os.set_inheritable(os.open(os.devnull, os.O_RDONLY), True)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.close(output)


def _take_request(channel: socket.socket, owner_id: int) -> Sequence[str]:
    if sys.platform != "linux":
        raise NotImplementedError
    channel.sendall(str(os.getpid()).encode())
    with channel.makefile("rb") as lines:
        request = Request(*json.loads(lines.readline()))
    # The request comes after the adoption, so the end of the middle process sends no signal.
    end_with_parent()
    if os.getppid() != owner_id:
        os._exit(1)
    os.setsid()
    os.environ.update(request.variables)
    _show_command(request.command)
    channel.sendall(DONE)
    return request.command


def _show_command(command: Sequence[str]) -> None:
    """Overwrite the arguments that `ps` shows. Python works with a copy of them."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = map(int, fields[_ARGUMENTS_FIELDS])
    if size_bytes := end - start:  # Some sandboxes hide the addresses.
        text = b"\0".join(map(os.fsencode, command))[: size_bytes - 1]
        ctypes.memmove(start, text.ljust(size_bytes, b"\0"), size_bytes)
