"""The options `--durable` and `--no-durable`, and the disk that the nodes of `up` share."""

from __future__ import annotations

import socket
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from raftlog.base.config.flushing import FLUSH, FLUSH_NEVER, is_durable
from raftlog.clients.connection.errors import InvalidArgument

SHARED_DISK: Final = "log.flush.shared.disk"
EACH_RECORD: Final = "1"
NEVER: Final = str(FLUSH_NEVER)


def with_durability(settings: Mapping[str, str], durable: bool | None) -> dict[str, str]:
    """Add the setting that `--durable` or `--no-durable` stands for.

    `durable` is None if neither option was given. Raises InvalidArgument if the settings
    contradict the option.
    """
    if durable is None:
        return dict(settings)
    if FLUSH in settings and is_durable(settings) != durable:
        reason = f"--durable means {FLUSH}=1, so it" if durable else "--no-durable"
        raise InvalidArgument(f"{reason} excludes --set {FLUSH}={settings[FLUSH]}")
    return {FLUSH: EACH_RECORD if durable else NEVER, **settings}


def shared_disk(log_dirs: Iterable[Path]) -> dict[str, str]:
    """Return the setting that names a node's disk, if all its directories are on one."""
    try:
        devices = {path.stat().st_dev for path in log_dirs}
    except OSError:
        return {}  # The node reports that, or creates the directory.
    machine = zlib.crc32(socket.gethostname().encode(errors="replace"))
    return {SHARED_DISK: f"{machine:x}-{devices.pop():x}"} if len(devices) == 1 else {}


def describe_durability(durable: bool) -> str:
    """Return the line with which a command says what a power cut would cost."""
    if durable:
        return "durable: records are on disk before they are acknowledged"
    return "not durable: a power cut can lose acknowledged records; --durable prevents that"
