"""A table of Delta Lake.

The offsets are `txn` actions, which outlive compaction, checkpoints and the removal of old log
files.

An action can't be removed or listed, and RESTORE does not set it back. So each commit writes all
that are ever read:

raftlog:version         the version of the table after this commit
raftlog:bad             the number of bad records
raftlog:repaired        the number of those that were repaired; tables of version 1 lack it
raftlog:topics          the number of topic ids that the table has rows of; this commit is for the
                        first, whose N is 0
raftlog:N:id            a hash of a topic's id
raftlog:N:partitions    the number of its partitions
raftlog:N:PARTITION     the next offset
raftlog:epoch:PARTITION the leader epoch before that offset of the first topic, see `_epoch_number`

A commit that replaces the rows can't set properties. It has its layout in the metadata of the
column `_offset`.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
from deltalake import CommitProperties, DeltaTable, Transaction, WriterProperties, write_deltalake
from deltalake.exceptions import CommitFailedError, DeltaError, TableNotFoundError

from raftlog.ids import NO_LEADER_EPOCH

from ..columns import OFFSET, PARTITION, TIMESTAMP
from .layout import Layout
from .partitions import days_of
from .store import (
    ERRORS_SUFFIX,
    LAYOUT_PROPERTY,
    SMALL_FILES_MIN,
    TOPIC_ID,
    TOPIC_PROPERTY,
    State,
    Store,
)

APPLICATION: Final = "raftlog"
EPOCH_FACTOR: Final = 2**31
# Engines may parse metadata that is JSON, and store it in another form.
LAYOUT_MARK: Final = "layout "
FILE_BYTES: Final = 16 * 2**20  # Small files are merged up to this size.
SMALL_FILE_BYTES: Final = FILE_BYTES // 4
WRITER: Final = WriterProperties(compression="ZSTD", compression_level=1, max_row_group_size=2**17)
# The library rounds the limits of decimals in its statistics, so that readers would skip files that
# they need.
PROPERTIES: Final = {"delta.dataSkippingStatsColumns": f"{PARTITION},{OFFSET},{TIMESTAMP}"}


class DeltaStore(Store):
    FORMAT = "delta"
    CONFLICTS = (CommitFailedError,)
    FIRST_FILES = "_delta_log/*"
    NULL_PARTITIONS = ("", "__HIVE_DEFAULT_PARTITION__")

    def __init__(self, place: str) -> None:
        """`place` is a directory, or the URL of one in a cloud."""
        place = place.rstrip("/") if "://" in place else os.path.abspath(place)
        super().__init__(place, os.path.basename(place), None if "://" in place else Path(place))
        self._table: Any = None
        # The table's id, its version and the topic's id that `state` is for.
        self._known: tuple[str, int, str | None] | None = None
        # The offsets of the other topics that the table has, by the hashes of their ids.
        self._other_topics: dict[int, Mapping[int, int]] = {}

    def for_errors(self) -> Store:
        return DeltaStore(self.place + ERRORS_SUFFIX)

    def _load(self, topic_id: str) -> State | None:
        if "://" not in self.place and not os.path.exists(self.place):
            return None
        try:
            self._table = table = DeltaTable(self.place)
        except TableNotFoundError:
            return None
        if self.state is not None and self._known == (
            table.metadata().id,
            table.version(),
            topic_id,
        ):
            return self.state  # Each offset costs one pass over the log.
        table, properties = self._before_restore(table), table.metadata().configuration
        self.needs_commit = table is not self._table
        if LAYOUT_PROPERTY not in properties:
            raise self._foreign()
        topics: dict[int, Mapping[int, int]] = {}
        for n in range(self._number(table, "topics")):
            partitions = range(self._number(table, f"{n}:partitions"))
            topics[self._number(table, f"{n}:id")] = {
                partition: self._number(table, f"{n}:{partition}") for partition in partitions
            }
        last_id = topic_id if next(iter(topics)) == _hash_of(topic_id) else None
        offsets, layout = (
            topics.pop(_hash_of(topic_id), {}),
            self._layout(properties[LAYOUT_PROPERTY]),
        )
        repaired_count = table.transaction_version(f"{APPLICATION}:repaired") or 0
        epochs = {} if last_id is None else _epochs_of(table, offsets)
        state = State(
            last_id,
            offsets,
            layout,
            properties.get(TOPIC_PROPERTY),
            self._number(table, "bad"),
            repaired_count,
            epochs,
        )
        self._other_topics, self._known = (
            topics,
            (self._table.metadata().id, self._table.version(), topic_id),
        )
        return state

    def _layout(self, text: str) -> Layout:
        """Return the layout of the property, unless a crash has left it behind that of the last
        rewrite.
        """
        marked = [
            field for field in self._table.schema().fields if LAYOUT_PROPERTY in field.metadata
        ]
        layouts = [
            Layout.parse(text),
            *(
                Layout.parse(field.metadata[LAYOUT_PROPERTY].removeprefix(LAYOUT_MARK))
                for field in marked
            ),
        ]
        return max(layouts, key=lambda layout: layout.rewrite_count)

    def _number(self, table: Any, name: str) -> int:
        number: int | None = table.transaction_version(f"{APPLICATION}:{name}")
        if number is None:
            raise self._foreign()
        return number

    def _before_restore(self, table: Any) -> Any:
        """Return the version of the table whose offsets match the rows of this one.

        RESTORE sets the rows back, but not the `txn` actions.
        """
        later = range(self._number(table, "version") + 1, table.version() + 1)
        # The library numbers the history correctly only for the newest version. A commit through an
        # older one fails anyway.
        for commit in self._table.history(self._table.version() - later.start + 1) if later else ():
            if commit["version"] in later and commit.get("operation") == "RESTORE":
                version = str(commit.get("operationParameters", {}).get("version"))
                with suppress(DeltaError):
                    if version.isdigit():
                        return self._before_restore(DeltaTable(self.place, version=int(version)))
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
        offsets = self._with_offsets(state, 0)
        schema = self._with_days(schema.empty_table()).schema
        columns = [
            field.day_name if field.is_by_day else self.column_name(field.column)
            for field in self._partition_by
        ]
        try:
            self._table = DeltaTable.create(
                self.place,
                schema,
                partition_by=columns or None,
                configuration=properties,
                commit_properties=offsets,
                raise_if_key_not_exists=False,
            )
        except DeltaError:
            if self._load(state.topic_id) is None:
                raise
            raise CommitFailedError from None

    def _commit(self, state: State, rows: pa.Table) -> None:
        """Only a commit through the loaded table is checked for conflicts, and not one by its path."""
        assert self.state is not None
        version = self._table.version() + 1
        rows = self._with_days(rows)
        properties = self._with_offsets(state, version)
        missing = self._missing(rows.schema)
        if missing and self._maps_columns:
            columns = ", ".join(f"{'.'.join(path)} ({kind})" for path, kind in missing.items())
            raise ValueError(
                "the sink can't add columns to a table with column mapping; "
                f"add these with another engine: {columns}"
            )
        if state.layout != self.state.layout:  # The next rows add the columns.
            self._set_layout(state)
        else:
            rows, mode = (rows, "merge") if missing else (_padded(rows, self._schema()), None)
            write_deltalake(
                self._table,
                rows,
                mode="append",
                schema_mode=mode,
                writer_properties=WRITER,
                commit_properties=properties,
            )
        self._known = self._table.metadata().id, version, state.topic_id

    def _with_days(self, rows: pa.Table) -> pa.Table:
        """Delta partitions only by columns, so the days are one."""
        for field in self._partition_by:
            if field.is_by_day:
                rows = rows.append_column(
                    field.day_name, days_of(rows[self.column_name(field.column)])
                )
        return rows

    def _rewrite(self, state: State, convert: Callable[[pa.Table], pa.Table]) -> None:
        """The first commit has the rows and the layout.

        A second copies the layout to its property.
        """
        assert self.state is not None
        if self._maps_columns:
            raise ValueError("the sink can't rewrite a table with column mapping")
        schema = convert(self._schema().empty_table()).schema
        has_new_layout = state.layout != self.state.layout
        if has_new_layout:
            marked = schema.field(OFFSET).with_metadata(
                {LAYOUT_PROPERTY: LAYOUT_MARK + state.layout.text()}
            )
            schema = schema.set(schema.get_field_index(OFFSET), marked)
        parts = self._tables(self._schema())
        batches = (batch for rows in parts for batch in convert(rows).cast(schema).to_batches())
        write_deltalake(
            self._table,
            pa.RecordBatchReader.from_batches(schema, batches),
            mode="overwrite",
            schema_mode="overwrite" if has_new_layout else None,
            writer_properties=WRITER,
            commit_properties=self._with_offsets(state, self._table.version() + 1),
        )
        self._known = None
        if has_new_layout:  # Earlier releases read only the property, and must refuse the table.
            with suppress(CommitFailedError):
                self._set_layout(state)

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
        assert state.topic_id is not None
        topics = {_hash_of(state.topic_id): state.offsets} | self._other_topics
        numbers = {
            "version": version,
            "bad": state.bad_count,
            "repaired": state.repaired_count,
            "topics": len(topics),
        }
        for n, (topic_hash, offsets) in enumerate(topics.items()):
            numbers |= {f"{n}:id": topic_hash, f"{n}:partitions": len(offsets)}
            numbers |= {f"{n}:{partition}": offset for partition, offset in offsets.items()}
        for partition, offset in state.offsets.items():
            numbers[f"epoch:{partition}"] = _epoch_number(
                state.epochs.get(partition, NO_LEADER_EPOCH), offset
            )
        actions = [Transaction(f"{APPLICATION}:{name}", number) for name, number in numbers.items()]
        return CommitProperties(max_commit_retries=0, app_transactions=actions)

    def _tidy(self) -> None:
        sizes = pa.table(self._table.get_add_actions())["size_bytes"].to_numpy()
        if (sizes < SMALL_FILE_BYTES).sum() >= SMALL_FILES_MIN and not self._maps_columns:
            self._table.optimize.compact(
                target_size=FILE_BYTES, max_concurrent_tasks=1, writer_properties=WRITER
            )
        # A full vacuum would also delete files that never were part of the table.
        self._table.vacuum(dry_run=False)

    def _offsets_from(self, topic_id: str, partition: int, start: int) -> pa.ChunkedArray:
        filters = [(TOPIC_ID, "=", topic_id), (PARTITION, "=", partition), (OFFSET, ">=", start)]
        return self._table.to_pyarrow_table(columns=[OFFSET], filters=filters, engine="datafusion")[
            OFFSET
        ]


def _epoch_number(epoch: int, offset: int) -> int:
    """Pack a leader epoch and the low bits of its offset into one number.

    An earlier release moves the offset, but leaves this number. The bits show that it is stale.
    """
    return (epoch + 1) * EPOCH_FACTOR + offset % EPOCH_FACTOR


def _epochs_of(table: Any, offsets: Mapping[int, int]) -> dict[int, int]:
    epochs = {}
    for partition, offset in offsets.items():
        number = table.transaction_version(f"{APPLICATION}:epoch:{partition}") or 0
        epoch = number // EPOCH_FACTOR - 1
        if epoch != NO_LEADER_EPOCH and number == _epoch_number(epoch, offset):
            epochs[partition] = epoch
    return epochs


def _hash_of(topic_id: str) -> int:
    return int.from_bytes(hashlib.sha256(topic_id.encode()).digest()[:7])


def _padded(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return the rows with nulls for the fields that other programs have added.

    Without merging, the library needs all of them.
    """
    names = set(rows.schema.names)
    return pa.table(
        {
            field.name: rows[field.name].cast(field.type)
            if field.name in names
            else pa.nulls(len(rows), field.type)
            for field in schema
        }
    )
