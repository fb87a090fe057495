"""Measure what an update of each row costs the sink of a lake, if the keys are random UUIDs.

To keep the setup short, it needs no database, and writes the first rows without a sink.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import re
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from clusters.local_cluster import cpu_s, running_cluster
from confluent_kafka import Producer

from benchmarks.archive import positive
from benchmarks.cluster import print_measures
from benchmarks.measures import Measure
from benchmarks.postgres_setup import running
from benchmarks.shared import ONE_NODE, SETTINGS
from raftlog import Admin
from raftlog.clients.children.processes import raftlog_command
from raftlog.pipelines.jobs.sink.stores.delta import DeltaStore
from raftlog.pipelines.jobs.sink.stores.iceberg import IcebergStore
from raftlog.pipelines.jobs.sink.stores.store import LakeStore, Replacement
from raftlog.pipelines.tables.client import TableClient

STORES: Final = {"delta": DeltaStore, "iceberg": IcebergStore}
TOPIC: Final = "shop.public.orders"
FILE_ROWS: Final = 50_000
COLUMNS: Final = {
    "id": "uuid",
    "n": "integer",
    "total": "numeric(10,2)",
    "at": "timestamp with time zone",
    "note": "text",
}
KEY: Final = '{"id":"%s"}'
UPDATE: Final = (
    '{"before":null,"after":{"id":"%s","n":%d,"total":"%.2f","at":"2026-01-31T12:00:00.123456Z",'
    '"note":"%s"},"source":{},"op":"u","ts_us":1}'
)


def produce_updates(servers: str, ids: list[str]) -> None:
    producer = Producer({"bootstrap.servers": servers, "linger.ms": 50, "compression.type": "lz4"})
    headers = {"raftlog.columns": json.dumps(COLUMNS)}
    for n, row_id in enumerate(ids):
        value = UPDATE % (row_id, n, n / 100, row_id * 2)
        producer.produce(TOPIC, value, KEY % row_id, headers=headers)  # type: ignore[arg-type]
        if n % FILE_ROWS == 0:
            producer.flush()
    producer.flush()


def fill(store: LakeStore, topic_id: str, ids: list[str]) -> None:
    """Replace the only row of a table with a copy of it for each id."""
    store.load(topic_id)
    assert store.state is not None
    row = pa.concat_tables(store.tables())

    def parts() -> Iterator[pa.Table]:
        for start in range(0, len(ids), FILE_ROWS):
            keys = sorted(KEY % each for each in ids[start : start + FILE_ROWS])
            rows = row.take(np.zeros(len(keys), int))
            yield rows.drop_columns("_key").append_column("_key", [keys])

    store.replace_files(store.state, pa.schema([]), lambda files: Replacement(files, parts()))


def run_sink(store: LakeStore, servers: str, end: int) -> tuple[float, float]:
    """Run a sink up to an offset. Return its CPU time with its start, and its peak memory."""
    options = (f"--{store.FORMAT}", store.place, "--upsert", "--json", "-b", servers)
    with running(raftlog_command("sink", TOPIC, *options), Path(f"{store.place}.log")) as sink:
        sink.run_until(lambda: re.search(rf'"0": ?{end}\b', sink.output()))
        return cpu_s(sink.process.pid), sink.peak_mebibytes()


def written_rows(store: LakeStore) -> int:
    """Count the rows of all data files, also of the replaced ones."""
    return sum(pq.read_metadata(path).num_rows for path in Path(store.place).rglob("*.parquet"))


def measure(stores: list[LakeStore], servers: str, row_count: int) -> Iterator[Measure]:
    ids = [str(uuid.UUID(bytes=hashlib.md5(b"%d" % n).digest())) for n in range(row_count)]
    with Admin(servers) as admin, TableClient(servers, timeout_s=30) as client:
        admin.create_topic(TOPIC, partitions=1)
        produce_updates(servers, ids[:1])
        topic_id = str(client.find(TOPIC).id)
    for store in stores:
        run_sink(store, servers, 1)
        fill(store, topic_id, ids)
    produce_updates(servers, ids)

    for store in stores:
        before = written_rows(store)
        used_s, peak = run_sink(store, servers, 1 + row_count)
        store.load(topic_id)
        assert store.row_count() == row_count
        what = f"a backfill of {row_count:,} rows with --{store.FORMAT}: written"
        yield Measure(what, "rows", f"< {3 * row_count:,}", [written_rows(store) - before])
        yield Measure("  CPU time", "s", samples=[used_s])
        yield Measure("  peak memory", "MiB", "< 500", [peak])


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench backfill", description=__doc__)
    parser.add_argument(
        "--rows", type=positive(int), default=300_000, help="rows of the table (default 300,000)"
    )
    parser.add_argument("--only", choices=STORES, help="measure only this format")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-backfill-") as directory,
        running_cluster(1, settings=SETTINGS | ONE_NODE) as cluster,
    ):
        forms = [options.only] if options.only else list(STORES)
        stores: list[LakeStore] = [STORES[form](f"{directory}/{form}") for form in forms]
        measures = list(measure(stores, cluster.bootstrap_servers, options.rows))
    print_measures(measures, as_json=options.json)


if __name__ == "__main__":
    main()
