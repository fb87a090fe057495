"""Version 1 of a capture's state. The sample never changes: later releases must read it."""

from pathlib import Path

import pytest

from raftlog.clients.records.captured.values import ValueType
from raftlog.pipelines.jobs.capture.encodings import JsonEncodings
from raftlog.pipelines.jobs.capture.options import slot_of
from raftlog.pipelines.jobs.capture.pgoutput import Transaction
from raftlog.pipelines.jobs.capture.state import LastRecord, Position, decode_state
from raftlog.pipelines.jobs.capture.topics import checksum_of
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

SAMPLE = Path(__file__).with_name("capture-1") / "records.tsv"
VALUES = dict(line.split(b"\t") for line in SAMPLE.read_bytes().splitlines())


def test_the_state():
    state = decode_state("_capture.shop", VALUES | {b"later": b"a key of a later release"})
    assert (state.identity.generation, state.identity.timelines) == (3, ((1, 50331808),))
    last = Transaction(70709000, 736, 1798559873980267)
    assert state.position == Position(70707952, 26558080, last, 20000)
    assert state.tables["public.orders"].request_id == "9f2c"
    table = state.tables["public.orders"]
    assert (table.snapshot, table.last_key, table.hidden) == ("running", ("41",), ("card",))
    assert (table.shape.columns[2].name, table.shape.files) == ("card", {16385: 16385})

    # Another checksum would look like a lost record, and another form like a new key.
    checksum = checksum_of(b'{"id":1}', b"{}")
    assert state.last_records == {table.topic: {0: LastRecord(5, checksum)}}
    encoding = JsonEncodings().of(table.topic, {"id": ValueType("integer", "int4")}, table.key)
    assert encoding.key_form == table.key_form


def test_the_names_of_slots():
    assert (slot_of("shop"), slot_of("Shop-2")) == ("raftlog_shop", "raftlog_shop_2_4dd3631c")


@pytest.mark.parametrize(
    ("changed", "problem"),
    [({b"identity": b'{"version":2}'}, "newer raftlog"), ({b"position": b"["}, "not written by")],
)
def test_an_unknown_value_is_not_taken_for_a_missing_one(changed, problem):
    with pytest.raises(PossibleLoss, match=problem):
        decode_state("_capture.shop", VALUES | changed)
