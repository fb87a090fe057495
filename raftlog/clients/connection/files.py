"""Writes files that other processes may read at the same time.

A reader sees the old content or the new content, never a part. `replace_file` writes a temporary
file, syncs it, and only then renames it over the target.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from raftlog.base.system.files import open_file, patiently, sync_directory, sync_file
from raftlog.base.system.permissions import copy_access, inherit_owner

from .errors import ClientError, file_error, file_errors


def replace_file(path: Path, text: str, *, keeps_access: bool = False) -> None:
    """Replace a file atomically. Only its owner may read the new one. Raises ClientError.

    With `keeps_access`, it has the owner and the permissions of the old one instead, and a symbolic
    link to it stays.
    """
    target = Path(os.path.realpath(path)) if keeps_access else path
    temporary = target.with_name(f"{target.name}.{os.getpid()}.tmp")
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        temporary.unlink(missing_ok=True)
        # The text may contain passwords. `open_file` creates a file that only its owner can read.
        with open(temporary, "x", encoding="utf-8", newline="", opener=open_file) as file:
            file.write(text)
            file.flush()
            sync_file(file.fileno())
        if keeps_access and target.exists():
            copy_access(target, temporary)
        patiently(temporary.replace, target)
    except OSError as error:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise file_error(path, error) from None
    try:
        sync_directory(target.parent)
    except OSError as error:
        raise ClientError(
            f"{path} was written, but a power cut could undo that: "
            f"can't flush its directory ({error.strerror})"
        ) from None


@contextlib.contextmanager
def keeping_owner(paths: Iterable[Path], *, owner_of: Path | None = None) -> Iterator[None]:
    """Hand the files that root writes at or below `paths` to the user who should own them.

    That user is the owner of `owner_of`, or else of the parent directory. Without this, a node
    that runs as that user could not use the files.
    """
    try:
        yield
    finally:
        for path in paths:
            with file_errors(path):
                inherit_owner(path, owner_of)
