"""Implements files.py for Windows, with Win32 functions where those of `os` are not enough."""

from __future__ import annotations

import ctypes
import functools
import msvcrt
import os
import sys
from collections.abc import Callable, Sequence
from ctypes import byref, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPWSTR
from typing import Any, Final

from raftlog.base.system import windows_paths

assert sys.platform == "win32"

_DELETE: Final = 0x10000
_GENERIC_READ: Final = 0x80000000
_GENERIC_WRITE: Final = 0x40000000
_ACCESS: Final = {
    os.O_RDONLY: _GENERIC_READ,
    os.O_WRONLY: _GENERIC_WRITE,
    os.O_RDWR: _GENERIC_READ | _GENERIC_WRITE,
}
# It includes FILE_SHARE_DELETE, which `os.open` can't give: the file can be renamed and removed
# while it is open.
_SHARE_ALL: Final = 7
_CREATE_NEW, _CREATE_ALWAYS, _OPEN_EXISTING, _OPEN_ALWAYS, _TRUNCATE_EXISTING = range(1, 6)
_ATTRIBUTE_NORMAL: Final = 0x80
_BACKUP_SEMANTICS: Final = 0x02000000  # It is needed to open a directory.
_END_OF_FILE_INFO: Final = 6
_LOCK_EXCLUSIVE_AT_ONCE: Final = 3
# Other processes can't read a locked range, so the locked byte is far beyond the file's content.
# Java's locks cover it too.
_LOCKED_BYTE: Final = 1 << 40
_CURRENT_PROCESS: Final = -1
_TOKEN_QUERY: Final = 8
_TOKEN_USER: Final = 1
_DACL_INFORMATION: Final = 4
_INVALID_HANDLE: Final = -1

_INVALID_FUNCTION: Final = 1
_ACCESS_DENIED: Final = 5
_SHARING_VIOLATION: Final = 32
_LOCK_VIOLATION: Final = 33
_HANDLE_EOF: Final = 38
_NOT_SUPPORTED: Final = 50
_INVALID_PARAMETER: Final = 87
_DIRECTORY_NOT_EMPTY: Final = 145
_DELETE_PENDING: Final = 303
_USER_MAPPED_FILE: Final = 1224
# Access is denied to replace an open file, and to rename a directory that has one. A removed file
# may keep its name until it is closed.
_BUSY: Final = frozenset(
    {
        _ACCESS_DENIED,
        _SHARING_VIOLATION,
        _LOCK_VIOLATION,
        _DIRECTORY_NOT_EMPTY,
        _DELETE_PENDING,
        _USER_MAPPED_FILE,
    }
)
_NO_DIRECTORY_SYNC: Final = frozenset(
    {_INVALID_FUNCTION, _ACCESS_DENIED, _NOT_SUPPORTED, _INVALID_PARAMETER}
)


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("status", c_void_p),
        ("size", c_void_p),
        ("offset", ctypes.c_uint64),
        ("event", HANDLE),
    )


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("size", DWORD), ("descriptor", c_void_p), ("is_inherited", BOOL))


def _function(library: str, name: str, *arguments: Any, result: Any = BOOL) -> Callable[..., int]:
    function = ctypes.WinDLL(library, use_last_error=True)[name]
    function.argtypes = arguments
    function.restype = result
    return function


_create_file: Final = _function(
    "kernel32",
    "CreateFileW",
    LPCWSTR,
    DWORD,
    DWORD,
    c_void_p,
    DWORD,
    DWORD,
    HANDLE,
    result=ctypes.c_ssize_t,
)
_reopen_file: Final = _function(
    "kernel32", "ReOpenFile", HANDLE, DWORD, DWORD, DWORD, result=ctypes.c_ssize_t
)
_read_file: Final = _function("kernel32", "ReadFile", HANDLE, c_void_p, DWORD, c_void_p, c_void_p)
_write_file: Final = _function("kernel32", "WriteFile", HANDLE, c_void_p, DWORD, c_void_p, c_void_p)
_set_information: Final = _function(
    "kernel32", "SetFileInformationByHandle", HANDLE, ctypes.c_int, c_void_p, DWORD
)
_flush: Final = _function("kernel32", "FlushFileBuffers", HANDLE)
_lock_file: Final = _function(
    "kernel32", "LockFileEx", HANDLE, DWORD, DWORD, DWORD, DWORD, c_void_p
)
_close_handle: Final = _function("kernel32", "CloseHandle", HANDLE)
_open_token: Final = _function("advapi32", "OpenProcessToken", HANDLE, DWORD, c_void_p)
_token_information: Final = _function(
    "advapi32", "GetTokenInformation", HANDLE, ctypes.c_int, c_void_p, DWORD, c_void_p
)
_format_sid: Final = _function("advapi32", "ConvertSidToStringSidW", c_void_p, c_void_p)
_parse_descriptor: Final = _function(
    "advapi32",
    "ConvertStringSecurityDescriptorToSecurityDescriptorW",
    LPCWSTR,
    DWORD,
    c_void_p,
    c_void_p,
)
_get_security: Final = _function(
    "advapi32", "GetFileSecurityW", LPCWSTR, DWORD, c_void_p, DWORD, c_void_p
)
_set_security: Final = _function("advapi32", "SetFileSecurityW", LPCWSTR, DWORD, c_void_p)


def _last_error() -> OSError:
    return ctypes.WinError(ctypes.get_last_error())


def _require(is_done: int) -> None:
    if not is_done:
        raise _last_error()


native_path = windows_paths.literal_path
absolute_path = windows_paths.absolute_path


@functools.cache
def _owner_only() -> _SecurityAttributes:
    """Return the permissions of a new file.

    The file inherits none. Only this user, the system and the administrators have access.
    """
    token = HANDLE()
    user = (c_void_p * 64)()
    name = LPWSTR()
    descriptor = c_void_p()
    _require(_open_token(_CURRENT_PROCESS, _TOKEN_QUERY, byref(token)))
    try:
        _require(_token_information(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(DWORD())))
    finally:
        _close_handle(token)
    _require(_format_sid(user[0], byref(name)))
    _require(
        _parse_descriptor(
            f"D:P(A;;FA;;;{name.value})(A;;FA;;;SY)(A;;FA;;;BA)", 1, byref(descriptor), None
        )
    )
    return _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)


def open_file(path: str | os.PathLike[str], flags: int) -> int:
    if not flags & os.O_CREAT:
        disposition = _TRUNCATE_EXISTING if flags & os.O_TRUNC else _OPEN_EXISTING
    elif flags & os.O_EXCL:
        disposition = _CREATE_NEW
    elif flags & os.O_TRUNC:
        disposition = _CREATE_ALWAYS
    else:
        disposition = _OPEN_ALWAYS
    access = _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)]
    handle = _create_file(
        native_path(path),
        access,
        _SHARE_ALL,
        byref(_owner_only()),
        disposition,
        _ATTRIBUTE_NORMAL,
        None,
    )
    if handle == _INVALID_HANDLE:
        error = _last_error()
        error.filename = os.fspath(path)
        raise error
    return _descriptor_of(handle, flags & os.O_APPEND)


def _descriptor_of(handle: int, flags: int = 0) -> int:
    try:
        # Without O_TEXT, it is binary.
        return msvcrt.open_osfhandle(handle, flags | os.O_NOINHERIT)
    except OSError:
        _close_handle(handle)
        raise


def duplicate(fd: int, /) -> int:
    """Open the file again, and fall back to `os.dup` if that fails.

    Calls through duplicates of one handle wait for each other, so a sync in a thread would block
    the writes of the event loop.
    """
    handle = _reopen_file(msvcrt.get_osfhandle(fd), _ACCESS[os.O_RDWR], _SHARE_ALL, 0)
    return os.dup(fd) if handle == _INVALID_HANDLE else _descriptor_of(handle)


def pread(fd: int, size_bytes: int, offset: int, /) -> bytes:
    buffer = ctypes.create_string_buffer(size_bytes)
    done = DWORD()
    is_read = _read_file(
        msvcrt.get_osfhandle(fd), buffer, size_bytes, byref(done), byref(_Overlapped(offset=offset))
    )
    _require(is_read or ctypes.get_last_error() == _HANDLE_EOF)
    return ctypes.string_at(buffer, done.value)


READ_CACHED: Final = 0
pread_cached: Final[Callable[[int, Sequence[bytearray], int, int], int] | None] = None


def pwritev(fd: int, buffers: Sequence[bytes | bytearray | memoryview], offset: int, /) -> int:
    data = b"".join(buffers)
    done = DWORD()
    _require(
        _write_file(
            msvcrt.get_osfhandle(fd),
            data,
            len(data),
            byref(done),
            byref(_Overlapped(offset=offset)),
        )
    )
    return done.value


def truncate(fd: int, size_bytes: int, /) -> None:
    """Set the file's size. `os.ftruncate` uses the file position, which a reader can move."""
    size = ctypes.c_int64(size_bytes)
    _require(
        _set_information(
            msvcrt.get_osfhandle(fd), _END_OF_FILE_INFO, byref(size), ctypes.sizeof(size)
        )
    )


def sync_file(fd: int, /) -> None:
    # `os.fsync` does the same, but hides the reason of a failure.
    _require(_flush(msvcrt.get_osfhandle(fd)))


sync_data = sync_file


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Flush a directory, although Microsoft does not document this call for directories.

    If the file system refuses it, only its own journal protects the entries.
    """
    handle = _create_file(
        native_path(path), _GENERIC_WRITE, _SHARE_ALL, None, _OPEN_EXISTING, _BACKUP_SEMANTICS, None
    )
    try:
        _require(
            (handle != _INVALID_HANDLE and _flush(handle))
            or ctypes.get_last_error() in _NO_DIRECTORY_SYNC
        )
    finally:
        if handle != _INVALID_HANDLE:
            _close_handle(handle)


def is_busy(error: OSError) -> bool:
    return error.winerror in _BUSY


def is_held(path: str) -> bool:
    handle = _create_file(
        native_path(path), _DELETE, _SHARE_ALL, None, _OPEN_EXISTING, _ATTRIBUTE_NORMAL, None
    )
    if handle == _INVALID_HANDLE:
        return ctypes.get_last_error() == _SHARING_VIOLATION
    _close_handle(handle)
    return False


def try_lock(fd: int) -> bool:
    """See locks.py."""
    if _lock_file(
        msvcrt.get_osfhandle(fd),
        _LOCK_EXCLUSIVE_AT_ONCE,
        0,
        1,
        0,
        byref(_Overlapped(offset=_LOCKED_BYTE)),
    ):
        return True
    _require(ctypes.get_last_error() == _LOCK_VIOLATION)
    return False


def copy_access(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """See permissions.py."""
    size = DWORD()
    _get_security(native_path(source), _DACL_INFORMATION, None, 0, byref(size))
    if size.value:  # FAT has no permissions.
        descriptor = ctypes.create_string_buffer(size.value)
        _require(
            _get_security(native_path(source), _DACL_INFORMATION, descriptor, size, byref(size))
        )
        _require(_set_security(native_path(target), _DACL_INFORMATION, descriptor))
