"""The real sink and the real reader, with a topic and a table in memory instead of a cluster."""

from __future__ import annotations

import json
import uuid
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pyarrow as pa

import raftlog
from raftlog.clients.records.schemas.declared_types import parse_declaration
from raftlog.pipelines.jobs.sink.options import Options
from raftlog.pipelines.jobs.sink.sink import Sink
from raftlog.pipelines.jobs.sink.stores.layout import Layout
from raftlog.pipelines.jobs.sink.stores.store import ERRORS_SUFFIX, DataFile, LakeStore, padded
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.declared import Wanted, as_option
from raftlog.pipelines.tables.scan import Chunk, Scanner, Topic
from raftlog.pipelines.tables.unpacking import RAW

TOPIC_ID = uuid.UUID("7e010297-3d74-ad0e-ff38-e1ee4892caaa")
FIRST_MS = 1_798_000_000_000
# These ask the cluster about gaps, windows and erasure.
ASKING = (
    "raftlog.pipelines.jobs.sink.output.clear_gap",
    "raftlog.pipelines.jobs.sink.sink.versions_guard",
    "raftlog.pipelines.jobs.sink.upserts.following.erase",
)
FILE_NUMBERS = count()


class MemoryTopic(TableClient):
    """A topic with one partition. It is also the client that finds it."""

    brokers = None
    definitions = SimpleNamespace(of=lambda *_, **__: None, is_denied=lambda _: False)

    def __init__(self, *values, chunk_rows=1000):
        self.records = []
        self.chunk_rows = chunk_rows
        self.properties = {}
        self.warnings = []
        self.send(*values)

    def send(self, *values, keys=None, headers=None):
        """Send JSON texts as they are, and other values as JSON. By default, each key is new."""
        pairs = list((headers or {}).items())
        for index, value in enumerate(values):
            offset = len(self.records)
            text = value if isinstance(value, str) else json.dumps(value)
            key = str(offset if keys is None else keys[index])
            cells = (0, offset, FIRST_MS + offset, key.encode(), text.encode(), pairs)
            self.records.append(dict(zip(RAW.names, cells, strict=True)))

    def sink(self, store, *types, **options):
        """Run a new sink to the end of the topic. Raises ClientError."""
        wanted = Wanted(parse_declaration(types), as_option)
        options = Options(until_end=True, types=wanted, **options)
        with self._without_cluster():
            Sink(self, "t", store, options, report=lambda _: None, warn=self.warnings.append).run()

    def read(self, **options):
        """Return the result of `raftlog.read`."""
        with (
            self._without_cluster(),
            mock.patch("raftlog.pipelines.tables.api._connect", lambda *_: self),
            mock.patch("warnings.warn"),
        ):
            return raftlog.read("t", **{"latest": False} | options).read_all()

    @contextmanager
    def _without_cluster(self):
        def open_scanner(scanner, *_):
            scanner._reader = self
            scanner._epochs = scanner._compacted_offsets = {}
            scanner.chunks = self._chunks

        with ExitStack() as stack:
            stack.enter_context(mock.patch.object(Scanner, "__init__", open_scanner))
            for name in ASKING:
                stack.enter_context(mock.patch(name, lambda *_: None))
            yield

    def _chunks(self, offsets, *, rows_max=1000, **_):
        wanted = offsets.get(0, range(0))
        size = min(rows_max, self.chunk_rows)
        for start in wanted[::size]:
            end = min(start + size, wanted.stop)
            rows = pa.RecordBatch.from_pylist(self.records[start:end], RAW)
            yield Chunk(rows, {0: range(start, end)})

    def find(self, name, partitions=None):
        return Topic(name, TOPIC_ID, {0: range(len(self.records))})

    def find_to_read(self, names, *_):
        return list(map(self.find, names))

    def session(self):
        return self

    def _nothing(self, *_, **__):
        return None

    def _empty(self, *_):
        return {}

    close = __exit__ = registry = commit_offsets = warn_of_hidden = _nothing
    commits_of = epoch_ends = moves_of = topic_configs = _empty


class MemoryStore(LakeStore):
    """A table with the rules of a lake. Its layout passes through the stored form."""

    FORMAT = "memory"
    CONFLICTS = ()

    def __init__(self, name="orders", tables=None):
        super().__init__(name, name, None)
        new_table = partial(SimpleNamespace, state=None, schema=None, files={})
        self._all = defaultdict(new_table) if tables is None else tables
        self._table = self._all[name]
        self.read_count = 0  # How often the rows were read.

    def for_errors(self, suffix=ERRORS_SUFFIX):
        return MemoryStore(self.name + suffix, self._all)

    def read(self):
        schema = self._table.schema or pa.schema({"_offset": pa.int64()})
        parts = (padded(rows, schema) for rows in self._table.files.values())
        return pa.concat_tables([schema.empty_table(), *parts]).sort_by("_offset")

    def column(self, name="v"):
        return self.read()[name].to_pylist()

    def set_column(self, name, cells):
        """Change the cells, as another program would."""
        rows = self.read()
        column = pa.array(cells, rows[name].type)
        self._write(self.state, {}, [rows.set_column(rows.schema.names.index(name), name, column)])

    def forget_summaries(self):
        """Make it a table of layout 4. Its rows must not need their bytes."""
        table = self._table
        stored = json.loads(table.state.layout.text()) | {"version": 4}
        stored.pop("summaries", None)
        stored["values"].pop("summary", None)
        table.state = table.state._replace(layout=Layout.parse(json.dumps(stored)))
        table.schema = table.schema.remove(table.schema.get_field_index("_raw_value"))

    def _load(self, topic_id):
        state = self._table.state
        return state and state._replace(layout=Layout.parse(state.layout.text()))

    def _schema(self):
        return self._table.schema

    def _create(self, state, schema):
        self._overwrite(state, schema, [])

    def _commit(self, state, rows):
        self._table.schema = pa.unify_schemas([self._table.schema, rows.schema])
        self._write(state, self._table.files, [rows])

    def _overwrite(self, state, schema, parts):
        self._write(state, {}, parts)
        self._table.schema = schema

    def _replace(self, state, replacement):
        removed = {file.path for file in replacement.removed}
        kept = {path: rows for path, rows in self._table.files.items() if path not in removed}
        self._write(state, kept, replacement.added)

    def _write(self, state, kept, added):
        self._table.files = kept | {str(next(FILE_NUMBERS)): rows for rows in added if len(rows)}
        self._table.state = state

    def _files(self):
        def read(rows, names):
            return padded(rows, self._table.schema).select(names or self._table.schema.names)

        return [DataFile(path, partial(read, rows)) for path, rows in self._table.files.items()]

    def _tables(self, schema):
        self.read_count += schema.names != ["_unavailable"]
        return (padded(rows, schema) for rows in list(self._table.files.values()))

    def _row_count(self):
        return sum(map(len, self._table.files.values()))

    def _offsets_from(self, topic_id, partition, start):
        offsets = [each for each in self.column("_offset") if each >= start]
        return pa.chunked_array([offsets], pa.int64())

    def _set_aside(self, suffix):
        raise NotImplementedError

    def _tidy(self):
        pass
