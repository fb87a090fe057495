"""The Windows implementation for signals.py, processes.py and terminal.py.

A process can't send a signal to another one there, and `terminate` is like `kill -9`. So each
process of raftlog waits for an event that has its process id in the name. Only its own user and
administrators may set that event.
"""

from __future__ import annotations

import _winapi
import contextlib
import ctypes
import msvcrt
import os
import signal
import sys
from collections.abc import Callable, Iterator
from ctypes.wintypes import DWORD, HANDLE
from typing import Final

assert sys.platform == "win32"

# Other sessions of the user can find only the global name.
_STOP_EVENTS: Final = ("Global\\raftlog-stop-{}", "Local\\raftlog-stop-{}")
_APPENDING_MUTEX: Final = "Local\\raftlog-appending"
_EVENT_MODIFY_STATE: Final = 2
_ENDING_MS_MAX: Final = 2000  # A process loses its event shortly before it has ended.
_ALREADY_EXISTS: Final = 183
_NO_SUCH_PROCESS: Final = 87
# FILE_APPEND_DATA, FILE_READ_ATTRIBUTES, READ_CONTROL and SYNCHRONIZE.
_APPEND_ONLY: Final = 0x00120084
_SHARE_ALL: Final = 7
_OPEN_ALWAYS: Final = 4
_ESCAPE_CODES: Final = 4  # ENABLE_VIRTUAL_TERMINAL_PROCESSING.

# Handles of these kinds fit into the int that ctypes assumes.
_kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)


def set_stop_event(process_id: int) -> bool:
    """Set the event of a process under both names, because it may have either.

    Return False if there is none that this user may set.
    """
    events = [
        event
        for name in _STOP_EVENTS
        if (event := _kernel.OpenEventW(_EVENT_MODIFY_STATE, False, name.format(process_id)))
    ]
    for event in events:
        _kernel.SetEvent(HANDLE(event))
        _winapi.CloseHandle(event)
    return bool(events)


def request_stop(process_id: int) -> None:
    """See `signals.ask_to_stop`."""
    if set_stop_event(process_id):
        return
    try:
        process = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, process_id)
    except OSError as error:
        raise (
            ProcessLookupError(process_id) if error.winerror == _NO_SUCH_PROCESS else error
        ) from None
    has_ended = _winapi.WaitForSingleObject(process, _ENDING_MS_MAX) == _winapi.WAIT_OBJECT_0
    _winapi.CloseHandle(process)
    if has_ended:
        raise ProcessLookupError(process_id)
    raise OSError(f"it can't be asked from here; run `Stop-Process -Id {process_id}`")


def _new_stop_event() -> int:
    """Create an event with the first name that is free.

    An event that exists belongs to somebody else, who could set it.
    """
    for name in _STOP_EVENTS:
        ctypes.set_last_error(0)
        event: int = _kernel.CreateEventW(None, False, False, name.format(os.getpid()))
        if event and ctypes.get_last_error() != _ALREADY_EXISTS:
            return event
        if event:
            _winapi.CloseHandle(event)
    # A sandbox may refuse both names. Ctrl-C and the end of the parent still work.
    return int(_kernel.CreateEventW(None, False, False, None))


def stop_listener(parent: int | None) -> Callable[[], None]:
    """Create the stop event of this process, and return the target function for a thread.

    That function raises SIGTERM at each stop request, and when `parent` ends.
    """
    event = _new_stop_event()
    handles = [event]
    try:
        if parent is not None:
            handles.append(_winapi.OpenProcess(_winapi.SYNCHRONIZE, False, parent))
    except OSError as error:
        if error.winerror == _NO_SUCH_PROCESS:
            _kernel.SetEvent(HANDLE(event))

    def listen() -> None:
        while True:
            signaled = _winapi.WaitForMultipleObjects(handles, False, _winapi.INFINITE)
            if signaled != _winapi.WAIT_OBJECT_0:
                handles.pop()  # The parent has ended, and its handle would stay signaled.
            signal.raise_signal(signal.SIGTERM)

    return listen


def open_appending(path: str) -> int:
    """Open a file so that Windows itself appends each write.

    With `os.O_APPEND`, two processes would overwrite each other's lines.
    """
    handle = _kernel.CreateFileW(path, _APPEND_ONLY, _SHARE_ALL, None, _OPEN_ALWAYS, 0, None)
    if handle == -1:
        raise ctypes.WinError(ctypes.get_last_error())
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


@contextlib.contextmanager
def turn_to_append() -> Iterator[None]:
    """Hold a mutex, so that no other process of this session appends meanwhile.

    Windows releases the mutex of a process that is killed.
    """
    mutex = _kernel.CreateMutexW(None, False, _APPENDING_MUTEX)
    _winapi.WaitForSingleObject(mutex, _winapi.INFINITE)
    try:
        yield
    finally:
        _kernel.ReleaseMutex(HANDLE(mutex))
        _winapi.CloseHandle(mutex)


def allow_escape_codes(fd: int) -> None:
    """Let a console move the cursor and show colours.

    The old console of Windows prints the codes otherwise.
    """
    handle = HANDLE(msvcrt.get_osfhandle(fd))
    mode = DWORD()
    if _kernel.GetConsoleMode(handle, ctypes.byref(mode)):
        _kernel.SetConsoleMode(handle, mode.value | _ESCAPE_CODES)
