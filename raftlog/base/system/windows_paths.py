r"""Spells paths so that Windows takes them literally, with the prefix `\\?\`.

This module can be imported on every system.

Without the prefix, a path has at most 259 characters, and a name like `aux.events-0` means the
device AUX.
"""

from __future__ import annotations

import ntpath
import os
from typing import Final

LITERAL: Final = "\\\\?\\"
_LITERAL_SHARE: Final = LITERAL + "UNC\\"
_DEVICE: Final = "\\\\.\\"


def absolute_path(path: str | os.PathLike[str]) -> str:
    """Return an absolute path, like `ntpath.abspath`.

    That function gets only the drive here, because it would turn `aux.events-0` into the device
    AUX.
    """
    path = os.fspath(path).replace("/", "\\")
    path = path.replace(_LITERAL_SHARE, "\\\\", 1)
    if path.startswith(LITERAL):  # A volume without a letter can only be named with a prefix.
        prefixed_drive, _ = ntpath.splitdrive(path)
        path = path.removeprefix(LITERAL)
        if not prefixed_drive.endswith(":"):
            path = _DEVICE + path
    drive, rest = ntpath.splitdrive(path)
    if not drive or not rest.startswith("\\"):
        drive = ntpath.abspath(drive or ".")
    return ntpath.normpath(ntpath.join(drive, rest))


def literal_path(path: str | os.PathLike[str]) -> str:
    path = absolute_path(path).removeprefix(_DEVICE)
    return _LITERAL_SHARE + path[2:] if path.startswith("\\\\") else LITERAL + path
