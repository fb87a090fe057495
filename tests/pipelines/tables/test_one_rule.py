"""A value means the same to every reader, whatever came before it. No test here has a cluster."""

from __future__ import annotations

import json
import re
from collections import Counter
from decimal import Decimal

import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftlog import ClientError
from raftlog.base.text.exact_json import loads
from raftlog.pipelines.tables.formats.rule import Change, Field, Source, decide, type_for
from raftlog.pipelines.tables.formats.summary import Summary
from raftlog.pipelines.tables.formats.types import JSON, UNKNOWN
from raftlog.pipelines.tables.writing import Rows
from tests.pipelines.tables import messy_streams as messy
from tests.pipelines.tables.messy_streams import exact_sum, number_of, parsed, streams
from tests.pipelines.tables.readers import Readers

PRICES = ['{"v": 10}', '{"v": 20}', '{"v": "12.50"}', '{"v": 30}', '{"v": "100"}']
FLAT = streams(is_nested=False) | streams(kinds=messy.NUMBER_KINDS, is_nested=False)
SIZES = st.integers(1, 4)


def summary_of(records):
    return Summary.of(list(map(loads, records)))


@given(streams(), streams(), streams())
def test_summaries_merge_like_sets(first, second, third):
    a, b, c = map(summary_of, (first, second, third))
    assert a | b == b | a == summary_of(first + second)
    assert (a | b) | c == a | (b | c)
    assert a | a == a == Summary.from_json(json.loads(json.dumps(a.to_json())))


doubles = st.floats(allow_nan=False, allow_infinity=False) | st.decimals(-999, 999, places=2).map(
    float
)
in_quotes = (st.integers(-(2**64), 2**64) | st.decimals(-(10**9), 10**9, places=8)).map(str)


@given(st.one_of(*(st.lists(each, min_size=2) for each in (doubles, in_quotes))))
@example([0.5, 0.25, 12.5, 0.1 + 0.2, 0.01 + 0.02 + 0.003])
@example(["9007199254740992", "9007199254740993", str(2**63 - 1), str(2**63), "1.5", "1.50"])
def test_cells_have_the_summary_of_their_values(values):
    summary = summary_of([json.dumps(values[0])])
    for count, value in enumerate(values[1:], 2):
        summary = summary.with_cells(pa.array([value]))
        assert summary == summary_of(map(json.dumps, values[:count]))


def test_a_summary_of_a_later_version_is_refused():
    with pytest.raises(ValueError, match="unknown version"):
        Summary.from_json({"version": 2})


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ("null", UNKNOWN),
        ('true, "n/a"', pa.bool_()),
        ('1, "2", ""', pa.int64()),
        ('1, "12.50"', pa.float64()),
        ('1, "NaN"', pa.float64()),
        ("1, 1.0", pa.float64()),
        ("9223372036854775808", pa.decimal128(38, 0)),
        ("9007199254740993, 1.5", pa.decimal128(38, 1)),
        ("1e400", pa.string()),
        ('"9", "10", "n/a"', pa.string()),
        ('101, 102, "12B"', pa.string()),
        ('5, "007"', pa.string()),
        ("true, 1", pa.string()),
        ('{"a": null}, {"a": 1}, {}', pa.struct({"a": pa.int64()})),
        ("[], [1], [2.5]", pa.list_(pa.float64())),
        ('{"a": 1}, "open"', JSON),
        (", ".join(f'{{"k{n}": 1}}' for n in range(201)), JSON),
    ],
    ids=lambda each: str(each)[:30],
)
def test_the_table_of_the_manual(values, kind):
    records = [{"v": value} for value in loads(f"[{values}]")]
    assert type_for(Summary.of(records))["v"].type == kind


def test_a_decision_keeps_widens_or_stops():
    field = Field(pa.struct({"id": pa.int64()}), declared=frozenset({("id",)}))
    field = decide(field, summary_of(['{"id": "x", "v": 1}'])).field
    assert (field.source(("id",)), field.source(("v",))) == (Source.DECLARED, Source.GUESSED)
    assert decide(field, summary_of(['{"v": "2"}']))[1:] == ((), ())

    word = summary_of(['{"v": "12B"}'])
    change = Change(("v",), pa.int64(), pa.string())
    assert decide(field, word)[1:] == ((change,), ())
    stop = decide(field, word, allows=lambda _: False)
    assert (stop.field.type, *stop[1:]) == (field.type, (), (change,))


def plain(value, kind):
    """Return a cell as `parsed` would, without its null fields."""
    if value is None:
        return None
    if kind == JSON:
        return without_nulls(parsed(value))
    if pa.types.is_struct(kind):
        return without_nulls({each.name: plain(value[each.name], each.type) for each in kind})
    if pa.types.is_list(kind):
        return [plain(each, kind.value_type) for each in value]
    return Decimal(repr(value)) if type(value) is float else value


def without_nulls(value):
    if type(value) is dict:
        return {name: without_nulls(each) for name, each in value.items() if each is not None}
    return list(map(without_nulls, value)) if type(value) is list else value


def rows_of(table):
    kind = pa.struct(each for each in table.schema if each.name in ("v", "w"))
    return [plain(row, kind) for row in table.select(kind.names).to_pylist()]


@given(streams(), SIZES, SIZES, st.randoms())
@example(PRICES, 1, 1, None)
def test_every_reader_gives_the_same_values(tmp_path_factory, records, chunk_rows, sample, random):
    whole = Readers(*records).read()
    expected = rows_of(whole)
    assert whole["_error"].null_count == len(records)
    for record, row, kept in zip(records, expected, whole["_raw_value"].to_pylist(), strict=True):
        assert kept == record.encode() if kept else row == without_nulls(parsed(record))

    order = list(range(len(records)))
    if random:
        random.shuffle(order)
    topic = Readers(*(records[index] for index in order), chunk_rows=chunk_rows)
    path = tmp_path_factory.mktemp("export") / "t.parquet"
    for table in (
        topic.read(sample=sample),
        topic.sql("from t", sample=sample),
        topic.exported(path, sample=sample),
    ):
        assert rows_of(table) == [expected[index] for index in order]
        assert table["_error"].null_count == len(records)


@given(streams())
@example(['{"v": "n/a", "w": 1}', '{"v": "12.50", "w": "12B"}', '{"v": 1.50, "w": 2}'])
def test_written_rows_have_the_original_values_unless_their_cells_have_changed(records):
    def written(table):
        rows = Rows(table.to_reader(), None, warn=pytest.fail)
        return [without_nulls(parsed(each.value)) for each in rows.records()]

    table = Readers(*records).read()
    expected = [without_nulls(parsed(each)) for each in records]
    assert written(table) == expected
    masked = table.set_column(table.schema.get_field_index("v"), "v", [["***"] * len(table)])
    assert written(masked) == [each | {"v": "***"} for each in expected]


def numbers_and_words(records):
    numbers = []
    words = {}
    for offset, record in enumerate(records):
        try:
            numbers.append(number_of(parsed(record)["v"]))
        except ValueError as error:
            words[offset] = str(error).lower()
    return [each for each in numbers if each is not None], words


def assert_close(found, expected, *, largest):
    """A double is exact up to its own digits, and every other type is exact."""
    if type(found) is float:
        assert abs(Decimal(found) - expected) <= largest * Decimal("1e-14")
    else:
        assert Decimal(found) == expected


@given(FLAT, SIZES, SIZES)
@example(PRICES, 1, 2)
@example([*PRICES[:2], '{"v": "free"}', *PRICES[2:]], 1, 2)
def test_sql_computes_as_python_does(records, chunk_rows, sample):
    topic = Readers(*records, chunk_rows=chunk_rows)
    numbers, words = numbers_and_words(records)
    if not numbers:
        return
    text = "select sum(v), min(v + 0), count(v + 0) from t"
    if words or Decimal("1e400") in numbers:
        with pytest.raises(ClientError, match="is no number") as failure:
            topic.sql(text, sample=sample)
        quoted = str(failure.value).split('"')[1].lower()
        assert quoted in [*words.values(), "1e+400", "1e400"]
        return
    total, least, count = (each[0].as_py() for each in topic.sql(text, sample=sample).columns)
    largest = max(map(abs, numbers))
    assert_close(total, exact_sum(numbers), largest=largest)
    assert_close(least, min(numbers), largest=largest)
    assert_close(
        *topic.column("select max(v) from t", sample=sample), max(numbers), largest=largest
    )
    assert count == len(numbers)


@settings(max_examples=settings().max_examples // 2)
@given(streams(kinds=messy.NUMBER_KINDS, is_nested=False))
@example(['{"v": 9007199254740993}', '{"v": 0.5}'])
@example(['{"v": 9007199254740993}', '{"v": 0.5}', '{"v": "n/a"}'])
@example(['{"v": 10000000000000000000007}', '{"v": 1}'])
@example(['{"v": "9"}', '{"v": "10"}'])
@example(['{"v": 3.141592653589793238462}', '{"v": "10"}', '{"v": 9007199254740993}'])
@example(['{"v": 3.141592653589793238462}', '{"v": "n/a"}'])
def test_a_local_file_computes_like_a_topic(tmp_path_factory, records):
    numbers, _ = numbers_and_words(records)
    if not numbers:
        return
    folder = tmp_path_factory.mktemp("files")
    (folder / "t.jsonl").write_text("\n".join(records))
    cells = (re.search(r'"v": (?:null|([^,}]+))', each)[1] or "" for each in records)
    (folder / "t.csv").write_text("id,v\n" + "".join(f"1,{each}\n" for each in cells))
    for file in folder.iterdir():
        text = "select sum(v), max(v), count(v + 0) from {}"
        try:
            row = Readers().sql(text.format(f"'{file}'"))
        except ClientError as error:
            advice = re.search(r"To round them, read the file with (.*)", str(error))
            assert advice
            assert "3.141592653589793238462" in file.read_text()
            assert len(Readers().sql(f"select v from {advice[1]}")) == len(records)
            continue
        total, most, count = (each[0].as_py() for each in row.columns)
        largest = max(map(abs, numbers))
        assert_close(total, exact_sum(numbers), largest=largest)
        # 0.10000000000000001 is the double 0.1, printed with 17 digits.
        assert Decimal(str(most)) == max(numbers) or f"{most:.17g}" == str(max(numbers))
        assert count == len(numbers)


@settings(max_examples=settings().max_examples // 2)
@given(streams(kinds=[*messy.NUMBER_KINDS, messy.words], is_nested=False), SIZES, SIZES)
@example(PRICES, 1, 1)
@example(['{"v": "free"}', '{"v": 10.5}'], 4, 1)
def test_a_continuous_query_computes_as_python_does(records, chunk_rows, first_count):
    records = ['{"v": 1}', *records]
    numbers, words = numbers_and_words(records)
    if max(map(abs, numbers)) > 10**15 and any("3.14159" in each for each in records):
        return  # No type has that many digits, so the query stops.
    topic = Readers(*records, chunk_rows=chunk_rows)
    rows, failures = topic.followed("select sum(v), count(v + 0) from t", first_count=first_count)
    assert failures.keys() == words.keys()
    assert all(words[offset] in reason.lower() for offset, reason in failures.items())
    assert_close(rows[0][0].as_py(), exact_sum(numbers), largest=max(map(abs, numbers)))
    assert rows[1][0].as_py() == len(numbers)


@settings(max_examples=settings().max_examples // 2)
@given(streams(), SIZES, SIZES, st.sampled_from(["", "order by v"]))
def test_a_continuous_query_that_computes_nothing_sets_no_record_aside(
    records, chunk_rows, first, order
):
    topic = Readers(*records, chunk_rows=chunk_rows)
    rows, failures = topic.followed(f"select v from t {order}", first_count=first)
    assert (len(rows), failures) == (len(records), {})


@settings(max_examples=settings().max_examples // 2)
@given(streams(), SIZES, SIZES, st.sampled_from(["*", "v", "v as w, _offset + 1 as v"]))
@example(['{"v": 49}', '{"v": "NA"}', '{"v": "DE"}'], 1, 1, "v")
@example(['{"v": 10}', '{"v": "1.10"}', '{"v": "1.2.3"}'], 1, 2, "v as w, _offset + 1 as v")
@example(['{"v": 0.5}', '{"v": "n/a"}', '{"v": NaN}'], 1, 1, "*")
def test_the_target_of_a_continuous_query_has_the_rows_of_a_single_run(
    records, chunk_rows, first_count, columns
):
    topic = Readers(*records, chunk_rows=chunk_rows)
    text = f"select {columns} from t where _offset >= 0"
    found = topic.target(text, first_count=first_count).read()
    assert not any("is null among" in each for each in topic.warnings)
    assert str(rows_of(found)) == str(rows_of(topic.sql(text)))


@pytest.mark.parametrize(
    ("text", "header"),
    [
        ("select v, v + 1 next from t", b"next=long"),
        ("select v as w from t", b""),
        ("select * replace (v::bigint as v) from t", b"v=long"),
        ("select n as v from (select 2 * v n, _timestamp from t)", b"v=long"),
    ],
)
def test_the_header_of_a_target_names_all_but_the_guessed_fields(text, header):
    target = Readers.of(1).target(text)
    assert target.records[0]["headers"] == [("raftlog.types", header)]


def test_a_type_that_a_header_has_named_stays_in_the_header():
    topic = Readers()
    topic.send({"id": 1, "v": 1.5}, headers={"raftlog.types": b"v=decimal(38,2)"})
    target = topic.target("from t")
    assert target.records[0]["headers"] == [("raftlog.types", b"v=decimal(38,2)")]
    for latest in (False, "rows"):
        assert target.read(latest=latest).column_names[:2] == ["id", "v"]


@pytest.mark.parametrize(
    "values", [(49, "NA", 50), (10, "12.50"), ("a", 5), (True, "n/a"), (49, "DE"), (1, [2])]
)
@pytest.mark.parametrize("text", ["from t", "select v as w from t"])
def test_a_field_that_earlier_rows_have_named_follows_the_rule(values, text):
    """0.9.0 named all fields, and a changed query may copy one that it has computed."""
    topic = Readers.of(*values, chunk_rows=1)
    target = topic.target(text, named={"v", "w"})
    assert all(each["headers"][0][1] for each in target.records)
    assert rows_of(target.read()) == rows_of(topic.sql(text))


def test_a_continuous_query_ignores_an_unused_field_without_a_value():
    topic = Readers({"v": 1}, {"v": "n/a", "user": {"name": None}}, {"v": 3}, chunk_rows=1)
    assert topic.target("select v + 1 n from t").read()["n"].to_pylist() == [2, None, 4]


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ((10**12, "n/a"), "select v as _timestamp, 1 n from t"),
        (("a", 5), "from t union all by name select 'z' v, _timestamp from t"),
    ],
)
def test_a_stray_value_in_a_field_that_is_cast_sets_no_record_aside(values, text):
    topic = Readers.of(*values, chunk_rows=1)
    assert len(topic.target(text).records) == len(topic.sql(text))


def test_a_subquery_in_a_filter_changes_no_copied_value():
    topic = Readers.of(49, "NA", "DE", chunk_rows=1)
    target = topic.target("select v from t where _offset in (from range(3))")
    assert sorted(target.read()["v"].to_pylist()) == ["49", "DE", "NA"]


@pytest.mark.parametrize(
    ("values", "text"),
    [
        (["NaN", "1.5"], "select v from {}"),
        (["-Infinity", "6e23"], "select v from {}"),
        (['[{"a": [0.5, 9007199254740993]}]', "[]", "null"], "select v from {}"),
        (["12345678901234.5678", "1.5"], "select v from {}"),
        (['[{"a": 0.12345678901234567891}]', '[{"a": 2}]'], "select v from {}"),
        (["0.30000000000000004", "0.10000000000000001"], "select v from {}"),
        (['"10"', '"n/a"', '"9"'], "select v || '!' from {} order by v"),
    ],
)
def test_a_local_file_has_the_values_of_a_topic(tmp_path, values, text):
    records = [f'{{"v": {value}}}' for value in values]
    (file := tmp_path / "t.jsonl").write_text("\n".join(records))
    topic = Readers(*records)
    assert str(topic.column(text.format(f"'{file}'"))) == str(topic.column(text.format("t")))


@pytest.mark.parametrize(
    ("values", "text", "expected"),
    [
        ([49, "DE", 50], "select v from t where v is not null", ["49", "DE", "50"]),
        ([True, "n/a", False], "select v from t where v", [True]),
        (
            [1, "n/a", "2.5"],
            "select v from t where v > 0",
            [1, 2.5],
        ),
    ],
)
def test_a_field_that_a_continuous_query_tests_follows_the_rule(values, text, expected):
    topic = Readers.of(*values, chunk_rows=1)
    assert topic.target(text).read()["v"].to_pylist() == topic.column(text) == expected


@pytest.mark.parametrize("condition", ["true", "k is not null"])
def test_a_later_value_changes_no_key_of_a_target(condition):
    topic = Readers.of(7, "7", 7.5, "A7", 7, chunk_rows=1)
    target = topic.target(f"select v k from t where {condition}", key=["k"])
    assert [each["key"] for each in target.records] == [b"7", b"7", b"7.5", b"A7", b"7"]


@pytest.mark.parametrize("key", [["k"], ["k", "one"]])
@pytest.mark.parametrize("used", ["2 * v", "v % 2", "v > 0", "abs(v)", "v in (7, 8)"])
@pytest.mark.parametrize("other", [7.5, "7.5", 2**64])
def test_a_key_that_is_computed_with_takes_any_number(key, used, other):
    topic = Readers.of(7, other, 7, chunk_rows=1)
    text = f"select v k, 1 one, {used} n from t"
    target = topic.target(text, key=key)
    first, _, last = (each["key"] for each in target.records)
    assert first == last
    assert target.read()["n"].to_pylist() == topic.sql(text)["n"].to_pylist()


@pytest.mark.parametrize(
    "text",
    [
        "select v, _offset from t union all select v, _offset from t where _offset > 0",
        "select * from t union all select * from t where _offset > 0",
        "select v, _offset from t union all by name select _offset, v from t",
    ],
)
def test_a_union_copies_a_field_that_has_its_own_column(text):
    topic = Readers.of(49, "NA", "DE", chunk_rows=1)
    assert sorted(topic.target(text).read()["v"].to_pylist()) == sorted(topic.column(text))


def test_a_union_with_another_column_follows_the_rule():
    topic = Readers.of(49, "n/a", "2.5", chunk_rows=1)
    text = "select v, _offset from t union all select 0.5, _offset from t"
    assert Counter(topic.target(text).read()["v"].to_pylist()) == Counter(topic.column(text))


def test_a_continuous_query_sorts_a_late_word_after_the_numbers():
    topic = Readers.of(100, "12B", 9, 20.5, chunk_rows=1)
    text = "select _offset n from t order by v"
    assert topic.followed(text) == (topic.sql(text), {})
    assert topic.column(text) == [2, 3, 0, 1]


def test_a_condition_takes_booleans_among_numbers():
    topic = Readers.of(True, 0, 1, False, "n/a")
    assert topic.column("select _offset from t where v") == [0, 2]
    assert topic.column("select _offset from t where not v") == [1, 3]


@pytest.mark.parametrize(
    ("text", "is_hidden"),
    [
        ("select * replace (md5(email) as email) from t", True),
        ("select * exclude (EMAIL) from t", True),
        ("select * exclude (t.email) from t", True),
        ("select * from (select t.* exclude (email) from t) where room > ''", True),
        ("select columns(lambda name: name <> 'email') from t", True),
        ("select * not like 'e%' from t", True),
        ("select * from t", False),
        ("select * exclude (_partition) from t", False),
        ("select * exclude (email) from t where _raw_value is not null", False),
    ],
)
def test_a_field_that_a_query_masks_is_not_in_the_bytes_of_its_rows(text, is_hidden):
    topic = Readers(
        '{"email": "ann@example.org", "room": 101}', '{"email": "bo@example.org", "room": "12B"}'
    )
    kept = b"".join(filter(None, topic.sql(text)["_raw_value"].to_pylist()))
    assert (b"ann@example.org" not in kept) == is_hidden


@pytest.mark.parametrize(
    ("values", "text", "expected"),
    [
        ([True, 0, 1, "n/a"], "select sum(v) from t", [2]),
        ([10001, "10002", 20001], "select _offset from t where v like '100%'", [0, 1]),
        ([10001, 2.5], "select length(v) from t", [5, 3]),
    ],
)
def test_the_type_that_an_error_proposes_reads_all_values(values, text, expected):
    topic = Readers.of(*values)
    with pytest.raises(ClientError) as raised:
        topic.sql(text)
    (kind,) = re.findall(r"--types \w+=(\w+)", str(raised.value))
    assert topic.column(text, types=[f"v={kind}"]) == expected
