"""The types of a running query follow its records."""

from __future__ import annotations

import json
import re
import shlex
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest

import raftlog
from raftlog import Record
from raftlog.pipelines.jobs.runtime.work import PossibleLoss
from tests.pipelines.jobs.query import judge
from tests.pipelines.jobs.query.runs import BY_MINUTE, MINUTE_MS, TEN_MS, Pipeline, at
from tests.pipelines.jobs.query.test_formats import ALL, once
from tests.pipelines.tables.test_read import write

TOTAL = "select sum(amt) n from {topic}"
ACCEPT = (*BY_MINUTE, "--accept-change")
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 8))]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def avro(name: str, kind: str = "long", **more: Any) -> str:
    return json.dumps(
        {"type": "record", "name": "P", "fields": [{"name": name, "type": kind, **more}]}
    )


def proto(name: str) -> str:
    return f'syntax = "proto3"; message P {{ int64 {name} = 1; }}'


def send_with(pipeline: Pipeline, schema: str, **row: Any) -> None:
    file = Path("p.avsc" if schema.startswith("{") else "p.proto")
    file.write_text(schema)
    rows = pa.Table.from_pylist([row | {"_timestamp": judge.time_of(TEN_MS)}])
    write(pipeline.source, rows, registry="local", schema=file)


def without_nulls(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {name: without_nulls(each) for name, each in sorted(value.items()) if each is not None}


def drifting(random: Random, age: int) -> Record:
    """Return a record whose fields have more forms with each age."""

    def one_of(*values: Any) -> Any:
        return random.choice(values[: age + 1])

    return at(
        0,
        random.randrange(3),
        ms=one_of(random.randrange(9), 950.5, 2**40, None),
        late=one_of(None, None, 10, 9.25),
        page=one_of("/a", "/b", 404, None),
        user={"id": one_of(1, 2, 2.5), "extra": one_of(1, 1, [1], {"a": 1})},
        **one_of({}, {"tags": []}, {"tags": [1]}, {"tags": [0.5], f"f{random.randrange(3)}": True}),
    )


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("query", "options"),
    [
        (
            "select count(*) n, sum(ms * user.id) s, max(late) l, count(distinct page) p "
            "from {topic}",
            BY_MINUTE,
        ),
        ("select * exclude (page), 2 * ms twice from {topic} where user.id > 0", ()),
    ],
)
def test_it_equals_the_ordinary_query(
    pipeline: Pipeline, query: str, options: tuple[str, ...], seed: int
) -> None:
    random = Random(seed)
    for age in range(4):
        pipeline.send(*(drifting(random, age) for _ in range(random.randrange(4, 12))))
        pipeline.run(query, *options)

    def fields(row: judge.Row) -> Any:
        return without_nulls(
            {name: row[name] for name in row if not name.startswith(("_", "window"))}
        )

    rows = judge.latest_rows_in(pipeline.read()) if options else pipeline.rows()
    judge.assert_same_rows(
        map(fields, rows), map(fields, once(query.format(topic=pipeline.source)))
    )


def test_a_star_keeps_a_number_and_a_word_of_one_step(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=0, empty=None))
    pipeline.run("select * from {topic}")
    rows = [{"id": 1, "empty": each, "new": each, "inner": {"n": [each]}} for each in (3, "x", "y")]
    pipeline.send(*(at(0, **row) for row in rows))
    pipeline.run("select * from {topic}")
    assert sorted(pipeline.rows(), key=lambda row: (row["id"], str(row["empty"])))[1:] == rows


def test_the_readers_of_a_target_get_a_late_word(pipeline: Pipeline) -> None:
    for code in (49, "NA", "DE"):
        pipeline.send(at(0, code=code))
        pipeline.run("select * from {topic}")
    codes = raftlog.read(pipeline.target, timeout_s=30).read_all()["code"]
    assert sorted(codes.to_pylist()) == ["49", "DE", "NA"]


def test_a_fraction_keeps_an_earlier_long_exact(pipeline: Pipeline) -> None:
    for amount in (2**60 + 1, 0.5):
        pipeline.send(at(0, amt=amount))
        pipeline.run(TOTAL, *BY_MINUTE)
    row = json.loads(pipeline.read()[-1].value(), parse_float=Decimal)
    assert row["n"] == 2**60 + Decimal("1.5")

    pipeline.send(at(1, amt=1e300))
    advice = re.search(r"--types .* --accept-change", pipeline.run(TOTAL, *BY_MINUTE, status=1))
    assert advice
    assert "lacks 1 record" in pipeline.run(TOTAL, *BY_MINUTE, *shlex.split(advice[0]), status=1)
    assert pipeline.counts()["10:01"] == 1e300


@pytest.mark.parametrize("amounts", [(2**53 + 1, 0.5), (0.5, 2**53 + 1)])
def test_a_view_keeps_a_long_and_a_fraction_exact(
    pipeline: Pipeline, amounts: tuple[float, float]
) -> None:
    for key, amount in enumerate(amounts):
        pipeline.send(Record({"amt": amount}, key=str(key)))
        pipeline.run("select sum(amt) n from {topic}", "--latest-rows", pipeline.source)
    row = json.loads(pipeline.read()[-1].value(), parse_float=Decimal)
    assert row["n"] == 2**53 + Decimal("1.5")


def test_a_word_for_no_value_is_null_among_the_booleans_of_a_view(pipeline: Pipeline) -> None:
    query = "select count(paid) n, bool_and(paid) are_paid from {topic}"
    for key, paid in enumerate([True, "n/a", True]):
        pipeline.send(Record({"paid": paid}, key=str(key)))
        pipeline.run(query, "--latest-rows", pipeline.source)
    assert json.loads(pipeline.read()[-1].value()) == {"n": 2, "are_paid": True}


def test_a_view_that_needs_numbers_stops_at_a_word(pipeline: Pipeline) -> None:
    words = "select max(amt) n from {topic}", "--latest-rows", pipeline.source
    pipeline.send(Record({"amt": "open"}, key="a"), Record({"amt": "closed"}, key="b"))
    pipeline.run(*words)
    pipeline.send(Record({"amt": 9}, key="c"))
    refusal = pipeline.run(*words, status=1)

    advice = re.search(r"--types \S*amt=string\S* --accept-change", refusal)
    assert advice
    pipeline.run(*words, *shlex.split(advice[0]))
    assert json.loads(pipeline.read()[-1].value()) == {"n": "open"}


def test_a_stray_word_leaves_numbers_as_they_are(pipeline: Pipeline) -> None:
    query = "select max(amt) n from {topic}"
    pipeline.send(at(0, amt=9))
    pipeline.run(query, *BY_MINUTE)
    pipeline.send(at(0, amt="oops"), at(0, amt=10.5))
    assert "lacks 1 record" in pipeline.run(query, *BY_MINUTE, status=1)
    assert pipeline.counts() == {"10:00": 10.5}


@pytest.mark.parametrize("is_nested", [pytest.param(True, marks=pytest.mark.soak), False])
def test_names_that_are_data_are_passed_on(pipeline: Pipeline, is_nested: bool) -> None:
    carts = [{Random(number).randbytes(16).hex(): 1} for number in range(230)]
    values: list[Any] = [{"cart": each} for each in carts] if is_nested else carts
    for part in (values[:1], values[1:-1], values[-1:]):
        pipeline.send(*(at(0, **each) for each in part))
        pipeline.run(ALL)
    judge.assert_same_rows(map(without_nulls, pipeline.rows()), values)


def test_json_becomes_avro_and_an_int_a_long(pipeline: Pipeline) -> None:
    pipeline.send(at(0, amt=1))
    pipeline.run(TOTAL, *BY_MINUTE)
    send_with(pipeline, avro("amt", "int"), amt=2)
    pipeline.run(TOTAL, *BY_MINUTE)
    assert pipeline.counts() == {"10:00": 3}

    other = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}b").create()
    for kind, amount in (("int", 1), ("long", 2**20)):
        send_with(other, avro("amt", kind), amt=amount)
        other.run("select sum(amt * amt) n from {topic}", *BY_MINUTE)
    assert other.counts() == {"10:00": 2**40 + 1}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(avro("amt"), avro("amount", aliases=["amt"]), marks=pytest.mark.soak),
        (proto("amt"), proto("amount")),
    ],
    ids=["avro", "protobuf"],
)
def test_a_renaming_stops_a_running_query(pipeline: Pipeline, old: str, new: str) -> None:
    send_with(pipeline, old, amt=30)
    unsent = [new]

    def is_stopped() -> bool:
        if unsent and pipeline.has_caught_up():
            send_with(pipeline, unsent.pop(), amount=5)
        return not unsent and pipeline.has_caught_up()

    with pytest.raises(PossibleLoss, match="renamed amt to amount"):
        pipeline.follow(TOTAL, is_stopped, window_ms=MINUTE_MS)
    assert pipeline.counts() == {"10:00": 30}
    pipeline.run(TOTAL.replace("amt", "amount"), *ACCEPT)
    assert pipeline.counts() == {"10:00": 35}


def test_a_star_follows_a_renaming(pipeline: Pipeline) -> None:
    for name in ("amt", "amount"):
        send_with(pipeline, proto(name), **{name: 1})
        pipeline.run(ALL)
    judge.assert_same_rows(pipeline.rows(), [{"amt": 1}, {"amount": 1}])


def test_the_loss_of_a_field_is_accepted_once(pipeline: Pipeline) -> None:
    query = "select count(*) + sum(amt) n from {topic}"
    send_with(pipeline, avro("amt"), amt=30)
    pipeline.run(query, *BY_MINUTE)
    send_with(pipeline, avro("other", default=0), other=5)
    assert "the query uses amt" in pipeline.run(query, *BY_MINUTE, status=1)
    pipeline.run(query, *ACCEPT)
    send_with(pipeline, avro("other", default=0), other=5)
    pipeline.run(query, *BY_MINUTE)
    assert pipeline.counts() == {"10:00": 33}


def test_a_renamed_column_of_a_captured_table_stops_the_query(pipeline: Pipeline) -> None:
    for name, status in (("amt", 0), ("amount", 1)):
        headers = {"raftlog.columns": json.dumps({name: "integer"})}
        pipeline.send(Record({"after": {name: 1}}, headers=headers))
        printed = pipeline.run("select after.amt n from {topic}", status=status)
    assert "the query uses after.amt" in printed
    pipeline.run("select coalesce(after.amount, after.amt) n from {topic}", "--accept-change")
    assert pipeline.rows() == [{"n": 1}] * 2


def test_a_column_that_old_events_lack_is_not_gone_until_it_is_dropped(pipeline: Pipeline) -> None:
    def event(minute: int, name: str) -> Record:
        headers = {"raftlog.columns": json.dumps({name: "integer"})}
        return Record(
            {"after": {name: 1}},
            headers=headers,
            partition=minute % 2,
            timestamp_ms=at(minute).timestamp_ms,
        )

    query = "select after.amount n from {topic}"
    pipeline.send(event(1, "amt"), event(2, "amount"))
    pipeline.run(query)
    pipeline.send(event(3, "other"))
    assert "the query uses after.amount" in pipeline.run(query, status=1)


def test_earlier_windows_get_their_words_back(pipeline: Pipeline) -> None:
    query = "select code, count(*) n from {topic} group by code"
    for minute, codes in enumerate([(49,), (49, "NA", None), (33,), ("DE",)]):
        pipeline.send(*(at(minute, code=code) for code in codes))
        printed = pipeline.run(query, *BY_MINUTE, "--key", "code")
    assert "code has become text" in printed
    rows = judge.latest_rows_in(pipeline.read())
    assert {(row["window_start"][15], row["code"], row["n"]) for row in rows} == {
        ("0", "49", 1),
        *(("1", code, 1) for code in ("49", "NA", None)),
        ("2", "33", 1),
        ("3", "DE", 1),
    }
    assert "become text" not in pipeline.run(query, *BY_MINUTE, "--key", "code")
