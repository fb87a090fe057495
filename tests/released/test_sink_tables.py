"""What `raftlog sink` keeps in a table.

`sink-1` has the log of a Delta table, and the properties of an Iceberg table, of version 1.

`sink-2` has them of version 2, after a column has changed its type and bad records were repaired.

`sink-3` has them of version 3, for a table with upserts, and its row of `raftlog_sinks`.

`sink-4` has the layout of version 4, for a copy that follows the definition of its source.

`sink-5` has two layouts of version 5, with the summaries of plain JSON.

`open-records-1` has a table of bad records with `open_from`, in all three formats.

`sink-filenode-1` has a row of `raftlog_sinks` with the table's OID and file. Only a database can
check those, so its test is in tests/pipelines/jobs/sink/postgres/test_sink.py.

`sink-sample-1` has such a row with the digest of sampled keys, and a loss. Its test is in
tests/pipelines/jobs/sink/postgres/test_deleted_rows.py.

`txn-count-1` has a Delta table whose commits say how many `txn` actions they have.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pyarrow as pa
import pytest
from pyiceberg.catalog.sql import SqlCatalog

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.codec import Schema
from raftlog.pipelines.jobs.sink.postgres.store import Database, PostgresStore
from raftlog.pipelines.jobs.sink.stores.delta import DeltaStore
from raftlog.pipelines.jobs.sink.stores.iceberg import IcebergStore
from raftlog.pipelines.jobs.sink.stores.layout import Fields, Layout, Provenance
from raftlog.pipelines.jobs.sink.stores.store import State
from raftlog.pipelines.tables.changes.layout import ChangeLayout, Column
from raftlog.pipelines.tables.formats.summary import Form, Summary
from raftlog.pipelines.tables.lake_partitions import PartitionField
from tests.released.releases import RELEASES, python_of

REWRITE_IN_LAST_RELEASE = """
import sys
from raftlog.pipelines.jobs.sink.stores.layout import Layout
for text in sys.argv[1:]:
    print(Layout.parse(text).text())
"""
TOPIC_ID = "7e010297-3d74-ad0e-ff38-e1ee4892caaa"
VALUES = pa.struct(
    {
        "n": pa.int32(),
        "later": pa.null(),
        "any": pa.list_(pa.json_()),
        "at": pa.timestamp("ns", "UTC"),
    }
)
LAYOUT = Layout(
    Fields(pa.struct({"value": pa.string()}), is_whole=True), Fields(VALUES, has_schemas=True)
)
STATE = State(TOPIC_ID, {0: 7, 1: 0}, LAYOUT, "orders", bad_count=2)
SECOND_VALUES = pa.struct(
    {"n": pa.float64(), "mixed": pa.large_string(), "empty": pa.list_(pa.null())}
)
SECOND_FIELDS = Fields(
    SECOND_VALUES, declared=(("n",),), schema=Schema("JSON", '{"type": "object"}', {})
)
SECOND_LAYOUT = Layout(
    Fields(), SECOND_FIELDS, True, (PartitionField("_timestamp", is_by_day=True),), rewrite_count=1
)
COLUMNS = (Column("n", "n", "bigint"), Column("_key", "_key_", "numeric(8,2)", is_declared=True))
THIRD_LAYOUT = Layout(changes=ChangeLayout(is_upsert=True, columns=COLUMNS, horizon_us=5))
RESCALED = Column("share", "share", "numeric", held_as="numeric(38,20)")
FOURTH_LAYOUT = Layout(
    may_widen=True,
    changes=ChangeLayout(is_upsert=True, columns=(*COLUMNS, RESCALED)),
    origin=Provenance(7, {"n": 1, "_key": 3, "share": 4}, key=("n",), required=("n",)),
)
STATES = {
    "sink-1": STATE,
    "sink-2": STATE._replace(layout=SECOND_LAYOUT, repaired_count=1),
    "sink-3": STATE._replace(layout=THIRD_LAYOUT, complete_ms=1_798_000_000_000),
    "open-records-1": State(TOPIC_ID, STATE.offsets, Layout(), bad_count=2, open_from={0: 4}),
}


def test_the_last_release_reads_each_layout_that_a_sink_writes(tmp_path: Path) -> None:
    layouts = [Layout(), LAYOUT, SECOND_LAYOUT, THIRD_LAYOUT, FOURTH_LAYOUT]
    texts = [layout.text() for layout in layouts]
    command = [python_of(RELEASES[-1], tmp_path), "-P", "-c", REWRITE_IN_LAST_RELEASE, *texts]
    rewritten = subprocess.check_output(command, text=True).splitlines()
    assert list(map(Layout.parse, texts)) == list(map(Layout.parse, rewritten)) == layouts


def test_a_copy_finds_what_it_knows_of_its_source() -> None:
    text = (Path(__file__).with_name("sink-4") / "layout.json").read_text(encoding="utf-8")
    assert Layout.parse(text) == FOURTH_LAYOUT
    assert json.loads(FOURTH_LAYOUT.text())["version"] == 4


@pytest.mark.parametrize("name", ["appended", "upserted"])
def test_a_table_remembers_the_values_that_it_has_seen(name: str) -> None:
    text = (Path(__file__).with_name("sink-5") / f"{name}.json").read_text(encoding="utf-8")
    layout = Layout.parse(text)
    summaries = layout.changes.summaries if layout.changes else layout.values.summary.fields
    assert summaries["code"] == Summary.of([49, "NA"])
    assert (Form.QUOTED_FRACTION in summaries["price"].forms, summaries["price"].scale) == (True, 2)
    assert layout.keeps_bytes
    assert json.loads(layout.text()) == json.loads(text)


@pytest.mark.parametrize("name", ["sink-3", "open-records-1"])
def test_a_sink_finds_its_state_in_postgresql(name: str) -> None:
    stored = json.loads((Path(__file__).with_name(name) / "postgres.json").read_bytes())
    store = PostgresStore(Database("postgresql://127.0.0.1:1/unused"), "orders")
    assert store._parse_state(stored, TOPIC_ID) == STATES[name]
    assert store._parse_state(stored, "an earlier topic").offsets == {0: 3}


@pytest.mark.parametrize("name", STATES)
def test_a_sink_finds_its_offsets_and_columns(name: str, tmp_path: Path) -> None:
    stored = Path(__file__).with_name(name)
    state = STATES[name]
    shutil.copytree(stored / "_delta_log", tmp_path / "delta" / "_delta_log")
    catalog = SqlCatalog("raftlog", uri=f"sqlite:///{tmp_path}/catalog.db")
    catalog.create_namespace("default")
    properties = json.loads((stored / "iceberg.json").read_bytes())
    catalog.create_table(
        "default.iceberg",
        pa.schema({"n": pa.int64()}),
        f"file://{tmp_path.resolve().as_posix()}/iceberg",
        properties=properties,
    )
    for store in (DeltaStore(str(tmp_path / "delta")), IcebergStore(str(tmp_path / "iceberg"))):
        store.load(TOPIC_ID)
        assert store.state == state
        store.load("an earlier topic")
        open_from = None if state.open_from is None else {}
        assert store.state == state._replace(topic_id=None, offsets={0: 3}, open_from=open_from)


def test_a_sink_notices_that_a_stored_delta_commit_was_cut(tmp_path: Path) -> None:
    table = shutil.copytree(Path(__file__).with_name("txn-count-1"), tmp_path / "delta")
    store = DeltaStore(str(table))
    store.load(TOPIC_ID)
    assert store.state == STATE

    commit = max(table.glob("_delta_log/*.json"))
    commit.write_bytes(b"\n".join(commit.read_bytes().splitlines()[:-1]))
    with pytest.raises(ClientError, match=f"its commit {commit.name} is missing or incomplete"):
        DeltaStore(str(table)).load(TOPIC_ID)


def test_earlier_releases_find_the_number_of_txn_actions_in_a_new_commit(tmp_path: Path) -> None:
    table = shutil.copytree(Path(__file__).with_name("txn-count-1"), tmp_path / "delta")
    store = DeltaStore(str(table))
    store.load(TOPIC_ID)
    store.commit(STATE._replace(offsets={0: 8, 1: 0}), store.schema().empty_table())
    _, stored, written = sorted(table.glob("_delta_log/*.json"))
    for commit in (stored, written):
        first, *actions = map(json.loads, commit.read_bytes().splitlines())
        txn_count = sum("txn" in action for action in actions)
        assert first["commitInfo"]["raftlog.txnCount"] == str(txn_count)
