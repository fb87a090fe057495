"""The real readers of a topic in memory: SQL, exports and continuous queries."""

from __future__ import annotations

import json
from contextlib import closing, contextmanager
from functools import partial
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq

from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.query import Query
from raftlog.pipelines.jobs.query.row_records import RowRecords
from raftlog.pipelines.jobs.query.source import Source, Widened
from raftlog.pipelines.jobs.query.source_types import choose_types
from raftlog.pipelines.tables import files
from raftlog.pipelines.tables.late_values import with_restarts
from raftlog.pipelines.tables.scan import Scanner
from raftlog.pipelines.tables.sql.engine import query
from raftlog.pipelines.tables.table import Cut, batches_of
from tests.pipelines.jobs.sink.in_memory import MemoryTopic


class Readers(MemoryTopic):
    """The topic is `t`. The methods raise ClientError."""

    @classmethod
    def of(cls, *values, **options):
        """Return a topic whose records have these values in the field `v`."""
        return cls(*(json.dumps({"v": value}) for value in values), **options)

    def topic_names(self):
        return ["t"]

    def sql(self, text, **options):
        with self._scanning(), query(self, text, warn=self.warnings.append, **options) as rows:
            return rows.read_all()

    def column(self, text, **options):
        """Return the first column of a query's result."""
        return self.sql(text, **options)[0].to_pylist()

    def exported(self, path, **options):
        """Return the Parquet file of `consume --output`."""

        def export(late):
            topic = self.find("t")
            table = self.open(topic, Events(), registry=None, late=late, **options)
            with closing(batches_of(table, Cut(topic.offsets), Events())) as batches:
                files.save(path, table.schema, batches)

        with self._scanning():
            with_restarts(export)
        return pq.read_table(path)

    def followed(self, text, *, first_count=1, types=None):
        """Run a continuous query with one window, which starts when it has its first records.

        Return its rows, and why records were set aside. `types` are stored ones.
        """
        options = Options(text=text, window_ms=10**12)
        warn = self.warnings.append
        topic = self.find("t")
        with self._scanning(), closing(Query(options, ["t"], warn=warn)) as bound:
            scanner = Scanner(self, topic, Events())
            first = topic._replace(offsets={0: topic.offsets[0][:first_count]})
            types = types or choose_types(self, scanner, first, bound, options, warn)
            while True:
                source = Source(self, topic, bound, options, warn, types)
                try:
                    steps = [source.decode(raw) for raw, _ in scanner.chunks(topic.offsets)]
                    break
                except Widened as widened:
                    types = widened.types
            rows, failures = bound.run(pa.concat_tables(records for records, _, _ in steps))
        for _, _, reasons in steps:
            failures |= reasons
        return rows, {offset: reason for (_, offset), reason in failures.items()}

    def target(self, text, *, first_count=1, key=(), named=()):
        """Return the target of a continuous query, which starts when it has its first records.

        Each step has `chunk_rows` records, and none may be set aside.
        """
        options = Options(text=text, target="u", key=key)
        warn = self.warnings.append
        topic = self.find("t")
        target = Readers()
        with self._scanning(), closing(Query(options, ["t"], warn=warn)) as bound:
            scanner = Scanner(self, topic, Events())
            first = topic._replace(offsets={0: topic.offsets[0][:first_count]})
            types = choose_types(self, scanner, first, bound, options, warn)
            new_source = partial(Source, self, topic, bound, options, warn, named=set(named))
            source = new_source(types)
            for raw, _ in scanner.chunks(topic.offsets):
                while True:
                    try:
                        records, _, reasons = source.decode(raw)
                        break
                    except Widened as widened:
                        source = new_source(widened.types)
                rows, failures = bound.run(records)
                assert reasons | failures == {}
                encoder = RowRecords(
                    key, is_text=False, guessed=source.guessed, named=named, warn=warn
                )
                for each in encoder.of_step(rows):
                    keys = [each.key and each.key.decode()]
                    target.send(each.value.decode(), keys=keys, headers=dict(encoder.headers))
        return target

    @contextmanager
    def _scanning(self):
        has_versions = "raftlog.pipelines.tables.changes.completeness.has_versions"
        with self._without_cluster(), mock.patch(has_versions, lambda *_: False):
            yield
