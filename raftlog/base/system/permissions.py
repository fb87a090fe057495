"""Owners and permissions of files that exist.

`files.open_file` creates those that only their owner can read.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from pathlib import Path

if sys.platform == "win32":
    from raftlog.base.system import windows_files


def copy_access(source: Path, target: Path) -> None:
    """Give `target` the permissions of `source`, and also its owner if this user may do that."""
    if sys.platform == "win32":
        windows_files.copy_access(source, target)
    else:
        old = source.stat()
        new = target.stat()
        # Change only what differs. FAT and shared folders give all files the same owner and mode,
        # and may refuse these calls.
        if (new.st_uid, new.st_gid) != (old.st_uid, old.st_gid):
            with contextlib.suppress(PermissionError):  # Only root may give a file to another user.
                os.chown(target, old.st_uid, old.st_gid)
        if new.st_mode != old.st_mode:
            target.chmod(stat.S_IMODE(old.st_mode))


def owner_name(path: Path) -> str | None:
    """Return the user who owns a path. None for root, for a user without a name, and on Windows."""
    if sys.platform != "win32":
        with contextlib.suppress(OSError, KeyError):
            return path.owner() if path.stat().st_uid != 0 else None
    return None


def is_own(path: Path) -> bool:
    """True if a path exists and belongs to this user. On Windows, the owner is not compared."""
    try:
        owner = path.lstat().st_uid
    except OSError:
        return False
    return sys.platform == "win32" or owner == os.geteuid()


def is_root() -> bool:
    return sys.platform != "win32" and os.geteuid() == 0


def private_parent(path: Path) -> Path | None:
    """Return a directory above a path that only root can enter, such as /root, or None.

    Symbolic links are followed.
    """
    if sys.platform != "win32":
        for parent in (*path.parents, *Path(os.path.realpath(path)).parents):
            with contextlib.suppress(OSError):
                found = parent.stat()
                # With an ACL, the bits of the group are its mask. So they may admit any user.
                if found.st_uid == 0 and not found.st_mode & (stat.S_IXGRP | stat.S_IXOTH):
                    return parent
    return None


def let_others_read(path: Path) -> None:
    """Let every user who can use a file's directory read the file."""
    if sys.platform == "win32":
        windows_files.copy_access(path.parent, path)
    else:
        path.chmod(0o644)


def inherit_owner(path: Path, owner_of: Path | None = None) -> None:
    """Give root's files at or below `path` to the owner of their parent directory.

    `owner_of` names another directory to use in place of the parent of `path`. This function does
    nothing unless the process runs as root.
    """
    if sys.platform != "win32" and os.geteuid() == 0:
        with contextlib.suppress(FileNotFoundError):  # A running node may remove the file.
            own = path.lstat()
            parent = (owner_of or path.parent).stat()
            is_directory = stat.S_ISDIR(own.st_mode)
            # A file with several hard links may also be a file of root in another place.
            if own.st_uid == 0 and parent.st_uid != 0 and (is_directory or own.st_nlink == 1):
                os.lchown(path, parent.st_uid, parent.st_gid)
            if is_directory:
                for child in path.iterdir():
                    inherit_owner(child)
