"""A Delta Lake table.

The offsets are stored in `txn` actions, in the same commit as the rows. Such actions survive
compaction, checkpoints and the removal of old log files.

An action can't be removed or listed, and RESTORE does not roll it back. So each commit writes every
action that the sink ever reads:

raftlog:version         the version of the table after this commit
raftlog:bad             the number of bad records
raftlog:repaired        the number of those that were repaired; tables of version 1 lack it
raftlog:complete        `State.complete_ms`; only tables with upserts have it
raftlog:topics          the number of topic ids that the table has rows of; this commit is for the
                        first, whose N is 0
raftlog:N:id            a hash of a topic's id
raftlog:N:partitions    the number of its partitions
raftlog:N:PARTITION     the next offset
raftlog:epoch:PARTITION the leader epoch before that offset of the first topic, see `_packed`
raftlog:sum:PARTITION   the checksum of the last record before it, see `_packed`
raftlog:last:PARTITION  the offset of that record; a table of bad records lacks these two

A commit that replaces the rows can't set properties. It stores its layout in the metadata of the
column `_offset`.

The sink writes the files of a table with upserts itself. The library collects 8,192 rows of any
size before it writes, and merges files by their compressed size. Large rows then need gigabytes.

The library flushes neither files nor commits. So `_flush` follows each commit at once. If a power
cut leaves a commit empty, the library reads it as a commit without rows or offsets, so the sink
copies its records again.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, unquote, urlsplit
from urllib.request import url2pathname

import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import (
    CommitProperties,
    DeltaTable,
    TableFeatures,
    Transaction,
    WriterProperties,
    write_deltalake,
)
from deltalake.exceptions import (
    CommitFailedError,
    DeltaError,
    DeltaProtocolError,
    TableNotFoundError,
)
from deltalake.fs import DeltaStorageHandler
from deltalake.table import SUPPORTED_READER_FEATURES
from deltalake.transaction import AddAction, RemoveAction

from raftlog.base.extras import require_version
from raftlog.base.ids import NO_LEADER_EPOCH
from raftlog.base.text.pasting import to_paste
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.runtime.failures import explained
from raftlog.pipelines.tables.columns import OFFSET, PARTITION, TIMESTAMP
from raftlog.pipelines.tables.lake_partitions import days_of

from .delta_damage import (
    LAST_CHECKPOINT,
    TXN_COUNT,
    VERSION_PATTERN,
    actions_of,
    commit_name,
    describe_damage,
    refuse_cut_commit,
)
from .delta_tombstones import forgotten_files
from .flushing import flush_files, is_incomplete, make_directory
from .layout import Layout, leaves_of
from .store import (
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
    padded,
    wall_ms,
)

require_version("--delta", deltalake, extra="delta")

APPLICATION: Final = "raftlog"
LOG_DIRECTORY: Final = "_delta_log"
EPOCH_FACTOR: Final = 2**31
# This prefix keeps the layout from being JSON, which engines may parse and store in another form.
LAYOUT_MARK: Final = "layout "
FILE_BYTES: Final = 16 * 2**20  # Small files are merged up to this size.
# An upsert reads a whole file, and writes it again, to change one row. So its files are small: on
# the disk, and in memory.
UPSERT_FILE_BYTES: Final = 2 * 2**20
UPSERT_ROWS_BYTES: Final = 8 * 2**20
SMALL_FILE_SHARE: Final = 0.25
WRITER: Final = WriterProperties(compression="ZSTD", compression_level=1, max_row_group_size=2**17)
# Keep statistics only for these columns. The library rounds the minimum and maximum of decimals, so
# readers would skip files that they need.
PROPERTIES: Final = {"delta.dataSkippingStatsColumns": f"{PARTITION},{OFFSET},{TIMESTAMP}"}
RETENTION_PROPERTY: Final = "delta.deletedFileRetentionDuration"
UPSERT_PROPERTIES: Final = {RETENTION_PROPERTY: f"interval {HISTORY_S} seconds"}
CHECKPOINT_PROPERTY: Final = "delta.checkpointInterval"
CHECKPOINT_VERSIONS: Final = 100  # The library's default.
LOCAL_TIME_FEATURE: Final = "timestampNtz"  # A table needs it for timestamps without a time zone.
# The library's usual file system decodes such a path twice, or panics. OpenDAL's takes any path.
AWKWARD_PATH: Final = re.compile(r"%[0-9a-fA-F]{2}|[][^|\\]")
EMPTY_COMMIT_S_MAX: Final = 10.0  # An older empty commit was left by a crash.
POLL_S: Final = 0.01
USUAL_WRITER_VERSION: Final = 2  # Later versions of the protocol have features that a writer needs.
WRITER_VERSION_MAX: Final = 7
UNREADABLE: Final = "Kernel error: Unsupported: "  # The library can't even load such a table.
CONSTRAINT_PREFIX: Final = "delta.constraints."
RESTORE: Final = (
    "import deltalake, sys; deltalake.DeltaTable(sys.argv[1]).restore(int(sys.argv[2]))"
)


class DeltaStore(LakeStore):
    FORMAT = "delta"
    FILES_INTERVAL_S = 60.0
    CONFLICTS = (CommitFailedError,)
    FIRST_FILES = f"{LOG_DIRECTORY}/*"
    NULL_PARTITIONS = ("", "__HIVE_DEFAULT_PARTITION__")

    def __init__(self, place: str) -> None:
        """`place` is a directory, or the URL of one in a cloud."""
        place = place.rstrip("/") if "://" in place else os.path.abspath(place)
        super().__init__(place, os.path.basename(place), None if "://" in place else Path(place))
        # The directory to flush and repair. A `file:` URL has one, too.
        self._directory = self._local
        if place.startswith("file://"):
            self._directory = Path(url2pathname(urlsplit(place).path))
        self._address: dict[str, Any] = {"table_uri": place, "storage_options": None}
        if self._directory and AWKWARD_PATH.search(root := self._directory.resolve().as_posix()):
            self._address.update(table_uri="opendal+fs:///", storage_options={"opendal.root": root})
        self._table: Any = None
        self._writable: Any = None  # What has last passed `check_writable`.
        self._file_system: Any = None  # The file system that `_files` used last.
        # The bytes that the rows of small files need in memory, by path. Files never change.
        self._rows_bytes: dict[str, int] = {}
        # The table id, table version and topic id for which `state` is valid.
        self._known: tuple[str, int, str | None] | None = None
        # The table id and the version up to which this object has flushed a local table.
        self._flushed: tuple[str, int] | None = None
        # The table id and the checkpoint for which `_delete_forgotten_files` has run.
        self._swept: tuple[str, int] | None = None

    def for_errors(self, suffix: str = ERRORS_SUFFIX) -> Store:
        return DeltaStore(self.place + suffix)

    def _load(self, topic_id: str) -> State | None:
        if "://" not in self.place and not os.path.exists(self.place):
            return None
        if self._flushed is None and self._directory is not None:
            self._remove_empty_files()
            refuse_cut_commit(self._directory / LOG_DIRECTORY)
        try:
            self._table = table = DeltaTable(**self._address, version=self._written_version())
        except TableNotFoundError:
            return None
        except DeltaError as error:
            if reason := str(error).partition(UNREADABLE)[2]:
                raise self._unsupported(f"the sink can't read this table: {reason}") from None
            if self._directory and (damage := describe_damage(self._directory / LOG_DIRECTORY)):
                raise ValueError(damage) from None
            raise
        loaded = (table.metadata().id, table.version(), topic_id)
        if self.state is not None and self._known == loaded:
            # Reuse the state, because reading each offset costs one pass over the Delta log.
            return self.state

        properties = table.metadata().configuration
        table = self._before_restore(table)
        self.needs_commit = table is not self._table
        if LAYOUT_PROPERTY not in properties:
            raise self._foreign()
        self._flush()  # Another sink may have been killed between its commit and its flush.

        topics: dict[int, Mapping[int, int]] = {}
        for n in range(self._number(table, "topics")):
            partitions = range(self._number(table, f"{n}:partitions"))
            topics[self._number(table, f"{n}:id")] = {
                partition: self._number(table, f"{n}:{partition}") for partition in partitions
            }
        # The first topic is the one that the last commit was for.
        last_id = topic_id if next(iter(topics)) == _hash_of(topic_id) else None
        offsets = topics.pop(_hash_of(topic_id), {})
        layout = self._layout(properties[LAYOUT_PROPERTY])
        repaired_count = table.transaction_version(f"{APPLICATION}:repaired") or 0
        epochs = {} if last_id is None else _unpacked(table, "epoch", offsets)
        checksums = _unpacked(table, "sum", offsets) if last_id and layout != Layout() else {}
        state = State(
            last_id,
            offsets,
            layout,
            properties.get(TOPIC_PROPERTY),
            self._number(table, "bad"),
            repaired_count,
            epochs,
            self._number(table, "complete") if layout.changes else 0,
            {
                partition: LastRecord(self._number(table, f"last:{partition}"), checksum)
                for partition, checksum in checksums.items()
            },
        )
        if layout == Layout() and table.transaction_version(f"{APPLICATION}:open"):
            starts = {
                partition: start
                for partition in (offsets if last_id else ())
                if (start := table.transaction_version(f"{APPLICATION}:open:{partition}"))
            }
            state = state._replace(open_from=starts)
        self._other_topics = topics
        self._known = loaded
        return state

    def _written_version(self) -> int | None:
        """Return the version to load, or None for the newest.

        OpenDAL creates a commit exclusively, but writes it only afterwards. If another sink loaded
        it in between, that sink would miss its offsets.
        """
        if self._directory is None or self._address["storage_options"] is None:
            return None
        commit = max(self._directory.glob(f"{LOG_DIRECTORY}/{VERSION_PATTERN}.json"), default=None)
        while (
            commit
            and not commit.stat().st_size
            and abs(time.time() - commit.stat().st_mtime) < EMPTY_COMMIT_S_MAX
        ):
            time.sleep(POLL_S)
        return int(commit.stem) if commit else None

    def _remove_empty_files(self) -> None:
        """Remove a checkpoint or a first commit that a power cut has left empty.

        Such a file can make the table unreadable. Nothing is lost: a checkpoint only repeats the
        commits, and the first commit has no rows.
        """
        if self._directory is None or self.on_recovery is None:
            return
        log = self._directory / LOG_DIRECTORY
        paths = [*log.glob("*.checkpoint.parquet"), log / LAST_CHECKPOINT]
        if not (log / commit_name(1)).exists():
            paths.append(log / commit_name(0))
        empty = [path for path in paths if path.exists() and path.stat().st_size == 0]
        if empty:
            for path in (log / LAST_CHECKPOINT, *empty):  # It may point to an empty checkpoint.
                path.unlink(missing_ok=True)
            self.on_recovery(
                f"{self.place}: removed {empty[0].name}, which was empty, as after a power cut"
            )

    def _incomplete_files(self) -> IncompleteFiles | None:
        incomplete = self._incomplete_paths(self._table)
        if not incomplete:
            return None
        return IncompleteFiles(sorted(incomplete), self._way_back_before(incomplete))

    def _incomplete_paths(self, table: Any) -> set[Path]:
        if self._directory is None:
            return set()
        sizes = {
            self._directory / path: size_bytes
            for path, size_bytes in _file_sizes(table).items()
            if ":/" not in path  # Other programs may add files elsewhere, by their URLs.
        }
        return {path for path, size_bytes in sizes.items() if is_incomplete(path, size_bytes)}

    def _way_back_before(self, incomplete: set[Path]) -> str | None:
        """Return how to restore the version before these files, if that would work."""
        assert self._directory is not None
        commits = sorted((self._directory / LOG_DIRECTORY).glob(f"{VERSION_PATTERN}.json"))
        first = next((each for each in commits if incomplete & set(_files_added_by(each))), None)
        version = -1 if first is None else int(first.stem) - 1
        # Version 0 has no rows, so a new table is as good. The command can't take an awkward path.
        if version < 1 or self._address["storage_options"] is not None:
            return None
        try:
            earlier = DeltaTable(**self._address, version=version)
        except DeltaError:  # That part of the log has expired.
            return None
        if earlier.protocol() != self._table.protocol() or self._incomplete_paths(earlier):
            return None
        command = shell_command(sys.executable, "-c", RESTORE, self.place, version)
        return f"restore the table to version {version}:{to_paste(command)}"

    def _remove_files(self, paths: Sequence[Path]) -> None:
        for path in filter(Path.exists, paths):  # The library removes only what is missing.
            path.rename(path.with_name(f"_incomplete-{path.name}"))
        self._table.repair(commit_properties=CommitProperties(max_commit_retries=0))

    def check_writable(self) -> None:
        assert self.state is not None
        has_upserts = self.state.layout.changes is not None
        with self._errors():
            if has_upserts:
                self._check_for_upserts()
            protocol = self._table.protocol()
            is_usual = protocol.min_writer_version <= USUAL_WRITER_VERSION
            if is_usual or (protocol, has_upserts) == self._writable:
                return
            self._check_writer_features()
            if has_upserts:
                self._dataset()
            self._writable = protocol, has_upserts

    def _check_writer_features(self) -> None:
        version = self._table.protocol().min_writer_version
        if version > WRITER_VERSION_MAX:
            raise self._unsupported(f"the sink can't write version {version} of Delta's protocol")
        # The library checks the table's features first. It then refuses to write in this mode.
        try:
            write_deltalake(self._table, self._schema().empty_table(), mode="error")
        except CommitFailedError as error:
            raise self._unsupported(f"the sink can't write this table: {error}") from None
        except DeltaError:
            pass

    def _check_for_upserts(self) -> None:
        """Refuse a table whose files only the library can write."""
        metadata = self._table.metadata()
        if self._maps_columns or metadata.partition_columns:
            raise self._unsupported(
                "--upsert can't change a table with column mapping or partitions"
            )
        # The library checks only the files that it writes itself.
        for key in metadata.configuration:
            if key.startswith(CONSTRAINT_PREFIX):
                name = key.removeprefix(CONSTRAINT_PREFIX)
                error = ClientError(
                    f"{self.place}: --upsert can't check the table's constraints, "
                    f"such as {name}; drop them"
                )
                raise explained(error, Cause.TABLE_CHANGED, constraint=name)

    def _dataset(self) -> Any:
        """Return the files that an upsert reads. With deletion vectors, rows would come back."""
        try:
            return self._table.to_pyarrow_dataset()
        except DeltaProtocolError:
            # The library's own advice is for the authors of programs.
            features = set(self._table.protocol().reader_features or ()) - SUPPORTED_READER_FEATURES
            names = " and ".join(sorted(features))
            raise self._unsupported(f"--upsert can't read a table with {names}") from None

    @property
    def can_be_set_aside(self) -> bool:
        return self._directory is not None

    def _set_aside(self, suffix: str) -> str | None:
        if self._directory is None:
            raise ValueError(
                "a table in a bucket can't be renamed; give `delta` another place in the job's "
                "file, and run `raftlog jobs reload`"
            )
        if not self._directory.exists():
            return None
        self._check_directory(self._directory, LOG_DIRECTORY)
        return self._rename_directory(self._directory, suffix)

    def _layout(self, text: str) -> Layout:
        """Return the newest layout, from the table's property (`text`) or a column's metadata.

        The property is out of date if the sink crashed between the two commits of a rewrite.
        """
        layouts = [Layout.parse(text)]
        for field in self._table.schema().fields:
            if LAYOUT_PROPERTY in field.metadata:
                marked = field.metadata[LAYOUT_PROPERTY]
                layouts.append(Layout.parse(marked.removeprefix(LAYOUT_MARK)))
        return max(layouts, key=lambda layout: layout.rewrite_count)

    def _number(self, table: Any, name: str) -> int:
        number: int | None = table.transaction_version(f"{APPLICATION}:{name}")
        if number is None:
            raise self._foreign()
        return number

    def _before_restore(self, table: Any) -> Any:
        """Return the version of the table whose offsets match the rows of this version.

        RESTORE rolls back the rows, but not the `txn` actions.
        """
        later = range(self._number(table, "version") + 1, table.version() + 1)
        if not later:
            return table
        # The library numbers the history correctly only for the newest version. A commit through an
        # older one fails anyway.
        for commit in self._table.history(self._table.version() - later.start + 1):
            if commit["version"] in later and commit.get("operation") == "RESTORE":
                version = str(commit.get("operationParameters", {}).get("version"))
                with suppress(DeltaError):
                    if version.isdigit():
                        return self._before_restore(
                            DeltaTable(**self._address, version=int(version))
                        )
                raise ValueError(
                    "the table was restored to a time, or to a version that has expired; "
                    "restore it by the number of a version"
                )
        return table

    def _schema(self) -> pa.Schema:
        return pa.schema(self._table.schema().to_arrow())

    def _create(self, state: State, schema: pa.Schema) -> None:
        assert state.topic_id is not None
        properties = PROPERTIES | self._first_properties(state)
        if state.layout.changes:
            properties |= UPSERT_PROPERTIES
        offsets = self._with_offsets(state, 0)
        schema = self._with_days(schema.empty_table()).schema
        columns = [
            field.day_name if field.is_by_day else self.column_name(field.column)
            for field in self._partition_by
        ]
        if self._directory is not None:
            make_directory(self._directory)
        try:
            self._table = DeltaTable.create(
                **self._address,
                schema=schema,
                partition_by=columns or None,
                configuration=properties,
                commit_properties=offsets,
                raise_if_key_not_exists=False,
            )
        except DeltaError:
            # If the table exists, another program has just created it. That is a conflict.
            if self._load(state.topic_id) is None:
                raise
            raise CommitFailedError from None

    def _commit(self, state: State, rows: pa.Table) -> None:
        """Commit through the loaded table. A commit by path would not be checked for conflicts."""
        assert self.state is not None
        version = self._table.version() + 1
        rows = self._with_days(rows)
        properties = self._with_offsets(state, version)
        missing = self._missing(rows.schema)
        if missing and self._maps_columns:
            columns = ", ".join(f"{'.'.join(path)} ({kind})" for path, kind in missing.items())
            error = ClientError(
                f"{self.place}: the sink can't add columns to a table with column mapping; "
                f"add these with another engine: {columns}"
            )
            raise explained(error, Cause.TABLE_CHANGED)
        if state.layout != self.state.layout:  # The next rows add the columns.
            self._set_layout(state)
        else:
            if not missing:
                # The library requires every column unless it merges schemas.
                rows = padded(rows, self._schema())
            write_deltalake(
                self._table,
                rows,
                mode="append",
                schema_mode="merge" if missing else None,
                writer_properties=WRITER,
                commit_properties=properties,
            )
        self._known = self._table.metadata().id, version, state.topic_id

    def _flush(self) -> None:
        """Flush the new data files, and only then the commits that name them."""
        if self._directory is None:
            return
        table_id, newest = self._table.metadata().id, self._table.version()
        first = newest
        if self._flushed is not None and self._flushed[0] == table_id:
            first = self._flushed[1] + 1
        log = self._directory / LOG_DIRECTORY
        for version in range(first, newest + 1):
            commit = log / commit_name(version)
            flush_files(_files_added_by(commit), top=self._directory)
            checkpoint = commit.with_suffix(".checkpoint.parquet")
            pointer = [log / LAST_CHECKPOINT] if checkpoint.exists() else []
            flush_files([commit, checkpoint, *pointer], top=self._directory)
        self._flushed = table_id, newest

    def _with_days(self, rows: pa.Table) -> pa.Table:
        """Add a column for each partitioning by day, because Delta partitions only by columns."""
        for field in self._partition_by:
            if field.is_by_day:
                rows = rows.append_column(
                    field.day_name, days_of(rows[self.column_name(field.column)])
                )
        return rows

    def _overwrite(self, state: State, schema: pa.Schema, parts: Iterator[pa.Table]) -> None:
        """Replace the rows and the layout in one commit.

        If the layout is new, a second commit copies it to the table's property.
        """
        assert self.state is not None
        if self._maps_columns:
            raise self._unsupported("the sink can't rewrite a table with column mapping")
        has_new_layout = state.layout != self.state.layout
        if has_new_layout:
            marked = schema.field(OFFSET).with_metadata(
                {LAYOUT_PROPERTY: LAYOUT_MARK + state.layout.text()}
            )
            schema = schema.set(schema.get_field_index(OFFSET), marked)
        parts = (rows.cast(schema) for rows in parts)
        if state.layout.changes:
            self._files()  # It refuses a table whose files only the library can write.
            added = self._write_files(joined(parts, UPSERT_ROWS_BYTES))
            self._allow_types(schema)
            self._commit_actions(
                state, added, "overwrite", schema if has_new_layout else self._schema()
            )
        else:
            batches = (batch for rows in parts for batch in rows.to_batches())
            write_deltalake(
                self._table,
                pa.RecordBatchReader.from_batches(schema, batches),
                mode="overwrite",
                schema_mode="overwrite" if has_new_layout else None,
                writer_properties=WRITER,
                commit_properties=self._with_offsets(state, self._table.version() + 1),
            )
        self._known = None
        # Earlier releases read only the property, and must refuse the table.
        if has_new_layout:
            self._flush()  # The next commit must not survive a power cut without this one.
            with suppress(CommitFailedError):
                self._set_layout(state)

    def _allow_types(self, schema: pa.Schema) -> None:
        """Give the table the feature that these columns need, in a commit that changes no row.

        The library would commit the columns without it, and could then no longer read the table.
        """
        has_feature = LOCAL_TIME_FEATURE in (self._table.protocol().reader_features or ())
        if not has_feature and str(pa.timestamp("us")) in leaves_of(pa.struct(schema)).values():
            self._table.alter.add_feature(
                TableFeatures.TimestampWithoutTimezone,
                allow_protocol_versions_increase=True,
                commit_properties=CommitProperties(max_commit_retries=0),
            )
            self._flush()  # The next commit must not survive a power cut without this one.

    def _files(self) -> list[DataFile]:
        self._check_for_upserts()
        schema = self._schema()

        def read(fragment: Any, names: Sequence[str] | None) -> pa.Table:
            return fragment.to_table(schema=schema, columns=names)

        dataset = self._dataset()
        self._file_system = dataset.filesystem
        return [DataFile(each.path, partial(read, each)) for each in dataset.get_fragments()]

    def _replace(
        self, state: State, replacement: Replacement, *, changes_rows: bool = True
    ) -> None:
        """Without `changes_rows`, streaming readers skip the commit."""
        sizes = _file_sizes(self._table)  # The change feed needs them to read the removed files.
        removed = [
            RemoveAction(quote(file.path, safe="/="), changes_rows, wall_ms(), sizes[file.path], {})
            for file in replacement.removed
        ]
        added = self._write_files(replacement.added, changes_rows=changes_rows)
        self._commit_actions(state, removed + added, "append", self._table.schema())

    def _write_files(self, parts: Iterable[pa.Table], *, changes_rows: bool = True) -> list[Any]:
        """Write each part into a new file. Return the actions that add them to the table."""
        actions = []
        for rows in parts:
            path = f"part-00000-{uuid.uuid4()}-c000.zstd.parquet"
            with self._file_system.open_output_stream(path) as file:
                pq.write_table(rows, file, compression="zstd", store_schema=False)
                size_bytes = file.tell()
            statistics = json.dumps({"numRecords": len(rows)})
            actions.append(AddAction(path, size_bytes, {}, wall_ms(), changes_rows, statistics))
        return actions

    def _commit_actions(self, state: State, actions: list[Any], mode: str, schema: Any) -> None:
        version = self._table.version() + 1
        self._table.create_write_transaction(
            actions, mode, schema, commit_properties=self._with_offsets(state, version)
        )
        # Load no later version. A second commit of this state must conflict with another sink's.
        self._table.load_as_version(version)
        self._known = self._table.metadata().id, version, state.topic_id

    def _set_layout(self, state: State) -> None:
        properties = self._with_offsets(state, self._table.version() + 1)
        self._table.alter.set_table_properties(
            {LAYOUT_PROPERTY: state.layout.text()},
            raise_if_not_exists=False,
            commit_properties=properties,
        )

    def _tables(self, schema: pa.Schema) -> Iterator[pa.Table]:
        batches = pa.RecordBatchReader.from_stream(self._table.scan(schema.names))
        return (pa.table(batch).select(schema.names).cast(schema) for batch in batches)

    def _row_count(self) -> int:
        return int(self._table.count())

    @property
    def _maps_columns(self) -> bool:
        """True if the table has column mapping.

        The library can then neither add columns nor merge files.
        """
        return bool(
            self._table.metadata().configuration.get("delta.columnMapping.mode", "none") != "none"
        )

    def _with_offsets(self, state: State, version: int) -> CommitProperties:
        """Return the `txn` actions that store a state in the commit with this version."""
        assert state.topic_id is not None
        topics = {_hash_of(state.topic_id): state.offsets} | self._other_topics
        numbers = {
            "version": version,
            "bad": state.bad_count,
            "repaired": state.repaired_count,
            "topics": len(topics),
        }
        if state.layout.changes:
            numbers["complete"] = state.complete_ms
        if state.layout != Layout():
            for partition, offset in state.offsets.items():
                last = state.last_records.get(partition, LastRecord(0, -1))
                numbers[f"last:{partition}"] = last.offset
                numbers[f"sum:{partition}"] = _packed(last.checksum, offset)
        else:
            starts = state.open_from or {}
            numbers["open"] = int(state.open_from is not None)
            numbers |= {f"open:{number}": starts.get(number, 0) for number in state.offsets}
        for n, (topic_hash, offsets) in enumerate(topics.items()):
            numbers |= {f"{n}:id": topic_hash, f"{n}:partitions": len(offsets)}
            numbers |= {f"{n}:{partition}": offset for partition, offset in offsets.items()}
        for partition, offset in state.offsets.items():
            numbers[f"epoch:{partition}"] = _packed(
                state.epochs.get(partition, NO_LEADER_EPOCH), offset
            )
        actions = [Transaction(f"{APPLICATION}:{name}", number) for name, number in numbers.items()]
        # A retry by the library could add rows that another sink has just committed.
        return CommitProperties(
            max_commit_retries=0,
            app_transactions=actions,
            custom_metadata={TXN_COUNT: str(len(actions))},
        )

    def _tidy(self) -> None:
        assert self.state is not None
        file_bytes = UPSERT_FILE_BYTES if self.state.layout.changes else FILE_BYTES
        small = {
            path
            for path, size in _file_sizes(self._table).items()
            if size < SMALL_FILE_SHARE * file_bytes
        }
        if len(small) >= SMALL_FILES_MIN and not self._maps_columns:
            if self.state.layout.changes:
                self._merge(self.state, [file for file in self._files() if file.path in small])
            else:
                self._table.optimize.compact(
                    target_size=file_bytes, max_concurrent_tasks=1, writer_properties=WRITER
                )
        self._flush()  # The merged files must be on disk before the replaced ones are deleted.
        # A full vacuum would also delete files that never were part of the table.
        self._table.vacuum(dry_run=False)
        self._delete_forgotten_files()

    def _merge(self, state: State, files: Sequence[DataFile]) -> None:
        """Merge those files of a table with upserts that are small in memory, too."""
        self._rows_bytes = {
            file.path: self._rows_bytes.get(file.path) or file.read(None).nbytes for file in files
        }
        small_bytes = SMALL_FILE_SHARE * UPSERT_ROWS_BYTES
        small = [file for file in files if self._rows_bytes[file.path] < small_bytes]
        if len(small) >= SMALL_FILES_MIN:
            merged = joined((file.read(None) for file in small), UPSERT_ROWS_BYTES)
            self._replace(state, Replacement(small, merged), changes_rows=False)

    def _delete_forgotten_files(self) -> None:
        """Delete the replaced files that have expired between a vacuum and the last checkpoint.

        A checkpoint leaves them out, so no later vacuum knows them. The log before it does.
        """
        metadata, version = self._table.metadata(), self._table.version()
        interval = int(metadata.configuration.get(CHECKPOINT_PROPERTY, CHECKPOINT_VERSIONS))
        checkpoint = version - (version + 1) % interval
        if checkpoint < 1 or self._swept == (metadata.id, checkpoint):
            return
        self._swept = metadata.id, checkpoint
        try:
            before = DeltaTable(**self._address, version=checkpoint - 1)
        except DeltaError:  # That part of the log has expired.
            return
        retention = metadata.configuration.get(RETENTION_PROPERTY)
        if before.metadata().configuration.get(RETENTION_PROPERTY) != retention:
            return  # The owner may want to keep them longer now.
        storage = DeltaStorageHandler(self._table.table_uri, self._address["storage_options"])
        expired = forgotten_files(
            storage, previous=checkpoint - interval, checkpoint=checkpoint, latest=version
        )
        if expired:
            # A RESTORE may have brought some of them back.
            for path in expired.intersection(self._table.vacuum(dry_run=True, full=True)):
                with suppress(FileNotFoundError):
                    storage.delete_file(path)

    def _offsets_from(self, topic_id: str, partition: int, start: int) -> pa.ChunkedArray:
        filters = [(TOPIC_ID, "=", topic_id), (PARTITION, "=", partition), (OFFSET, ">=", start)]
        rows = self._table.to_pyarrow_table(columns=[OFFSET], filters=filters, engine="datafusion")
        return rows[OFFSET]


def _file_sizes(table: Any) -> dict[str, int]:
    actions = pa.table(table.get_add_actions()).select(["path", "size_bytes"])
    return {unquote(each["path"]): each["size_bytes"] for each in actions.to_pylist()}


def _files_added_by(commit: Path) -> Iterator[Path]:
    """Yield the data files of a local commit."""
    for action in actions_of(commit) or ():  # It may have expired.
        added = action.get("add") or action.get("cdc")
        if added is not None:
            yield commit.parent.parent / unquote(added["path"])


def _packed(value: int, offset: int) -> int:
    """Pack an epoch or a checksum, or -1 for none, and the low bits of its offset into one number.

    An earlier release of raftlog advances the offset without updating this number. The low bits
    then show that the value is stale.
    """
    return (value + 1) * EPOCH_FACTOR + offset % EPOCH_FACTOR


def _unpacked(table: Any, name: str, offsets: Mapping[int, int]) -> dict[int, int]:
    """Return the values that were packed with these offsets, by partition."""
    values = {}
    for partition, offset in offsets.items():
        number = table.transaction_version(f"{APPLICATION}:{name}:{partition}") or 0
        value = number // EPOCH_FACTOR - 1
        if value >= 0 and number == _packed(value, offset):
            values[partition] = value
    return values


def _hash_of(topic_id: str) -> int:
    return int.from_bytes(hashlib.sha256(topic_id.encode()).digest()[:7])
