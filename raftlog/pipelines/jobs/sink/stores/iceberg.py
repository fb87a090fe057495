"""An Iceberg table.

The offsets are stored in the summary of each snapshot, so they are committed and rolled back
together with the rows. A property of the table has a copy, which is used when the sink's snapshots
have expired.
"""

from __future__ import annotations

import json
import sys
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyiceberg.io.pyarrow
from pyarrow import types
from pyiceberg.catalog import load_catalog
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import (
    CommitFailedException,
    NoSuchTableError,
    TableAlreadyExistsError,
    ValidationError,
    ValidationException,
)
from pyiceberg.expressions import AlwaysTrue
from pyiceberg.io.pyarrow import (
    ArrowProjectionVisitor,
    ArrowScan,
    _dataframe_to_data_files,
    _pyarrow_to_schema_without_ids,
)
from pyiceberg.manifest import DataFileContent
from pyiceberg.partitioning import PARTITION_FIELD_ID_START, PartitionField, PartitionSpec
from pyiceberg.schema import Schema, assign_fresh_schema_ids
from pyiceberg.table import ManifestGroupPlanner, Transaction
from pyiceberg.table.snapshots import Operation, Summary, ancestors_of
from pyiceberg.table.update.snapshot import _OverwriteFiles
from pyiceberg.transforms import DayTransform, IdentityTransform
from pyiceberg.utils.config import Config
from pyiceberg.utils.truncate import truncate_upper_bound_text_string
from sqlalchemy.exc import IntegrityError, OperationalError

from raftlog.base.extras import require_version
from raftlog.base.system import files
from raftlog.base.text.pasting import to_paste
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.pipelines.tables.columns import OFFSET, PARTITION, TIMESTAMP, TOPIC_PARTITION

from .flushing import FlushedFile, make_directory
from .iceberg_history import (
    AGE_PROPERTY,
    KEPT_PROPERTY,
    SNAPSHOTS_KEPT,
    delete_files,
    expire_snapshots,
)
from .iceberg_recovery import (
    SCHEME,
    find_damage,
    incomplete_files_of,
    last_intact_snapshot,
    location_of,
    set_back,
)
from .layout import Layout, leaves_of
from .store import (
    BUFFER_BYTES,
    ERRORS_SUFFIX,
    HISTORY_S,
    LAYOUT_PROPERTY,
    SMALL_FILES_MIN,
    TOPIC_ID,
    TOPIC_PROPERTY,
    DataFile,
    IncompleteFiles,
    LakeStore,
    LastRecord,
    Replacement,
    State,
    Store,
    joined,
    wall_ms,
)

require_version("--iceberg", pyiceberg, extra="iceberg")

OFFSETS_PROPERTY: Final = "raftlog.offsets"
# A snapshot id and a row. The user has accepted that this snapshot lacks the sink's last row.
ACCEPTED_PROPERTY: Final = "raftlog.accepted-row"
# The sequence number of the snapshot that has set OFFSETS_PROPERTY.
SEQUENCE_PROPERTY: Final = "raftlog.sequence-number"
# Spark refuses a table with one of Iceberg's own columns.
RESERVED: Final = (
    TOPIC_PARTITION,
    "_file",
    "_pos",
    "_deleted",
    "_spec_id",
    "_row_id",
    "_last_updated_sequence_number",
)
CATALOG_FILE: Final = "catalog.db"
CATALOG_NAME: Final = "raftlog"
NAMESPACE: Final = "default"
ROLL_BACK: Final = (
    "import sys; from pyiceberg.catalog.sql import SqlCatalog; "
    f'SqlCatalog("{CATALOG_NAME}", uri=sys.argv[1]).load_table(("{NAMESPACE}", sys.argv[2]))'
    ".manage_snapshots().rollback_to_snapshot(int(sys.argv[3])).commit()"
)
# Only files below this size are merged, because replaced files stay on the disk for a while.
SMALL_FILE_BYTES: Final = 2**20
# The maximum number of files of one partition that are merged at a time.
MERGED_FILES_MAX: Final = 100
PROPERTIES: Final = {
    KEPT_PROPERTY: str(SNAPSHOTS_KEPT),
    AGE_PROPERTY: str(HISTORY_S * 1000),
    "commit.manifest-merge.enabled": "true",
    "commit.manifest.min-count-to-merge": "20",
    "write.metadata.delete-after-commit.enabled": "true",
}

# The partition, the offset and the time of a row. The time tells the rows of two topics apart.
type Row = list[int | None]


class _KeepsNulls(ArrowProjectionVisitor):  # type: ignore[misc]
    """A visitor that keeps nulls.

    pyiceberg's own class turns a null list or map of structs into an empty one, whenever it writes
    or reads a file.
    """

    def list(self, kind: Any, array: Any, *inner: Any) -> Any:
        return _with_nulls_of(array, super().list(kind, array, *inner))

    def map(self, kind: Any, array: Any, *inner: Any) -> Any:
        return _with_nulls_of(array, super().map(kind, array, *inner))


def _with_nulls_of(original: pa.Array, copy: pa.Array | None) -> pa.Array | None:
    if copy is None or copy.null_count == original.null_count:
        return copy
    return copy.take(pc.if_else(original.is_valid(), pa.array(range(len(copy))), None))


def _upper_bound(text: str, length: int | None) -> str | None:
    """Return a truncated upper bound of a string that is valid Unicode.

    pyiceberg's own function takes the surrogate U+D800 as the character after U+D7FF, and then
    can't encode it.
    """
    bound: str | None = truncate_upper_bound_text_string(text, length)
    return bound and bound.replace("\ud800", "\ue000")


def _open_flushed(_: Any, path: str, **__: Any) -> pa.NativeFile:
    """Open a new local file. pyiceberg closes each file before the catalog learns of it."""
    return pa.PythonFile(FlushedFile(Path(path)), mode="w")


# Patch pyiceberg, because it has no arguments for replacing these.
pyiceberg.io.pyarrow.PyArrowLocalFileSystem.open_output_stream = _open_flushed
pyiceberg.io.pyarrow.ArrowProjectionVisitor = _KeepsNulls
pyiceberg.io.pyarrow.truncate_upper_bound_text_string = _upper_bound


class _Overwrite(_OverwriteFiles):  # type: ignore[misc]
    """A snapshot that removes and adds files."""

    def __init__(self, transaction: Any, io: Any, properties: dict[str, str]) -> None:
        is_first = transaction.table_metadata.current_snapshot() is None
        operation = Operation.APPEND if is_first else Operation.OVERWRITE
        super().__init__(operation, transaction, io, snapshot_properties=properties)

    def replace(self, tasks: Iterable[Any], parts: Iterable[pa.Table]) -> None:
        for task in tasks:
            self.delete_data_file(task.file)
        for rows in parts:
            for file in _dataframe_to_data_files(self._transaction.table_metadata, rows, self._io):
                self.append_data_file(file)
        self.commit()

    def _existing_manifests(self) -> list[Any]:
        """Leave out manifests of only removed files. pyiceberg keeps one more per commit."""
        manifests = super()._existing_manifests()
        return [each for each in manifests if each.has_added_files() or each.has_existing_files()]


class _Merge(_Overwrite):
    """A snapshot that changes no row. Streaming readers skip it, but stop at an overwrite."""

    def _summary(self, *arguments: Any) -> Any:
        # pyiceberg refuses to count the files of this operation.
        return Summary(Operation.REPLACE, **super()._summary(*arguments).additional_properties)


class _Transaction(Transaction):  # type: ignore[misc]
    """Keeps its metadata between changes. The library copies it about 25 times in a commit."""

    _known: tuple[Any, Any, Any] = (None, None, None)

    @property
    def table_metadata(self) -> Any:
        if self._known[0] is not self._table.metadata or self._known[1] is not self._updates:
            self._known = self._table.metadata, self._updates, super().table_metadata
        return self._known[2]


class IcebergStore(LakeStore):
    FORMAT = "iceberg"
    CONFLICTS = (CommitFailedException, TableAlreadyExistsError, ValidationException)
    FIRST_FILES = "metadata/00000-*.metadata.json"
    JOINS_NAMES = True

    def __init__(
        self, place: str, catalog: str | None = None, opened: dict[str, Any] | None = None
    ) -> None:
        """With a `catalog` from pyiceberg's settings, `place` is NAMESPACE.TABLE.

        Without one, `place` is a directory, and a SQLite catalog is kept next to it. Tables with
        the same `opened` share their catalogs, and so their connections.
        """
        self._opened = {} if opened is None else opened
        self._catalog_name = catalog
        self._directory = Path(place).resolve()
        has_url_syntax = "://" in place or any(mark in str(self._directory) for mark in "#?")
        if catalog is None and has_url_syntax:
            raise InvalidArgument(
                f"{place}: without a catalog, an Iceberg table is a local directory whose "
                "path has no # or ?"
            )
        self._identifier = (
            (NAMESPACE, self._directory.name) if catalog is None else tuple(place.split("."))
        )
        if len(self._identifier) < 2 or not all(self._identifier):
            raise InvalidArgument(f"{place}: a table in a catalog is named NAMESPACE.TABLE")
        super().__init__(
            str(self._directory) if catalog is None else place,
            self._identifier[-1],
            self._directory if catalog is None else None,
        )
        self._location = location_of(self._directory) if catalog is None else None
        self._table: Any = None
        # One of the rows of the sink's last commit with rows. See `_check_row`.
        self._last_row: Row | None = None
        self._accepted: str | None = None  # A value for ACCEPTED_PROPERTY that is not stored yet.
        # The snapshot id and the offsets for which `_check_row` has already run.
        self._checked: tuple[int | None, str] | None = None
        if catalog is not None:
            # Load the catalog at once, so that an error in its settings names the main table.
            with self._errors():
                settings = Config().get_catalog_config(catalog) or {}
                self._urls.append(str(settings.get("uri", "")))
                self._catalog = self._shared(catalog, partial(load_catalog, catalog))

    def for_errors(self, suffix: str = ERRORS_SUFFIX) -> Store:
        return IcebergStore(self.place + suffix, self._catalog_name, self._opened)

    def column_name(self, name: str) -> str:
        if name == PARTITION:
            return TOPIC_PARTITION
        return f"{name}_" if name.rstrip("_").lower() in RESERVED else super().column_name(name)

    @cached_property
    def _catalog(self) -> Any:
        """The catalog beside the directory. It is created with the first table."""
        make_directory(self._directory.parent)
        uri = self._catalog_uri
        open_catalog = partial(SqlCatalog, CATALOG_NAME, uri=uri)
        with suppress(OperationalError):  # Another sink may create the catalog at the same moment.
            return self._shared(uri, open_catalog)
        return self._shared(uri, open_catalog)

    @property
    def _catalog_uri(self) -> str:
        escaped_path = (self._directory.parent / CATALOG_FILE).as_posix().replace("%", "%25")
        return f"sqlite:///{escaped_path}?timeout=60"

    def _shared(self, name: str, open_catalog: Callable[[], Any]) -> Any:
        if name not in self._opened:
            self._opened[name] = open_catalog()
        return self._opened[name]

    def _load(self, topic_id: str) -> State | None:
        if self._local is not None and not self._local.with_name(CATALOG_FILE).exists():
            return None
        try:
            self._table = table = self._load_table()
        except NoSuchTableError:
            return None
        except FileNotFoundError as error:
            raise ValueError(
                "the catalog has this table, but its files are missing; "
                f"drop it from the catalog to start again ({error})"
            ) from None
        if not {LAYOUT_PROPERTY, OFFSETS_PROPERTY, SEQUENCE_PROPERTY} <= table.properties.keys():
            raise self._foreign()
        if self._location not in (None, table.location()):
            raise ValueError(
                f"the catalog beside it has this table at {table.location()}; "
                "an Iceberg table can't be copied or moved"
            )
        if self.on_recovery is not None:  # A crash or another program leaves the hint behind.
            self._write_version_hint()
        return self._read_state(topic_id)

    def _load_table(self) -> Any:
        """Load the table. If a power cut has broken its last commits, set it back first."""
        try:
            return self._catalog.load_table(self._identifier)
        except FileNotFoundError, ValueError, ValidationError:
            if self._local is None:
                raise
            damage = find_damage(self._catalog, self._identifier, self._local)
        # Another sink may have set it back already, or it has another problem, such as a directory
        # that was deleted. A second attempt returns the table, or raises that error.
        if damage is None or (damage.intact is None and not damage.broken.exists()):
            return self._catalog.load_table(self._identifier)
        problem = f"its metadata file {damage.broken.name} is incomplete, as after a power cut"
        if damage.intact is None:
            raise ValueError(
                f"{problem}, and no earlier commit is intact; choose a new table, "
                "or delete this one and drop it from the catalog"
            )
        if self.on_recovery is None:
            raise ValueError(f"{problem}; run the sink, which sets it back to {damage.intact.name}")
        set_back(self._catalog, self._identifier, damage)
        self.on_recovery(
            f"{self.place}: {problem}; the table was set back to {damage.intact.name}, "
            "and the records since then are copied again; "
            "if other programs have changed it since then, repeat their changes"
        )
        return self._catalog.load_table(self._identifier)

    def _incomplete_files(self) -> IncompleteFiles | None:
        if self._local is None:
            return None
        paths = list(incomplete_files_of(self._table, self._table.current_snapshot()))
        if not paths:
            return None
        fix = None
        if (snapshot := last_intact_snapshot(self._table)) is not None:
            arguments = (self._catalog_uri, self.name, snapshot)
            command = shell_command(sys.executable, "-c", ROLL_BACK, *arguments)
            fix = f"roll the table back to snapshot {snapshot}:{to_paste(command)}"
        return IncompleteFiles(paths, fix, len(self._tasks_of(paths)) == len(set(paths)))

    def _tasks_of(self, paths: Sequence[Path]) -> list[Any]:
        """Return the data files among these. None can be listed if a manifest is among them."""
        if any(path.suffix == ".avro" for path in paths):
            return []
        wanted = set(paths)
        tasks = self._table.scan().plan_files()
        return [each for each in tasks if Path(each.file.file_path.removeprefix(SCHEME)) in wanted]

    def _remove_files(self, paths: Sequence[Path]) -> None:
        offsets = {OFFSETS_PROPERTY: self._offsets_text()}
        with self._transaction() as transaction:
            _Overwrite(transaction, self._table.io, offsets).replace(self._tasks_of(paths), [])

    def _set_aside(self, suffix: str) -> str | None:
        if self._local is None:
            if not self._catalog.table_exists(self._identifier):
                return None
            if LAYOUT_PROPERTY not in self._catalog.load_table(self._identifier).properties:
                raise self._not_of_sink()
            self._catalog.rename_table(self._identifier, self.place + suffix)
            return self.place + suffix
        self._check_directory(self._local, "metadata")
        if self._local.with_name(CATALOG_FILE).exists():
            with suppress(NoSuchTableError):
                self._catalog.drop_table(self._identifier)  # This deletes no file.
        if not self._local.exists():
            return None
        renamed = self._rename_directory(self._local, suffix)
        return f"{renamed}, outside the catalog. Its files still name the old path"

    def _flush(self) -> None:
        """Flush the catalog's directory. The table's own files are flushed when they are closed.

        SQLite commits by deleting its journal, and does not flush that. After a power cut, the
        journal could come back and undo the commit. Source: SQLite's `PRAGMA synchronous`.
        """
        if self._local is not None:
            files.sync_directory(self._local.parent)
        self._write_version_hint()

    def _write_version_hint(self) -> None:
        """Name the current metadata file for readers without the catalog, such as DuckDB."""
        hint = self._directory / "metadata" / "version-hint.text"
        version = Path(self._table.metadata_location).name.removesuffix(".metadata.json").encode()
        if self._local is not None and not (hint.exists() and hint.read_bytes() == version):
            temporary = hint.with_name(f".{uuid.uuid4()}.tmp")
            with FlushedFile(temporary) as file:
                file.write(version)
            files.patiently(temporary.replace, hint)

    def _read_state(self, topic_id: str) -> State:
        """Return the state of the loaded table for this topic."""
        table = self._table
        found = json.loads(self._offsets_text())
        self._last_row = found["last_row"]
        self._other_topics = found["other_topics"] | {found["topic_id"]: found["offsets"]}
        offsets = {
            int(partition): offset
            for partition, offset in self._other_topics.pop(topic_id, {}).items()
        }
        layout = Layout.parse(table.properties[LAYOUT_PROPERTY])
        # A rollback keeps the newest schema, but rows from before a rewrite lack its new columns.
        if found.get("rewrite_count", 0) < layout.rewrite_count:
            raise ValueError(
                "the table was set back to before a column changed its type or name; "
                "set it to a later snapshot, or choose a new table"
            )
        last_id = topic_id if found["topic_id"] == topic_id else None
        epochs = (
            {}
            if last_id is None
            else {int(partition): epoch for partition, epoch in found.get("epochs", {}).items()}
        )
        last_records = {} if last_id is None else found.get("last_records", {})
        if (open_from := found.get("open_from")) is not None:
            open_from = {int(n): start for n, start in open_from.items()} if last_id else {}
        return State(
            last_id,
            offsets,
            layout,
            table.properties.get(TOPIC_PROPERTY),
            found["bad_count"],
            found.get("repaired_count", 0),
            epochs,
            found.get("complete_ms", 0),
            {int(number): LastRecord(*each) for number, each in last_records.items()},
            open_from=open_from,
        )

    def _occupied(self, file: Path) -> ClientError:
        newest = max(
            self._directory.glob("metadata/*.metadata.json"),
            key=lambda path: (len(path.name), path.name),
            default=None,
        )
        if newest is None:
            return super()._occupied(file)
        problem = (
            f"{self.place} has an Iceberg table that is not in the catalog "
            f"{self._directory.with_name(CATALOG_FILE)}"
        )
        return ClientError(
            f"{problem}; to continue it, register {newest} there as {'.'.join(self._identifier)} "
            "with pyiceberg (`raftlog docs sink`)"
        )

    def _offsets_text(self) -> str:
        """Return the stored offsets as JSON.

        Snapshots are searched first, because a rollback does not change the table's properties.
        """
        table = self._table
        history = list(ancestors_of(table.current_snapshot(), table.metadata))
        for snapshot in history:
            if snapshot.summary and snapshot.summary[OFFSETS_PROPERTY]:
                return str(snapshot.summary[OFFSETS_PROPERTY])

        # If the history reaches back to before the property was set, the snapshot with those
        # offsets has not expired: a rollback has removed it.
        oldest_sequence_number = history[-1].sequence_number if history else 0
        if oldest_sequence_number < int(table.properties[SEQUENCE_PROPERTY]):
            raise ValueError(
                f"the table was set back to a snapshot without {OFFSETS_PROPERTY}; "
                "set it to one with them, or choose a new table"
            )
        text = str(table.properties[OFFSETS_PROPERTY])
        if self._checked != (table.metadata.current_snapshot_id, text):
            self._check_row(json.loads(text)["last_row"])
            self._checked = table.metadata.current_snapshot_id, text
        return text

    def _check_row(self, row: Row | None) -> None:
        """Call `on_loss` unless the table has this row of the sink's last commit.

        When the sink's snapshots have expired, only a missing row shows that a rollback has removed
        that commit.
        """
        missing_row = json.dumps([self._table.metadata.current_snapshot_id, row])
        if (
            row is None
            or self.on_loss is None
            or self._table.properties.get(ACCEPTED_PROPERTY) == missing_row
        ):
            return
        partition, offset, time_us = row
        name = f"the row that the sink added last (partition {partition}, offset {offset})"
        try:
            found = self._table.scan(
                f'"{TOPIC_PARTITION}" = {partition} and "{OFFSET}" = {offset}',
                selected_fields=(TIMESTAMP,),
            ).to_arrow()
        except (ValueError, NotImplementedError) as error:
            # The table has equality deletes, or lacks one of these columns.
            self.on_loss(
                f"{self.place} may have been set back: the sink's snapshots have expired, "
                f"and {name} can't be read ({error})"
            )
        else:
            if time_us in found[TIMESTAMP].cast(pa.int64()).to_pylist():
                return
            self.on_loss(
                f"{self.place} lacks {name}; it was deleted, "
                "or the table was set back and lacks more records"
            )
        self._accepted = missing_row

    def keep_acceptance(self) -> None:
        """Store the accepted loss through a second object for the same table.

        A commit would refresh the loaded object, and the next commit would then miss a conflict.
        """
        if self._accepted is not None:
            with (
                self._errors(),
                suppress(*self.CONFLICTS),
                self._catalog.load_table(self._identifier).transaction() as transaction,
            ):
                transaction.set_properties({ACCEPTED_PROPERTY: self._accepted})
            self._accepted = None

    def _schema(self) -> pa.Schema:
        """Return the schema in the reader's types, without field ids or Arrow's large variants."""
        return pa.schema(_plain_type(pa.struct(self._table.schema().as_arrow())))

    def _create(self, state: State, schema: pa.Schema) -> None:
        with suppress(IntegrityError):  # Another sink may create it at the same moment.
            self._catalog.create_namespace_if_not_exists(self._identifier[:-1])
        properties = (
            PROPERTIES
            | self._first_properties(state)
            | self._offsets_of(state, None)
            | {SEQUENCE_PROPERTY: "0"}
        )
        numbered = assign_fresh_schema_ids(_pyarrow_to_schema_without_ids(schema))
        self._table = self._catalog.create_table(
            self._identifier,
            numbered,
            self._location,
            self._partition_spec(numbered),
            properties=properties,
        )

    def _partition_spec(self, schema: Any) -> Any:
        ids = {column.name: column.field_id for column in schema.fields}
        fields = []
        for field_id, field in enumerate(self._partition_by, PARTITION_FIELD_ID_START):
            column = self.column_name(field.column)
            transform = DayTransform() if field.is_by_day else IdentityTransform()
            name = field.day_name if field.is_by_day else column
            fields.append(PartitionField(ids[column], field_id, transform, name))
        return PartitionSpec(*fields)

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        """Yield a transaction that is not retried, and that deletes no file after a conflict.

        pyiceberg would retry a commit after a conflict, and so duplicate rows. It would also delete
        the commit's manifests. But a client that sends a commit again after a lost reply, as Glue's
        does, reports a conflict although the table now needs them.
        """
        with _Transaction(self._table) as transaction:
            yield transaction
            transaction._snapshot_producers.clear()  # pyiceberg does both through these.

    def _commit(self, state: State, rows: pa.Table) -> None:
        """Add a snapshot, even without rows, because only snapshots conflict with each other."""
        last_row = _last_row_of(rows) if len(rows) else self._last_row
        with self._transaction() as transaction:
            if self._missing(rows.schema):
                with transaction.update_schema() as update:
                    update.union_by_name(rows.schema)
            transaction.append(
                rows, snapshot_properties=self._set_state(transaction, state, last_row)
            )

    def _set_state(self, transaction: Any, state: State, last_row: Row | None) -> dict[str, str]:
        """Store a state in the table's properties, and return the properties for its snapshot.

        The caller must add that snapshot in the same transaction.
        """
        offsets = self._offsets_of(state, last_row)
        sequence_number = transaction.table_metadata.next_sequence_number()
        layout = state.layout.text()
        transaction.set_properties(
            offsets | {LAYOUT_PROPERTY: layout, SEQUENCE_PROPERTY: str(sequence_number)}
        )
        return offsets

    def _overwrite(self, state: State, schema: pa.Schema, parts: Iterator[pa.Table]) -> None:
        old = self._schema()
        tasks = list(self._table.scan().plan_files())
        # A repair may remove the last row of bad records, and a snapshot that of a copy.
        last_row = None if state.layout == Layout() or state.layout.origin else self._last_row
        if last_row and (last_row[1] or 0) >= state.offsets.get(last_row[0] or 0, 0):
            last_row = None  # It is taken back.
        with self._transaction() as transaction:
            _replace_columns(transaction, old, schema)
            offsets = self._set_state(transaction, state, last_row)
            overwrite = _Overwrite(transaction, self._table.io, offsets)
            overwrite.replace(tasks, joined(parts, BUFFER_BYTES // 2))

    def _files(self) -> list[DataFile]:
        schema = self._schema()

        def read(task: Any, names: Sequence[str] | None) -> pa.Table:
            (rows,) = self._read([task], pa.schema(map(schema.field, names or schema.names)))
            return rows

        tasks = self._table.scan().plan_files()
        return [DataFile(task.file.file_path, partial(read, task), task.file) for task in tasks]

    def _replace(self, state: State, replacement: Replacement) -> None:
        data_files = []
        last_row = None if replacement.removed else self._last_row
        for rows in replacement.added:
            data_files += _dataframe_to_data_files(self._table.metadata, rows, self._table.io)
            last_row = _last_row_of(rows)
        with self._transaction() as transaction:
            offsets = self._set_state(transaction, state, last_row)
            with (
                _Overwrite(transaction, self._table.io, offsets)
                if replacement.removed
                else transaction.update_snapshot(offsets).merge_append()
            ) as snapshot:
                for removed in replacement.removed:
                    snapshot.delete_data_file(removed.handle)
                for file in data_files:
                    snapshot.append_data_file(file)

    def _tables(self, schema: pa.Schema) -> Iterator[pa.Table]:
        return self._read(self._table.scan().plan_files(), schema)

    def _read(self, tasks: Iterable[Any], schema: pa.Schema) -> Iterator[pa.Table]:
        """Return the rows of one file at a time, with these columns of the loaded schema."""
        table = self._table
        columns = Schema(
            *(column for column in table.schema().fields if column.name in schema.names)
        )
        scan = ArrowScan(table.metadata, table.io, columns, AlwaysTrue())
        return (scan.to_table([task]).select(schema.names).cast(schema) for task in tasks)

    def _row_count(self) -> int:
        snapshot = self._table.current_snapshot()
        return 0 if snapshot is None else int(snapshot.summary["total-records"] or 0)

    def _offsets_of(self, state: State, last_row: Row | None) -> dict[str, str]:
        found: dict[str, Any] = {
            "topic_id": state.topic_id,
            "offsets": dict(state.offsets),
            "last_row": last_row,
            "other_topics": self._other_topics,
        }
        counts = {
            "bad_count": state.bad_count,
            "repaired_count": state.repaired_count,
            "rewrite_count": state.layout.rewrite_count,
        }
        if state.last_records:
            found["last_records"] = dict(state.last_records)
        if state.open_from is not None:
            found["open_from"] = dict(state.open_from)
        if state.complete_ms:
            counts["complete_ms"] = state.complete_ms
        return {OFFSETS_PROPERTY: json.dumps(found | counts | {"epochs": dict(state.epochs)})}

    def _tidy(self) -> None:
        if self._table.current_snapshot() is None:
            return
        io = self._table.io
        for tasks, rows in self._small_files():
            with self._transaction() as transaction:
                _Merge(transaction, io, {OFFSETS_PROPERTY: self._offsets_text()}).replace(
                    tasks, [rows]
                )
        if self.erasure_period_ms and self._table.current_snapshot().summary["deleted-data-files"]:
            # That snapshot has the bounds of the files that it removed, so an empty one follows.
            with self._transaction() as transaction:
                _Merge(transaction, io, {OFFSETS_PROPERTY: self._offsets_text()}).commit()
        expired = expire_snapshots(self._table, now_ms=wall_ms(), period_ms=self.erasure_period_ms)
        self._flush()  # A power cut must not bring back snapshots whose files are deleted.
        delete_files(self._table, expired)

    def _small_files(self) -> Iterator[tuple[list[Any], pa.Table]]:
        """Yield groups of small files to merge, each with its rows.

        This skips files with deleted rows, and tables that another program has repartitioned.
        """
        table = self._table
        # pyiceberg can't list the files of a table with equality deletes.
        if (
            int(table.current_snapshot().summary["total-equality-deletes"] or 0)
            or len(table.specs()) > 1
        ):
            return
        small = [
            task
            for task in table.scan().plan_files()
            if task.file.file_size_in_bytes < SMALL_FILE_BYTES and not task.delete_files
        ]
        by_partition = defaultdict(list)
        for task in small:
            by_partition[repr(task.file.partition)].append(task)
        for tasks in by_partition.values():
            if len(tasks) >= SMALL_FILES_MIN:
                yield from self._groups_of(tasks)

    def _groups_of(self, small: list[Any]) -> Iterator[tuple[list[Any], pa.Table]]:
        """Group the files with the fewest rows first. Each group fits into BUFFER_BYTES."""
        group = []
        for task in sorted(small, key=lambda task: task.file.record_count)[:MERGED_FILES_MAX]:
            (rows,) = self._read([task], self._schema())
            if rows.nbytes > BUFFER_BYTES // 2:
                break
            group.append((task, rows))
            if sum(rows.nbytes for _, rows in group) > BUFFER_BYTES // 2:
                yield [task for task, _ in group], pa.concat_tables(rows for _, rows in group)
                group = []
        if len(group) > 1:
            yield [task for task, _ in group], pa.concat_tables(rows for _, rows in group)

    def _offsets_from(self, topic_id: str, partition: int, start: int) -> pa.ChunkedArray:
        table = self._table
        scan = table.scan(
            f'"{TOPIC_ID}" = \'{topic_id}\' and "{TOPIC_PARTITION}" = {partition} and '
            f'"{OFFSET}" >= {start}',
            selected_fields=(OFFSET,),
        )
        manifests = table.current_snapshot().manifests(table.io)
        planner = ManifestGroupPlanner(table.metadata, table.io, scan.row_filter)
        # pyiceberg can't apply equality deletes, so their rows count as copied.
        tasks = planner.plan_files(
            manifests, lambda entry: entry.data_file.content != DataFileContent.EQUALITY_DELETES
        )
        reader = ArrowScan(table.metadata, table.io, scan.projection(), scan.row_filter)
        return reader.to_table(tasks)[OFFSET]


def _last_row_of(rows: pa.Table) -> Row:
    return [
        rows[name][-1].cast(pa.int64()).as_py() for name in (TOPIC_PARTITION, OFFSET, TIMESTAMP)
    ]


def _replace_columns(transaction: Any, old: pa.Schema, new: pa.Schema) -> None:
    """Drop each changed column, and add a new one in its position.

    Iceberg can't change most types in place.
    """
    leaves = {field.name: leaves_of(pa.struct([field])) for field in new}
    changed = [each.name for each in old if leaves_of(pa.struct([each])) != leaves.get(each.name)]
    if not changed and old.names == new.names:
        return
    with transaction.update_schema() as update:
        for name in changed:
            update.delete_column(name)
    with transaction.update_schema() as update:
        update.union_by_name(new)
    with transaction.update_schema() as update:
        for name in reversed(new.names):
            update.move_first(name)


def _plain_type(kind: pa.DataType) -> pa.DataType:
    """Return a type without field metadata, and without Arrow's large variants."""
    if types.is_struct(kind):
        return pa.struct(
            [pa.field(field.name, _plain_type(field.type), field.nullable) for field in kind]
        )
    if types.is_map(kind):
        return pa.map_(_plain_type(kind.key_type), _plain_type(kind.item_type))
    if types.is_nested(kind):
        return pa.list_(_plain_type(kind.value_type))
    return {pa.large_string(): pa.string(), pa.large_binary(): pa.binary()}.get(kind, kind)
