"""Records that are read as columns give the same rows as when each becomes a change."""

from __future__ import annotations

import json
import random

import pyarrow as pa
import pytest

from raftlog.clients.records.captured.values import COLUMNS_HEADER, PLACEHOLDER
from raftlog.clients.records.schemas.codec import header_of
from raftlog.pipelines.jobs.sink.postgres.rows import newest_rows, rows_of_changes, rows_of_chunk
from raftlog.pipelines.tables.changes.change import NetChanges
from raftlog.pipelines.tables.changes.layout import ChangeLayout, Column
from raftlog.pipelines.tables.changes.parsing import ChangeParser
from raftlog.pipelines.tables.client import NO_REGISTRY
from raftlog.pipelines.tables.unpacking import RAW
from tests.seeds import seeds

KINDS = ("text", "bytea", "text[]", "double precision")
CELLS = (None, "a", "null", 1.5, 2**70, True, ["a", 1])
ODD_FIELDS = (
    {"op": "d"},
    {"op": "t"},
    {"op": "x"},
    {"before": 1},
    {"after": None},
    {"after": {}},
    {"after": {"id": 1}},
    {"after": {"id": 1, "a note": "a", "other": 2}},
    {"after": {"a note": "a", "id": 1}},
    {"after": {"id": 1, "a note": PLACEHOLDER}},
    {"after": {"id": 1, "a note": [PLACEHOLDER]}},
    {"ts_us": -1},
    {"ts_us": None},
)
ODD_KEYS = (None, b"", b"\xff", b"\\x", b'{"schema": null, "payload": 1}')
# The records have no field for the last column.
COLUMNS = tuple(Column(name, name, "text") for name in ("id", "a note", "dropped"))
TYPES = {column.name: "text" for column in COLUMNS}


def mostly(chance: random.Random, usual: object, others: tuple) -> object:
    return chance.choice(others) if chance.random() < 0.02 else usual


def event(chance: random.Random) -> bytes | None:
    row = {"id": chance.randrange(9), "a note": chance.choice(CELLS)}
    envelope = {"op": chance.choice("rcu"), "source": {}, "after": row, "ts_us": 7}
    if chance.random() < 0.1:
        envelope |= chance.choice(ODD_FIELDS)
    value = json.dumps(envelope).encode()
    return mostly(chance, value, (None, b"", value[:-1]))


def records(chance: random.Random) -> pa.RecordBatch:
    header = json.dumps({"id": "bigint", "a note": chance.choice(KINDS)}).encode()
    rows = []
    for offset in range(chance.randrange(8)):
        headers = [(COLUMNS_HEADER, mostly(chance, header, (None, b"{", b"{}")))]
        headers += mostly(chance, [], ([(header_of("value"), b"?")],))
        timestamp_ms = mostly(chance, 1, (-1, 2**62))
        key = mostly(chance, chance.choice((b"a", b"b")), ODD_KEYS)
        rows.append((chance.randrange(2), offset, timestamp_ms, key, event(chance), headers))
    return pa.RecordBatch.from_struct_array(pa.array(rows, pa.struct(RAW)))


@pytest.mark.parametrize("seed", seeds(3, short=1, long=1))
def test_columns_give_the_same_rows_as_changes(seed: int) -> None:
    chance = random.Random(seed)
    parser = ChangeParser(None, "orders", NO_REGISTRY)
    compared_count = 0
    for _ in range(1500):
        parser.use(mostly(chance, {}, ({"id": "text"},)), has_fields=True)
        raw = records(chance)
        whole = parser.parse_whole_rows(raw)
        if whole is None:
            continue
        compared_count += 1
        assert parser.parse_whole_rows(raw, ["a note"]).columns == {"id": whole.columns["id"]}
        assert parser.parse_whole_rows(raw, whole.columns).times_us == whole.times_us
        changes = parser.parse(raw)
        assert all(each.error is None and each.form.kinds == whole.form.kinds for each in changes)

        layout = ChangeLayout(chance.random() < 0.5, COLUMNS)
        rows = rows_of_chunk(raw, whole, layout, TYPES)
        assert rows == rows_of_changes(changes, layout, TYPES)
        newest = list(NetChanges(changes).rows.values())
        assert newest_rows(rows) == rows_of_changes(newest, layout, TYPES)
    assert compared_count > 300
