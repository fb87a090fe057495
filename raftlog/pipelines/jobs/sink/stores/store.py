"""A table that commits rows together with the offsets that they come from.

Invariant: a commit succeeds only if the table still has the state that this sink last saw. Each
attempt takes these steps:
1. Load the table again, and raise Overtaken if its state has changed.
2. Write the rows and the new state in one commit of the table's format.
3. If that commit conflicts with another one, begin again at step 1.

A commit to a local table is on disk when it returns.

The subclasses for Delta, Iceberg and PostgreSQL implement the abstract methods.
"""

from __future__ import annotations

import json
import math
import os
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple, Protocol

import msgspec
import numpy as np
import pyarrow as pa

from raftlog.base.system.files import sync_directory
from raftlog.base.text.passwords import without_passwords
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.problems import UNSUPPORTED_TABLE, Cause, Problem
from raftlog.pipelines.jobs.runtime.failures import explained
from raftlog.pipelines.jobs.runtime.work import PossibleLoss
from raftlog.pipelines.tables.changes.change import Refusal
from raftlog.pipelines.tables.columns import OFFSET, PARTITION, TIMESTAMP
from raftlog.pipelines.tables.lake_partitions import PartitionField
from raftlog.pipelines.tables.last_records import LastRecord as LastRecord

from .layout import Layout, Place, leaves_of

LAYOUT_PROPERTY: Final = "raftlog.columns"
TOPIC_PROPERTY: Final = "raftlog.topic"
FILES_PAUSE_FACTOR: Final = 100  # Checking the files takes at most 1% of the time.
ERRORS_SUFFIX: Final = "_errors"
OTHER_ERRORS_SUFFIX: Final = "_errors_"  # If a source table or a main table has the usual name.
TOPIC_ID: Final = "_topic_id"  # The table of bad records has this column.
# These columns identify a record. The timestamp distinguishes records of a deleted topic that had
# the same name.
IDENTITY: Final = (PARTITION, OFFSET, TIMESTAMP)
# The sink commits when its buffered rows reach this size.
BUFFER_BYTES: Final = 64 * 2**20
# The maximum number of attempts for one commit while other programs change the table.
ATTEMPTS_MAX: Final = 10
_COLOURS: Final = re.compile(r"\x1b\[[\d;]*m")  # Delta's errors have such codes for terminals.
# Small files are merged after the first commit of a process, and then once in this many commits.
TIDY_COMMITS: Final = 20
SMALL_FILES_MIN: Final = 10  # Fewer small files are not worth merging.
# New tables keep replaced files for this long, for running queries. With upserts, each commit may
# replace all files.
HISTORY_S: Final = 3600


def wall_ms() -> int:
    return int(time.time() * 1000)


class State(NamedTuple):
    """What a commit stores in addition to its rows.

    The table has all records before `offsets`. The partitions in `offsets` are numbered without
    gaps.

    `topic_id` is None if the last commit was for another topic. `offsets` is then empty, unless an
    earlier commit was for this topic.
    """

    topic_id: str | None
    offsets: Mapping[int, int]
    layout: Layout
    topic_name: str | None = None  # It never changes. A table of bad records has none.
    bad_count: int = 0  # The number of bad records ever added, of all topics. Both tables keep it.
    repaired_count: int = 0  # The number of those that were moved to the main table.
    # The leader epoch of the record before each offset, if it is known. See source/cursor.py.
    epochs: Mapping[int, int] = {}
    complete_ms: int = 0  # Only a table with upserts has it. See source/cursor.py.
    last_records: Mapping[int, LastRecord] = {}  # A table of bad records has none.
    # The last record whose row was written ahead of each offset. See postgres/conflicts.py.
    records_ahead: Mapping[int, LastRecord] = {}
    # Only a table of bad records has it. Releases up to 0.5.0 have added the records before these
    # offsets, none of which is 0. It is None if they have added all.
    open_from: Mapping[int, int] | None = None


class Moved(NamedTuple):
    """An earlier id of the topic, and the offsets up to which both have the same records."""

    topic_id: str
    ends: Mapping[int, int]


class Overtaken(Exception):
    """Another sink has committed to the table, or the table was rolled back.

    The buffered records may not be the ones that the table needs next, so the sink must load it
    again.
    """


class RowsRefused(Overtaken):
    """The table has refused some rows, and has committed nothing.

    The sink must read the records again, and treat the refused ones as bad records.
    """

    def __init__(self, reasons: Mapping[tuple[int, int], Refusal]) -> None:
        self.reasons = reasons  # By partition and offset.


class DataFile(NamedTuple):
    """A file of a table. `read` returns the columns with these names in the table, or else all."""

    path: str
    read: Callable[[Sequence[str] | None], pa.Table]
    handle: Any = None  # What the library needs to remove the file.


class Replacement(NamedTuple):
    """The files to remove, and the rows of each file to add."""

    removed: Sequence[DataFile]
    added: Iterator[pa.Table]


class IncompleteFiles(NamedTuple):
    """The files that are missing, or shorter than their table says."""

    paths: Sequence[Path]
    fix: str | None  # How to return to the newest version without incomplete files, if one exists.
    have_only_rows: bool = True  # If so, the table is readable again once it no longer names them.


class OnLoss(Protocol):
    def __call__(self, problem: str, repair: str | None = None) -> None:
        """Return if the loss is accepted. `repair` says how to avoid it. Raises ClientError."""


class Store(ABC):
    """One table. Its public methods raise ClientError."""

    FILES_INTERVAL_S: ClassVar[float] = math.inf  # Between two checks of the data files.
    FORMAT: ClassVar[str]
    # These errors mean that the table was changed after it was loaded.
    CONFLICTS: ClassVar[tuple[type[Exception], ...]]
    # A pattern for the files that a sink writes before the table exists.
    FIRST_FILES: ClassVar[str]
    # True if the format can't tell a field `a.b` from the field `b` within `a`.
    JOINS_NAMES: ClassVar[bool] = False
    # The format reads these values of a partition column as null.
    NULL_PARTITIONS: ClassVar[tuple[str, ...]] = ()

    def __init__(self, place: str, name: str, directory: Path | None) -> None:
        self.place = place
        self._urls = [place]  # Errors must not show their passwords.
        self.name = name
        self._local = directory
        self.state: State | None = None  # It is None if the table does not exist.
        # Called if rows before the offsets may be missing. It may raise ClientError.
        self.on_loss: OnLoss | None = None
        # Called after `load` has repaired what a power cut left. Without it, nothing is repaired.
        self.on_recovery: Callable[[str], None] | None = None
        # Returns the topics that the topic continues, newest first. It may raise ClientError.
        self.find_moves: Callable[[], Mapping[str, Mapping[int, int]]] = dict
        # The start of a sentence that advises to copy the topic into a new table.
        self.way_to_new_table = "Choose a new table"
        self.moved: Moved | None = None  # Set if the last commit was for one of them.
        # True if the state was found in the table's history, which expires.
        self.needs_commit = False
        self.erasure_period_ms: int | None = None  # See upserts/erasure.py.
        self.problem: Problem | None = None  # What is wrong although the commits succeed.
        self._files_due_s = 0.0
        self._commits = 0
        self._other_topics: dict[Any, Any] = {}  # The offsets of the earlier topics of its name.
        self._partition_by: tuple[PartitionField, ...] = ()

    @property
    def public_place(self) -> str:
        """The place without a password, and valid in any directory."""
        return (
            os.path.abspath(self._local)
            if self._local
            else without_passwords(self.place, self.place)
        )

    def problems(self) -> list[str]:
        """Return why this user can't write or create the table, as far as that is known."""
        if self._local is None:
            return []
        places = (self._local, *self._local.parents)
        may_write = os.access(next(filter(os.path.exists, places), self._local), os.W_OK)
        return [] if may_write else [f"{self.place}: permission denied"]

    def gap(self) -> Problem | None:
        """Return the gap of rows that somebody else has deleted, if the format can notice that."""
        return None

    def transaction(self) -> AbstractContextManager[None]:
        """Commit to this table and to that of its bad records atomically, if the format can."""
        return nullcontext()

    def close(self) -> None:  # noqa: B027 - only PostgreSQL has a connection
        """Close the connection to the table."""

    def load(self, topic_id: str) -> None:
        """Read the newest state.

        Later commits succeed only if no other sink has committed since.
        """
        with self._errors():
            if self._local is not None and self._local.is_file():
                raise ValueError("this is a file, and a table is a directory")
            self.state = self._load(topic_id)
            if self.state is None and (file := self._foreign_file()) is not None:
                # Another sink may have created the table, and that file, meanwhile.
                self.state = self._load(topic_id)
                if self.state is None:
                    raise self._occupied(file)
            self.moved = None
            # A table that has never seen this id may have seen the topic before its move.
            if self.state is not None and self.state.topic_id is None and not self.state.offsets:
                self._load_moved(topic_id)
            self.needs_commit &= self.state is not None
            if self.state is not None:
                self._partition_by = self.state.layout.partition_by
                self._check_files()
                if self.on_loss is not None:  # Only a sink sets it. Others only read the table.
                    self.check_writable()

    def check_writable(self) -> None:  # noqa: B027 - only Delta has features for writers
        """Raise ClientError if the format of the loaded table forbids this sink's commits."""

    def _load_moved(self, topic_id: str) -> None:
        """Take the state of an earlier id of the topic, if the last commit was for that one."""
        moves = self.find_moves()
        for earlier_id, ends in moves.items():
            self.state = self._load(earlier_id)
            if self.state is not None and self.state.topic_id is not None:
                # Each cluster has its own leader epochs.
                self.state = self.state._replace(topic_id=topic_id, epochs={})
                self.moved = Moved(earlier_id, ends)
                return
        if moves:  # None of them fits, so undo these loads.
            self.state = self._load(topic_id)

    def _check_files(self) -> None:
        """Report a loss if the offsets cover rows whose file is missing or incomplete.

        The first check finds the damage of a power cut. Later ones find deleted files.
        """
        started_s = time.monotonic()
        if started_s < self._files_due_s:
            return
        if (files := self._incomplete_files()) is not None:
            self._require_loss_of(files)
            try:
                self._remove_files(files.paths)
            except self.CONFLICTS:
                raise Overtaken from None
            self._flush()
            return
        pause_s = FILES_PAUSE_FACTOR * (time.monotonic() - started_s)
        self._files_due_s = started_s + max(self.FILES_INTERVAL_S, pause_s)

    def _require_loss_of(self, files: IncompleteFiles) -> None:
        """Raise ClientError unless the user has given up the rows of these files."""
        first = files.paths[0]
        fault = "incomplete" if first.exists() else "missing"
        problem = f"{self.place}: its file {first.name} is {fault}, as after a power cut"
        if len(files.paths) > 1:
            problem += (
                f" or a clean-up; {len(files.paths):,} files in all are missing or incomplete"
            )
        repair = files.fix and f"To have the sink copy the later records again, {files.fix}"
        if self.on_loss is not None and files.have_only_rows:
            self.on_loss(problem, repair)
            return
        cause = Cause.FILE_DAMAGED if first.exists() else Cause.FILE_MISSING
        raise explained(ClientError(f"{problem}. {repair or 'Fill a new table'}"), cause)

    @property
    def can_be_set_aside(self) -> bool:
        return True

    def advise_refill(self, job: str | None, topic: str) -> None:
        """Let the advice in errors name the command for a new table, if this job has one."""
        if job is not None and self.can_be_set_aside:
            command = shell_command("raftlog", "jobs", "refill", names=[job, topic])
            self.way_to_new_table = f"Fill a new table with `{command}`"

    def set_aside(self, suffix: str) -> str | None:
        """Add a suffix to the table's name, so that the sink creates a new one. Nothing is deleted.

        Return where the table is now, or None if there was none. It need not be readable.
        """
        with self._errors():
            return self._set_aside(suffix)

    def _rename_directory(self, directory: Path, suffix: str) -> str:
        renamed = directory.with_name(directory.name + suffix)
        directory.rename(renamed)
        sync_directory(directory.parent)
        return str(renamed)

    def _check_directory(self, directory: Path, metadata: str) -> None:
        """Refuse a directory that is no table. One that has lost its `metadata` has only rows."""
        files = (path for path in directory.rglob("[!.]*") if path.is_file())
        if not (directory / metadata).is_dir() and any(each.suffix != ".parquet" for each in files):
            raise self._not_of_sink()

    def _not_of_sink(self) -> ClientError:
        return ClientError(
            f"{self.place} is not the table of a sink, so it stays; name another table in the "
            "job's file, and run `raftlog jobs reload`"
        )

    def refresh(self, topic_id: str) -> None:
        """Load the commits of other programs, such as a compaction.

        Raises Overtaken if the state has changed.
        """
        before = self.state
        self.load(topic_id)
        if before is not None and self.state is None:
            # A new table would lack the records that the topic no longer has.
            raise PossibleLoss(
                f"{self.place}: the table was deleted or moved. If you can, put it back before "
                "you restart the sink: a new table gets only the records that the topic still has"
            )
        if self.state != before:
            raise Overtaken

    def commit(self, state: State, rows: pa.Table) -> None:
        """Add rows and replace the state in one step.

        A commit that creates the table or changes its layout has no rows. Raises Overtaken.
        """
        self._partition_by = state.layout.partition_by
        rows = rows.rename_columns([self.column_name(name) for name in rows.schema.names])

        def write(state: State) -> None:
            assert not len(rows) or (self.state is not None and self.state.layout == state.layout)
            if self.state is None:
                self._create(state, rows.schema)
            else:
                self._check(rows.schema)
                self._commit(state, rows)

        self._attempt(state, write)

    def rewrite(self, state: State, convert: Callable[[pa.Table], pa.Table]) -> None:
        """Replace all rows and the state in one step.

        `convert` may leave out rows, and change columns. Raises Overtaken.
        """
        failures: list[Exception] = []

        def converted(rows: pa.Table) -> pa.Table:
            try:
                return convert(rows)
            except Exception as error:
                failures.append(error)
                raise

        def write(state: State) -> None:
            try:
                self._rewrite(state, converted)
            finally:
                if failures:  # A library that calls `convert` keeps only the text of a traceback.
                    raise failures.pop()

        self._attempt(state, write)

    def _attempt(self, state: State, write: Callable[[State], None]) -> None:
        """Write, and retry after a conflict with another program. Raises Overtaken.

        A retry adds no row twice: if a sink has committed, the state differs, and `refresh` raises.
        """
        state = state if self.state is None else state._replace(topic_name=self.state.topic_name)
        assert state.topic_id is not None
        conflict: Exception | None = None
        for _ in range(ATTEMPTS_MAX):
            self.refresh(state.topic_id)
            with self._errors():
                try:
                    write(state)
                except self.CONFLICTS as error:
                    conflict = error.with_traceback(None)  # Its frames would keep the rows.
                    continue
                self._flush()
                self.state = state
                self.moved = None
                self.needs_commit = False
                return
        # delta-rs raises the same error if the table forbids the commit.
        reason = str(conflict).partition("\n")[0]
        raise ClientError(
            f"{self.place}: other programs changed the table, and each of {ATTEMPTS_MAX} attempts "
            f"to commit has failed: {reason or 'a conflict'}"
        ) from conflict

    def tables(self, columns: Sequence[str] | None = None) -> Iterator[pa.Table]:
        """Yield the rows of the loaded version in parts.

        `columns` are names of the reader; those that the table lacks are left out.
        """
        with self._errors():
            schema = self._schema()
            if columns is not None:
                names = [name for name in map(self.column_name, columns) if name in schema.names]
                schema = pa.schema(map(schema.field, names))
            if schema.names:
                yield from self._tables(schema)

    def schema(self) -> pa.Schema:
        with self._errors():
            return self._schema()

    def row_count(self) -> int:
        with self._errors():
            return self._row_count()

    def keep_acceptance(self) -> None:  # noqa: B027 - only Iceberg stores it
        """Store that a loss was accepted, so that the next start does not stop at it."""

    def tidy(self, warn: Callable[[str], None], *, is_due: bool = False) -> None:
        """Merge small files from time to time, and delete files that were replaced long ago.

        Call it after a commit, or with `is_due`. A failure loses nothing, so it is only a warning.
        """
        try:
            if is_due or self._commits % TIDY_COMMITS == 0:
                with self._errors(), suppress(*self.CONFLICTS):
                    self._tidy()
                    self._flush()
        except ClientError as error:
            warn(f"small files were not merged, or replaced ones not deleted: {error}")
        self._commits += not is_due

    def offsets_from(self, topic_id: str, *, partition: int, start: int) -> pa.Array:
        """Return the offsets of the rows of one partition in a table of bad records."""
        with self._errors():
            return self._offsets_from(topic_id, partition, start).combine_chunks()

    def are_at(self, offsets: Mapping[int, range], rows: pa.Table) -> np.ndarray:
        """Tell which of these rows of the table have one of these offsets."""
        partitions = rows[self.column_name(PARTITION)].to_numpy()
        found = rows[OFFSET].to_numpy()
        is_chosen = np.zeros(len(rows), bool)
        for partition, each in offsets.items():
            is_chosen |= (partitions == partition) & (found >= each.start) & (found < each.stop)
        return is_chosen

    def has_other_topic_at(self, offsets: Mapping[int, range]) -> bool:
        """True if rows at these offsets may come from an earlier topic of the same name."""
        return any(
            end > each.start
            for ends in self._other_topics.values()
            for partition, end in ends.items()
            if (each := offsets.get(int(partition)))
        )

    def rows_at(self, offsets: Mapping[int, range]) -> Iterator[list[tuple[Any, ...]]]:
        """Yield the rows at these offsets in parts. Each has its IDENTITY, and itself as JSON."""
        names = list(map(self.column_name, IDENTITY))
        with self._errors():
            for rows in self.tables():
                yield [
                    (*map(row.get, names), json.dumps(row, default=msgspec.to_builtins))
                    for row in rows.filter(self.are_at(offsets, rows)).to_pylist()
                ]

    def remove_at(self, state: State, offsets: Mapping[int, range]) -> None:
        """Remove the rows at these offsets, and replace the state with that. Raises Overtaken."""
        self.rewrite(state, lambda rows: rows.filter(~self.are_at(offsets, rows)))

    def column_name(self, name: str) -> str:
        """Return the name that a column of the reader has in the table."""
        days = {
            field.day_name.lower().rstrip("_") for field in self._partition_by if field.is_by_day
        }
        return f"{name}_" if name.lower().rstrip("_") in days else name

    def _flush(self) -> None:  # noqa: B027 - PostgreSQL flushes its own commits
        """Put the commits since the last call on disk."""

    def _incomplete_files(self) -> IncompleteFiles | None:
        """Return the incomplete files of the loaded version. Only local tables have any."""
        return None

    def _remove_files(self, paths: Sequence[Path]) -> None:
        """Commit that these incomplete files no longer belong to the table. The offsets stay."""
        raise NotImplementedError

    def _first_properties(self, state: State) -> dict[str, str]:
        properties = {LAYOUT_PROPERTY: state.layout.text()}
        if state.topic_name is not None:
            properties[TOPIC_PROPERTY] = state.topic_name
        return properties

    def _check(self, schema: pa.Schema) -> None:
        """Raise ClientError if another program has given a column another type.

        Otherwise the libraries would convert the values to that type.
        """
        found = leaves_of(pa.struct(self._schema()))
        for path, kind in leaves_of(pa.struct(schema)).items():
            if found.get(path, kind) != kind:
                raise ClientError(
                    f"{self.place}: the column {'.'.join(path)} has the type {found[path]}, "
                    f"but the records need {kind}; rename it"
                )

    def _missing(self, schema: pa.Schema) -> dict[Place, str]:
        """Return the fields that the table lacks, with their types.

        They are new, or another program has dropped or renamed them.
        """
        found = leaves_of(pa.struct(self._schema()))
        return {
            path: kind for path, kind in leaves_of(pa.struct(schema)).items() if path not in found
        }

    def _foreign_file(self) -> Path | None:
        """Return a file in the table's local directory that no sink has written, or None."""
        if self._local is None:
            return None
        paths = self._local.rglob("[!.]*")
        files = (path.relative_to(self._local) for path in paths if path.is_file())
        return next((file for file in files if not file.match(self.FIRST_FILES)), None)

    def _occupied(self, file: Path) -> ClientError:
        return ClientError(
            f"{self.place} has other files, such as {file}; "
            f"a new {self.FORMAT} table needs an empty directory"
        )

    def _unsupported(self, reason: str) -> ClientError:
        error = ClientError(
            f"{self.place}: {reason}. {self.way_to_new_table}, "
            "and keep other engines from changing it in this way"
        )
        return explained(error, Cause.TABLE_CHANGED, **{UNSUPPORTED_TABLE: 1})

    def _foreign(self) -> ClientError:
        return ClientError(
            f"{self.place}: this table has no offsets of raftlog sink; "
            "choose a table that does not exist yet"
        )

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Turn each exception into a ClientError that names the table."""
        try:
            yield
        except ClientError, Overtaken:
            raise
        except Exception as error:
            # The libraries, their catalogs and their file systems have no common class of errors.
            reason = " ".join(_COLOURS.sub("", str(error)).split())
            problem = f"{self.place}: {reason or type(error).__name__}"
            raise ClientError(without_passwords(problem, *self._urls)) from error

    @abstractmethod
    def for_errors(self, suffix: str = ERRORS_SUFFIX) -> Store:
        """Return the table for bad records, which lies beside this one."""

    @abstractmethod
    def _load(self, topic_id: str) -> State | None: ...

    @abstractmethod
    def _set_aside(self, suffix: str) -> str | None: ...

    @abstractmethod
    def _schema(self) -> pa.Schema: ...

    @abstractmethod
    def _create(self, state: State, schema: pa.Schema) -> None: ...

    @abstractmethod
    def _commit(self, state: State, rows: pa.Table) -> None:
        """Raise one of CONFLICTS if the table has changed since it was loaded.

        The library must not try again by itself.
        """

    @abstractmethod
    def _rewrite(self, state: State, convert: Callable[[pa.Table], pa.Table]) -> None:
        """Raise one of CONFLICTS as `_commit` does."""

    @abstractmethod
    def _tables(self, schema: pa.Schema) -> Iterator[pa.Table]: ...

    @abstractmethod
    def _row_count(self) -> int: ...

    @abstractmethod
    def _tidy(self) -> None: ...

    @abstractmethod
    def _offsets_from(self, topic_id: str, partition: int, start: int) -> pa.ChunkedArray: ...


class LakeStore(Store):
    """A table whose rows are in files that never change."""

    def replace_files(
        self, state: State, schema: pa.Schema, plan: Callable[[Sequence[DataFile]], Replacement]
    ) -> None:
        """Replace some files and the state in one step. Raises Overtaken.

        The table first gets the columns of `schema`. `plan` gets the current files, and is called
        again if another program has changed them meanwhile.
        """
        schema = pa.schema([field.with_name(self.column_name(field.name)) for field in schema])
        columns = state.layout.changes.columns if state.layout.changes else ()
        fields = {self.column_name(column.name) for column in columns}

        def write(state: State) -> None:
            assert self.state is not None
            self._check(schema)
            missing = self._missing(schema)
            if state.layout.origin and any(path[0] in fields for path in missing):
                raise Overtaken  # After the next load, the sink builds the table again.
            if missing:
                self._commit(self.state._replace(topic_id=state.topic_id), schema.empty_table())
                self._flush()  # The next commit must not survive a power cut without this one.
            removed, added = plan(self._files())
            own = self._schema()
            self._replace(state, Replacement(removed, (padded(rows, own) for rows in added)))

        self._attempt(state, write)

    def overwrite(
        self,
        state: State,
        schema: pa.Schema,
        dropped: Sequence[str],
        parts: Callable[[], Iterator[pa.Table]],
    ) -> None:
        """Replace all rows, the columns and the state in one step. Raises Overtaken.

        `parts` yields the rows, which have `schema`. Other columns stay unless they are `dropped`.
        """
        names = [self.column_name(name) for name in schema.names]
        own = schema.empty_table().rename_columns(names).schema
        replaced = {*names, *map(self.column_name, dropped)}

        def write(state: State) -> None:
            whole = pa.schema([*own, *(f for f in self._schema() if f.name not in replaced)])
            rows = (padded(part.rename_columns(names), whole) for part in parts())
            self._overwrite(state, whole, rows)

        self._attempt(state, write)

    def _rewrite(self, state: State, convert: Callable[[pa.Table], pa.Table]) -> None:
        old = self._schema()
        self._overwrite(state, convert(old.empty_table()).schema, map(convert, self._tables(old)))

    @abstractmethod
    def _overwrite(self, state: State, schema: pa.Schema, parts: Iterator[pa.Table]) -> None:
        """Raise one of CONFLICTS as `_commit` does."""

    @abstractmethod
    def _files(self) -> list[DataFile]: ...

    @abstractmethod
    def _replace(self, state: State, replacement: Replacement) -> None:
        """Raise one of CONFLICTS as `_commit` does."""


def joined(parts: Iterable[pa.Table], size_bytes: int) -> Iterator[pa.Table]:
    """Join parts until they have this size, so that they make no small files. Each has rows."""
    group: list[pa.Table] = []
    group_bytes = 0
    for rows in filter(len, parts):
        group.append(rows)
        group_bytes += rows.nbytes
        if group_bytes >= size_bytes:
            yield pa.concat_tables(group, promote_options="default")
            group = []
            group_bytes = 0
    if group:
        yield pa.concat_tables(group, promote_options="default")


def padded(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return the rows with nulls for the columns that other programs have added."""
    names = set(rows.schema.names)
    return pa.table(
        {
            field.name: rows[field.name].cast(field.type)
            if field.name in names
            else pa.nulls(len(rows), field.type)
            for field in schema
        }
    )
