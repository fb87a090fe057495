"""How a chaos run finds the records of a program, and what it says about them."""

from __future__ import annotations

import sys
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.program.arrivals import PrintedIds, Query, fields_with, id_in
from raftlog.ops.chaos.program.feed import Examples
from raftlog.ops.chaos.program.ledger import (
    LOST,
    REORDERED,
    REPEATED,
    Arrival,
    Expected,
    Finding,
    findings_in,
)
from raftlog.ops.chaos.program.plan import ONE_WORD, Program
from raftlog.ops.chaos.program.traffic import Commit, Traffic
from raftlog.ops.chaos.program.verdict import examples_of
from raftlog.ops.chaos.scenario_keys import PROGRAM_KEYS
from raftlog.ops.chaos.timeline import PROGRAM_LANE, REQUESTS_LANE, Band, Fault

PIPE = {"input": "orders", "output": "invoices"}


@given(
    st.lists(st.tuples(st.integers(0, 5), st.integers(0, 1)), max_size=12),
    st.lists(st.tuples(st.integers(0, 7), st.integers(0, 1)), max_size=16),
)
def test_losses_and_repeats_are_those_of_a_count(sent, arrived):
    expected = [Expected(str(id_), 0, partition) for id_, partition in sent]
    arrivals = [Arrival(str(id_), 0, partition) for id_, partition in arrived]
    wanted = Counter(each.id for each in expected)
    known = Counter(each.id for each in arrivals if each.id in wanted)
    found = findings_in(expected, arrivals)
    assert Counter(each.record.id for each in found if each.kind == LOST) == wanted - known
    assert Counter(each.record.id for each in found if each.kind == REPEATED) == known - wanted


@given(st.permutations(range(8)), st.integers(1, 3), st.integers(1, 3))
def test_only_records_that_share_both_partitions_must_keep_their_order(order, inputs, outputs):
    expected = [Expected(str(number), 0, number % inputs) for number in range(8)]
    arrivals = [Arrival(str(number), 0, number // 2 % outputs) for number in order]
    routes = {}
    for number in order:
        routes.setdefault((number % inputs, number // 2 % outputs), []).append(number)
    is_in_order = all(each == sorted(each) for each in routes.values())
    assert {each.kind for each in findings_in(expected, arrivals)} == (
        set() if is_in_order else {REORDERED}
    )
    # A consumer that starts again repeats records, which is no change of their order.
    again = [Arrival(each.id) for each in expected + expected]
    assert {each.kind for each in findings_in(expected, again)} == {REPEATED}


READ = Expected("7", 10.0, 2, 40)
PRINTED = Expected("7", 10.0)
AGAIN = Arrival("7", 13.0)
PASSED = {"commits": {2: [Commit(5.0, 40), Commit(11.0, 41)]}}
DROPPED = {"drop_times_s": [12.5]}


@pytest.mark.parametrize(
    ("finding", "kind", "facts", "cause"),
    [
        (Finding(LOST, READ), "held", PASSED, "commits an offset before"),
        (Finding(LOST, READ), "held", {}, None),
        (
            Finding(LOST, READ),
            "refused",
            PASSED | {"refusal_times_s": [10.5]},
            "a write has failed",
        ),
        (Finding(LOST, READ), "refused", PASSED | {"refusal_times_s": [11.5]}, "commits an offset"),
        (Finding(LOST, PRINTED), "held", {}, "before the broker has acknowledged"),
        (Finding(LOST, PRINTED), "down", {"acks": {"0"}}, "acks=0"),
        (
            Finding(REPEATED, READ, AGAIN),
            "dropped",
            DROPPED | {"has_plain_writes": 1},
            "idempotence",
        ),
        (Finding(REPEATED, READ, AGAIN), "dropped", DROPPED, None),
        (Finding(REPEATED, READ, AGAIN), "down", {}, "only a transaction"),
        (Finding(REPEATED, READ, AGAIN), "down", {"transactional_ids": {"t"}}, None),
        (Finding(REPEATED, READ, AGAIN), "down", PASSED, None),
    ],
)
def test_a_cause_needs_evidence(finding, kind, facts, cause):
    traffic = Traffic("orders", float)
    for name, value in facts.items():
        setattr(traffic, name, value)
    faults = [
        Fault("earlier", Band("program", "down", "", 1.0, 2.0)),
        Fault(
            "this", Band(PROGRAM_LANE if kind == "down" else REQUESTS_LANE, kind, "", 12.0, 12.8)
        ),
        Fault("later", Band("program", "down", "", 20.0, 21.0)),
    ]
    (bad,) = examples_of([finding, finding], Program(**PIPE), faults, traffic)
    assert bad.fault == "this"
    assert bad.cause is None if cause is None else cause in bad.cause


@pytest.mark.parametrize(
    ("name", "content", "field", "value"),
    [
        ("x.jsonl", b'{"total": 1.50}\n', None, b'{"total": 1.50}'),
        ("x.jsonl", b'\xef\xbb\xbf{"total": 1.50}\r\n\r\n', "id", b'{"total": 1.50, "id": 7}'),
        ("x.jsonl", '{"a": {"id": "x"}}\n'.encode("utf-16"), "a.id", b'{"a": {"id": "7"}}'),
        ("x.csv", b"id;name\r\n1;Ann\r\n", "id", b'{"id": "7", "name": "Ann"}'),
        ("x.txt", b"plain text\n", None, b"plain text"),
    ],
)
def test_an_example_gets_the_number(tmp_path, name, content, field, value):
    (tmp_path / name).write_bytes(content)
    examples = Examples(tmp_path / name, field)
    assert (len(examples), examples.value(0, 7)) == (1, value)
    assert id_in(b"7", value, field=field) == "7"


def test_the_field_with_the_ids_is_found():
    value = b'{"total": 9.5, "order": {"number": 7.0}}'
    assert list(fields_with({"7"}, value)) == ["order.number"]
    assert id_in(None, b"\xff", field="id") is id_in(None, value, field=None) is None


@pytest.mark.parametrize(
    ("pattern", "ids"), [(ONE_WORD, ["a", "b", "cd"]), (r"sent (\d+)", ["12"]), (r"\d+", ["12"])]
)
def test_only_complete_lines_have_ids(tmp_path, pattern, ids):
    printed = PrintedIds(pattern)
    path = tmp_path / "out"
    found = printed.take(path)
    for content in (b"a\r\nsent 12 to x\n b \nc", b"a\r\nsent 12 to x\n b \ncd\ne"):
        path.write_bytes(content)
        found += printed.take(path)
    assert found == ids


def test_a_query_that_fails_says_why():
    query = Query([sys.executable, "-c", "raise SystemExit('no such table')"])
    query.refresh()
    assert query.failure == "the command of --arrived has ended with 1: no such table"


@pytest.mark.parametrize(
    ("program", "says"),
    [
        ({"command": ["true"]}, "say where the program's records are"),
        ({"input": "a"}, "say where"),
        ({"output": "a", "arrived": ["true"]}, "say where"),
        ({"input": "a", "output": "a"}, "two topics"),
        ({"output": "a"}, "--printed"),
        (PIPE | {"command": ["python billing.py"]}, "give each word apart"),
        (PIPE | {"pattern": "x"}, "for a producer"),
        ({"output": "a", "printed": "x", "pattern": "("}, "no regular expression"),
        (PIPE | {"base_port": 65535}, "--base-port"),
        (PIPE | {"examples": __file__, "id": "id"}, "example 1 is no JSON object"),
    ],
)
def test_a_mistake_is_refused_before_the_run(program, says):
    with pytest.raises(InvalidArgument, match=says):
        make_options(program=program)


def test_an_option_overrides_the_scenario_file(tmp_path):
    path = tmp_path / "x.toml"
    path.write_text(
        'title = "t"\nwrites_resume_within_s = 9\nsteps = [{ do = "drop_answer" }]\n'
        '[program]\ninput = "a"\noutput = "b"\nin_order = true\n',
        encoding="utf-8",
    )
    options = make_options(str(path), program={"output": "c"})
    assert options.program == Program(input="a", output="c", in_order=True)
    assert set(PROGRAM_KEYS) == set(Program.__dataclass_fields__)
