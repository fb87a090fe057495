"""The file `up.json`, in which `raftlog up` records the nodes and ports of its last start.

The next start uses it to detect a lost node and give it its ports again, and to distinguish the
addresses that it wrote from those that the user wrote, and a new retention from a repeated one. It
also keeps the ports of the console and the schema registry, whether the nodes share their flushes,
and whether their address was detected.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.clients.connection.files import replace_file

FILE: Final = "up.json"


class LastStart(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `up.json`.

    `clients` and `metrics` are the addresses that were written for clients and for Prometheus.
    """

    version: int = 1
    nodes: tuple[int, ...]
    base_port: int
    clients: tuple[str, ...] = ()
    metrics: tuple[str, ...] = ()
    console_port: int | None = None  # None if no start has chosen one.
    registry_port: int | None = None
    overridden: tuple[str, ...] = ()  # The names in `--set`. Their values may be secrets.
    # The values in `--set` that decide which records are kept. Earlier releases store none.
    limits: dict[str, str] = {}
    # The nodes get `log.flush.shared.disk`. An earlier release would refuse it in their files.
    shares_flushes: bool = False
    # The advertised host if it was detected, and "" if not. Earlier releases store none.
    detected_host: str | None = None


def was_started(directory: Path) -> bool:
    """True if `raftlog up` has recorded a start in this directory."""
    return os.path.isfile(directory / FILE)


def read_last_start(directory: Path) -> LastStart | None:
    """Read `up.json`. Raises ClientError.

    Returns None for a new cluster, and for one that only earlier versions have started.
    """
    path = directory / FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=LastStart)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise file_error(path, error) from None
    except (msgspec.DecodeError, RecursionError) as error:
        raise ClientError(
            f"{path} is damaged ({error}); if all nodes are in {directory}, delete it"
        ) from None


def write_last_start(directory: Path, start: LastStart) -> None:
    """Replace `up.json` atomically. Raises ClientError."""
    replace_file(directory / FILE, msgspec.json.encode(start).decode() + "\n")
