"""The file `raftlog-clock` in a log directory: the time up to which the node has expired data.

The next start compares it with the clock. A long gap counts as a jump of the clock, so a clock that
is far ahead at boot deletes nothing at once.

The file has one line of JSON, and a line with the CRC-32C of that one. Kafka and earlier releases
ignore it. If it is missing or damaged, the modification times of the checkpoint files tell when the
node last ran.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from typing import Final

import msgspec

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.protocol.checksum import state_file_crc32c
from raftlog.node.storage.side_files import checkpoints

CLOCK_FILE: Final = "raftlog-clock"
VERSION: Final = 1
# Kafka and all releases write at least one of these when they stop.
WRITTEN_AT_A_STOP: Final = (
    checkpoints.CLEAN_SHUTDOWN,
    checkpoints.RECOVERY_POINTS,
    checkpoints.HIGH_WATERMARKS,
)

logger = logging.getLogger(__name__)


class SavedTime(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a `LeadHistory`, with times since the Unix epoch."""

    version: int = VERSION
    trusted_ms: int  # The time without the jumps that are still ignored.
    next_ms: int  # The time with these jumps.
    waited_ms: int = 0  # How long the node has run since the first of them.
    # The same two values as `trusted_ms` and `waited_ms`, for each later jump.
    later_jumps: tuple[tuple[int, int], ...] = ()

    def format(self) -> bytes:
        line = msgspec.json.encode(self)
        return b"%s\n%08x\n" % (line, state_file_crc32c(line))

    @classmethod
    def parse(cls, content: bytes) -> SavedTime:
        """Parse the content of the file. Raises ValueError if it is damaged or too new."""
        line, _, checksum = content.partition(b"\n")
        if checksum != b"%08x\n" % state_file_crc32c(line):
            raise ValueError("its checksum is wrong")
        try:
            saved = msgspec.json.decode(line, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
        if saved.version != VERSION:
            raise ValueError(f"it has version {saved.version}, and this release reads {VERSION}")
        return saved


def read_saved_time(files: Files, directories: Sequence[str]) -> SavedTime | None:
    """Return the time of the node's last run, or None if no directory has a readable file."""
    found = [saved for directory in directories if (saved := _read(files, directory))]
    return max(found, key=lambda saved: saved.trusted_ms, default=None)


def estimate_saved_time(files: Files, directories: Sequence[str]) -> SavedTime | None:
    """Return the time of the last run by the times of other files, or None if there are none.

    Call this before the node writes to the directories.
    """
    written_ms = []
    for directory in directories:
        for name in WRITTEN_AT_A_STOP:
            with contextlib.suppress(StorageError):
                if files.exists(f"{directory}/{name}"):
                    written_ms.append(files.modified_ms(f"{directory}/{name}"))
    if not written_ms:
        return None
    return SavedTime(trusted_ms=max(written_ms), next_ms=max(written_ms))


def _read(files: Files, directory: str) -> SavedTime | None:
    path = f"{directory}/{CLOCK_FILE}"
    try:
        return SavedTime.parse(files.read(path)) if files.exists(path) else None
    except (StorageError, ValueError) as error:
        logger.warning("%s is ignored, and will be written again: %s", path, error)
        return None


async def write_saved_time(files: Files, directories: Sequence[str], saved: SavedTime) -> None:
    """Write the file to the first directory in which that succeeds. Errors are only logged."""
    for directory in directories:
        try:
            await files.replace_later(f"{directory}/{CLOCK_FILE}", saved.format())
        except StorageError as error:
            logger.warning("the next start may delay deletion by age: %s", error)
        else:
            return
