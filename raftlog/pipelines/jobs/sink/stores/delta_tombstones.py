"""Reads from the log of a Delta table which files were removed.

The library can't tell that for an earlier version: from 1.8 on, its vacuum uses the latest one.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake.fs import DeltaStorageHandler


def forgotten_files(
    storage: DeltaStorageHandler, *, previous: int, checkpoint: int, latest: int
) -> set[str]:
    """Return the removed files that a checkpoint has left out, because they had expired.

    The numbers are versions. `previous` is that of the checkpoint before, or -1.
    """
    try:
        remembered = set(_removed_in_checkpoint(storage, checkpoint))
        for version in range(checkpoint + 1, latest + 1):
            remembered.update(_removed_in_commit(storage, version))
    except FileNotFoundError:
        return set()

    # The earlier parts of the log may have expired.
    removed: set[str] = set()
    with suppress(FileNotFoundError):
        removed.update(_removed_in_checkpoint(storage, previous))
    for version in range(previous + 1, checkpoint + 1):
        with suppress(FileNotFoundError):
            removed.update(_removed_in_commit(storage, version))
    return set(map(unquote, removed)).difference(map(unquote, remembered))


def _removed_in_commit(storage: DeltaStorageHandler, version: int) -> Iterator[str]:
    for line in _read(storage, f"{version:020}.json").splitlines():
        if b'"remove"' in line and (action := json.loads(line).get("remove")):
            yield action["path"]


def _removed_in_checkpoint(storage: DeltaStorageHandler, version: int) -> Iterator[str]:
    file = pq.ParquetFile(pa.BufferReader(_read(storage, f"{version:020}.checkpoint.parquet")))
    for row in file.read(columns=["remove.path"]).drop_null().to_pylist():
        yield row["remove"]["path"]


def _read(storage: DeltaStorageHandler, name: str) -> bytes:
    with storage.open_input_file(f"_delta_log/{name}") as file:
        return bytes(file.read()) if file.size() else b""
