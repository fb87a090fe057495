"""Sets a local Iceberg table back to its last intact commit, after a power cut.

SQLite flushes the catalog. Earlier releases and other programs do not flush the table's files, so
the catalog may name a metadata file that is empty. Each commit has the offsets of its rows, so the
sink then copies the records of the lost commits again.

If the metadata file is intact, and only a file that it names is missing or incomplete, the owner
decides. The damage may be old, so that a rollback would undo many intact commits.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from pyiceberg.avro.decoder import StreamingBinaryDecoder
from pyiceberg.avro.file import META_SCHEMA, AvroFileHeader
from pyiceberg.avro.resolver import construct_reader
from pyiceberg.catalog.sql import IcebergTables
from pyiceberg.table import StaticTable
from pyiceberg.table.snapshots import ancestors_of
from sqlalchemy import select, update

from .flushing import is_incomplete

SCHEME: Final = "file://"


class Damage(NamedTuple):
    """The metadata file that can't be read, and the newest one of an intact commit, if any."""

    broken: Path
    intact: Path | None


def find_damage(catalog: Any, identifier: tuple[str, ...], directory: Path) -> Damage | None:
    """Return None unless the table's current metadata file is missing or incomplete.

    Raises ValueError if it is unclear which earlier file was committed.
    """
    columns = IcebergTables.metadata_location, IcebergTables.previous_metadata_location
    with catalog.engine.connect() as connection:
        row = connection.execute(select(*columns).where(*_row_of(catalog, identifier))).first()
    if row is None:
        return None
    current, previous = (Path((each or "").removeprefix(SCHEME)) for each in row)
    if current.parent != directory / "metadata" or not _is_broken(current):
        return None
    return Damage(current, _newest_intact(current, previous, directory))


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


def last_intact_snapshot(table: Any) -> int | None:
    """Return the id of the newest snapshot without incomplete files, or None."""
    for snapshot in ancestors_of(table.current_snapshot(), table.metadata):
        if not any(incomplete_files_of(table, snapshot)):
            return int(snapshot.snapshot_id)
    return None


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
    except FileNotFoundError, ValueError:
        return True
    return False


def _newest_intact(current: Path, previous: Path, directory: Path) -> Path | None:
    """Return the metadata file of the newest intact commit. One cut can break several commits.

    The catalog names only the previous file. Earlier ones are found by their numbers, but a commit
    that lost a conflict leaves a file with the same number as the winner's. If the previous commit
    is broken too, and the newest intact file shares its number, the sink stops and names them.
    """
    end = _number_of(current)
    if previous.parent == current.parent:
        if _is_intact(previous, directory):
            return previous
        end = _number_of(previous)
    paths = [path for path in current.parent.glob("*.metadata.json") if _number_of(path) < end]
    paths.sort(key=_number_of, reverse=True)
    intact = next((path for path in paths if _is_intact(path, directory)), None)
    if intact is None:
        return None
    rivals = sorted(path.name for path in paths if _number_of(path) == _number_of(intact))
    if len(rivals) > 1:
        raise ValueError(
            "its last commits are incomplete, as after a power cut, and only one of the earlier "
            f"files {', '.join(rivals)} was committed; move the others out of {current.parent}, "
            "or move all of them to go back one more commit"
        )
    return intact


def _number_of(path: Path) -> int:
    digits = path.name.partition("-")[0]
    return int(digits) if digits.isdecimal() else -1


def _is_intact(path: Path, directory: Path) -> bool:
    """Return whether a metadata file is this table's, and all files of its rows are complete."""
    try:
        table = StaticTable.from_metadata(location_of(path))
        is_own = table.location() == location_of(directory)
        return is_own and not any(incomplete_files_of(table, table.current_snapshot()))
    except Exception as error:  # Each reader has its own errors for a file that ends too early.
        if _is_of_machine(error):
            raise  # The commit may be intact, so it must not be skipped.
        return False


def _is_of_machine(error: Exception) -> bool:
    """Return whether an error says nothing about a file's content, like a lack of memory."""
    has_number = isinstance(error, OSError) and error.errno not in (None, errno.ENOENT)
    return has_number or isinstance(error, MemoryError | PermissionError)


def incomplete_files_of(table: Any, snapshot: Any) -> Iterator[Path]:
    """Yield the incomplete files of a snapshot, up to the first one that lists other files."""
    for location, size_bytes in _files_of(table, snapshot):
        path = Path(location.removeprefix(SCHEME))
        # Other programs may add files with other kinds of URLs. These give no absolute path.
        if not path.is_absolute():
            continue
        is_list = location == snapshot.manifest_list
        if is_incomplete(path, size_bytes) or (is_list and _is_list_cut(path, snapshot)):
            yield path
            if path.suffix == ".avro":
                return


def _is_list_cut(path: Path, snapshot: Any) -> bool:
    """Return whether a manifest list ends too early. The library may read it as an empty list.

    In an Avro file, the header and each block end with the same sync marker.
    """
    content = path.read_bytes()
    # Unlike the library's default decoder, this one notices the end of its input.
    decoder = StreamingBinaryDecoder(content)
    try:
        marker = construct_reader(META_SCHEMA, {-1: AvroFileHeader}).read(decoder).sync
    except EOFError, ValueError:
        return True
    has_blocks = content.count(marker) > 1
    has_files = snapshot.summary is not None and int(snapshot.summary["total-data-files"] or 0) > 0
    return not content.endswith(marker) or (has_files and not has_blocks)


def _files_of(table: Any, snapshot: Any) -> Iterator[tuple[str, int]]:
    """Yield the location and the minimum size of each file of a snapshot, before it is read."""
    if snapshot is None:
        return
    yield snapshot.manifest_list, 1  # Iceberg does not store its size.
    for manifest in snapshot.manifests(table.io):
        yield manifest.manifest_path, manifest.manifest_length
        for entry in manifest.fetch_manifest_entry(table.io):
            yield entry.data_file.file_path, entry.data_file.file_size_in_bytes
