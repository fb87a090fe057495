"""Decides whether a new cluster flushes each record to disk before it acknowledges it.

Replicas on one machine lose power together, so replication does not protect their newest records.
The rule: a new cluster on one machine is durable, unless its owner has chosen a flush setting.

The result is written into the files of the nodes. So existing clusters keep their settings, and
nodes that are added later copy it.
"""

from __future__ import annotations

import socket
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from raftlog.client.errors import InvalidArgument
from raftlog.text.addresses import is_one_machine

FLUSH: Final = "log.flush.interval.messages"
SHARED_DISK: Final = "log.flush.shared.disk"
EACH_RECORD: Final = "1"
NEVER: Final = str(2**63 - 1)  # Kafka's default.
FLUSH_SETTINGS: Final = (FLUSH, "log.flush.interval.ms", "log.flush.scheduler.interval.ms")


def default_durability(hosts: Iterable[str], chosen: Mapping[str, str]) -> dict[str, str]:
    """Return the setting that a new cluster gets, if any.

    `hosts` are those of its controllers. `chosen` are the settings that its owner has given.
    If they make it durable, the setting is returned too, so that it lasts beyond one run of `up`.
    """
    has_chosen = any(name in chosen for name in FLUSH_SETTINGS)
    if is_durable(chosen) or (is_one_machine(hosts) and not has_chosen):
        return {FLUSH: EACH_RECORD}
    return {}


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


def is_durable(settings: Mapping[str, str]) -> bool:
    return settings.get(FLUSH, "").strip() == EACH_RECORD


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
