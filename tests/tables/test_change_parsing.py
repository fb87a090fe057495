"""Records that are parsed together give the same changes as when each is parsed by itself."""

from __future__ import annotations

import json
import random

import msgspec
import pyarrow as pa
import pytest

from raftlog.postgres.values import COLUMNS_HEADER, PLACEHOLDER
from raftlog.tables.changes.change import Change
from raftlog.tables.changes.parsing import ChangeParser
from raftlog.tables.client import NO_REGISTRY
from raftlog.tables.unpacking import RAW
from tests.seeds import seeds

KINDS = ("text", "bytea", "text[]", "double precision")
CELLS = (None, "a", 1.5, 2**70, PLACEHOLDER, [PLACEHOLDER])
ODD_FIELDS = (
    {"op": "d"},
    {"op": "t"},
    {"op": "x"},
    {"after": None},
    {"after": {}},
    {"after": {"id": 1, "other": 2}},
    {"after": {"note": "a", "id": 1}},
    {"ts_us": -1},
)


def event(chance: random.Random) -> bytes | None:
    row = {"id": chance.randrange(9), "note": chance.choice(CELLS)}
    envelope = {"op": chance.choice("rcu"), "source": {}, "after": row, "ts_us": 7}
    if chance.random() < 0.05:
        envelope |= chance.choice(ODD_FIELDS)
    value = json.dumps(envelope).encode()
    return chance.choice((None, b"", value[:-1])) if chance.random() < 0.02 else value


def records(chance: random.Random) -> pa.RecordBatch:
    usual = json.dumps({"id": "bigint", "note": chance.choice(KINDS)}).encode()
    rows = []
    for offset in range(chance.randrange(1, 8)):
        header = chance.choice((None, b"{", b"{}")) if chance.random() < 0.05 else usual
        rows.append((0, offset, 1, b"key", event(chance), [(COLUMNS_HEADER, header)]))
    return pa.RecordBatch.from_struct_array(pa.array(rows, pa.struct(RAW)))


def described(change: Change) -> tuple[object, ...]:
    without_form = msgspec.structs.replace(change, form=None)
    return msgspec.json.encode(without_form), change.form.kinds, change.form.guessed


@pytest.mark.parametrize("seed", seeds(3, short=1))
def test_alike_records_give_the_same_changes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(seed)
    together = ChangeParser(None, "orders", NO_REGISTRY)
    singly = ChangeParser(None, "orders", NO_REGISTRY)
    monkeypatch.setattr(singly, "_read_alike", lambda *_: None)
    for _ in range(500):
        declared = chance.choice(({}, {}, {"note": "text"}))
        together.use(declared, has_fields=True)
        singly.use(declared, has_fields=True)
        raw = records(chance)
        assert list(map(described, together.parse(raw))) == list(map(described, singly.parse(raw)))
