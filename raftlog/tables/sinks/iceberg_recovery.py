"""Sets a local Iceberg table back to its last intact commit, after a power cut.

SQLite flushes the catalog. Earlier releases and other programs do not flush the table's files, so
the catalog may name a metadata file that is empty. Each commit has the offsets of its rows, so the
sink then copies the records of the lost commits again.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from pyiceberg.catalog.sql import IcebergTables
from pyiceberg.table import StaticTable
from sqlalchemy import select, update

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
    if current.parent != directory / "metadata" or not _is_cut(current):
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


def location_of(path: Path) -> str:
    return SCHEME + path.as_posix()


def _row_of(catalog: Any, identifier: tuple[str, ...]) -> list[Any]:
    return [
        IcebergTables.catalog_name == catalog.name,
        IcebergTables.table_namespace == ".".join(identifier[:-1]),
        IcebergTables.table_name == identifier[-1],
    ]


def _is_cut(path: Path) -> bool:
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
        snapshot = table.current_snapshot()
        manifests = [] if snapshot is None else snapshot.manifests(table.io)
        return table.location() == location_of(directory) and all(
            len(table.io.new_input(entry.data_file.file_path)) == entry.data_file.file_size_in_bytes
            for manifest in manifests
            for entry in manifest.fetch_manifest_entry(table.io)
        )
    except PermissionError:
        raise
    except Exception:  # Each reader has its own errors for a file that ends too early.
        return False
