"""Sets a local Iceberg table back to its last intact commit, after a power cut.

SQLite flushes the catalog. Earlier releases and other programs do not flush the table's files, so
the catalog may name a metadata file that is empty. Each commit has the offsets of its rows, so the
sink then copies the records of the lost commits again.

If the metadata file is intact, and only a file that it names is incomplete, the owner decides. The
damage may be old, so that a rollback would undo many intact commits.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from pyiceberg.catalog.sql import IcebergTables
from pyiceberg.table import StaticTable
from pyiceberg.table.snapshots import ancestors_of
from sqlalchemy import select, update

from .flushing import is_incomplete
from .store import IncompleteFile

SCHEME: Final = "file://"


class Damage(NamedTuple):
    """The metadata file that can't be read, and the newest one of an intact commit, if any."""

    broken: Path
    intact: Path | None


def find_damage(catalog: Any, identifier: tuple[str, ...], directory: Path) -> Damage | None:
    """Return None unless the table's current metadata file is missing or incomplete."""
    columns = IcebergTables.metadata_location, IcebergTables.previous_metadata_location
    with catalog.engine.connect() as connection:
        row = connection.execute(select(*columns).where(*_row_of(catalog, identifier))).first()
    if row is None:
        return None
    current, previous = (Path((each or "").removeprefix(SCHEME)) for each in row)
    if current.parent != directory / "metadata" or not _is_broken(current):
        return None
    intact = (path for path in _earlier(current, previous) if _is_intact(path, directory))
    return Damage(current, next(intact, None))


def set_back(catalog: Any, identifier: tuple[str, ...], damage: Damage) -> None:
    """Point the catalog at the intact commit, unless another sink has done so. Deletes nothing."""
    assert damage.intact is not None
    is_unchanged = IcebergTables.metadata_location == location_of(damage.broken)
    with catalog.engine.begin() as connection:
        connection.execute(
            update(IcebergTables)
            .where(*_row_of(catalog, identifier), is_unchanged)
            .values(metadata_location=location_of(damage.intact), previous_metadata_location=None)
        )


def find_incomplete_file(table: Any) -> IncompleteFile | None:
    """Return an incomplete file of the current snapshot, or None."""
    current = table.current_snapshot()
    if (path := _incomplete_file_of(table, current)) is None:
        return None
    for snapshot in ancestors_of(current, table.metadata):
        if _incomplete_file_of(table, snapshot) is None:
            return IncompleteFile(path, f"roll the table back to snapshot {snapshot.snapshot_id}")
    return IncompleteFile(path, fix=None)


def location_of(path: Path) -> str:
    return SCHEME + path.as_posix()


def _row_of(catalog: Any, identifier: tuple[str, ...]) -> list[Any]:
    return [
        IcebergTables.catalog_name == catalog.name,
        IcebergTables.table_namespace == ".".join(identifier[:-1]),
        IcebergTables.table_name == identifier[-1],
    ]


def _is_broken(path: Path) -> bool:
    """Return whether a metadata file is missing or incomplete."""
    try:
        content = path.read_bytes()
        if path.name.endswith(".gz.metadata.json"):
            return not content
        json.loads(content)
    except (FileNotFoundError, ValueError):
        return True
    return False


def _earlier(current: Path, previous: Path) -> Iterator[Path]:
    """Yield the earlier metadata files, the newest first. One cut can break several commits."""

    def number(path: Path) -> int:
        digits = path.name.partition("-")[0]
        return int(digits) if digits.isdecimal() else -1

    if previous.parent == current.parent:
        yield previous
    paths = sorted(current.parent.glob("*.metadata.json"), key=number, reverse=True)
    yield from (path for path in paths if number(path) < number(current) and path != previous)


def _is_intact(path: Path, directory: Path) -> bool:
    """Return whether a metadata file is this table's, and all files of its rows are complete."""
    try:
        table = StaticTable.from_metadata(location_of(path))
        return table.location() == location_of(directory) and all(
            len(table.io.new_input(location)) >= size_bytes
            for location, size_bytes in _files_of(table, table.current_snapshot())
        )
    except Exception as error:  # Each reader has its own errors for a file that ends too early.
        if _is_of_machine(error):
            raise  # The commit may be intact, so it must not be skipped.
        return False


def _is_of_machine(error: Exception) -> bool:
    """Return whether an error says nothing about a file's content, like a lack of memory."""
    has_number = isinstance(error, OSError) and error.errno not in (None, errno.ENOENT)
    return has_number or isinstance(error, MemoryError | PermissionError)


def _incomplete_file_of(table: Any, snapshot: Any) -> Path | None:
    for location, size_bytes in _files_of(table, snapshot):
        if is_incomplete(path := Path(location.removeprefix(SCHEME)), size_bytes):
            return path
    return None


def _files_of(table: Any, snapshot: Any) -> Iterator[tuple[str, int]]:
    """Yield the location and the minimum size of each file of a snapshot, before it is read."""
    if snapshot is None:
        return
    yield snapshot.manifest_list, 1  # Iceberg does not store its size.
    for manifest in snapshot.manifests(table.io):
        yield manifest.manifest_path, manifest.manifest_length
        for entry in manifest.fetch_manifest_entry(table.io):
            yield entry.data_file.file_path, entry.data_file.file_size_in_bytes
