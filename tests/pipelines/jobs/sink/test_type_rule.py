"""A table does not depend on the runs and batches in which its records came."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime
from decimal import Decimal
from itertools import chain, pairwise

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.pipelines.tables.lake_partitions import parse_partitions
from tests.pipelines.jobs.sink.in_memory import MemoryStore, MemoryTopic
from tests.pipelines.tables.messy_streams import NUMBER_KINDS, parsed, streams

both_kinds = pytest.mark.parametrize("upserts", [False, True], ids=["append", "upsert"])
# The records of each run have other kinds of values.
all_runs = st.lists(streams() | streams(kinds=NUMBER_KINDS), min_size=2, max_size=4)
chunk_sizes = st.sampled_from([1, 2, 100])


def values_of(value):
    """Return a cell or a parsed record, without the spelling of numbers and without null fields."""
    if isinstance(value, dict):
        return {name: values_of(each) for name, each in value.items() if each is not None}
    if isinstance(value, list):
        return list(map(values_of, value))
    if isinstance(value, str) and re.match(r"[\[{]|-?[0-9]+[.eE][-+0-9eE]+$", value):
        return values_of(parsed(value))  # `read` has a struct for an object with only nulls.
    if isinstance(value, str) and re.fullmatch("-?(0|[1-9][0-9]*)", value):
        return Decimal(value)
    if isinstance(value, bool):
        return ("boolean", value)
    return Decimal(repr(value)) if isinstance(value, float) else value


def cells_of(rows):
    names = [name for name in ("_offset", "v", "w") if name in rows.schema.names]
    return values_of(rows.select(names).to_pylist())


def types_of(rows):
    def unordered(kind):
        if pa.types.is_struct(kind):
            return {field.name: unordered(field.type) for field in kind}
        return [unordered(kind.value_type)] if pa.types.is_list(kind) else kind

    return unordered(pa.struct(rows.schema))


def kept_records(rows):
    return [each and values_of(parsed(each)) for each in rows["_raw_value"].to_pylist()]


def filled(topic, *types, **options):
    topic.sink(store := MemoryStore(), *types, **options)
    return store


@both_kinds
@given(runs=all_runs, chunk_rows=chunk_sizes)
@example(runs=[['{"v": 1}', '{"v": "NA"}'], ['{"v": "DE"}'], ['{"v": [1]}']], chunk_rows=1)
def test_several_runs_give_the_table_of_one_run_and_of_read(upserts, runs, chunk_rows):
    records = list(chain(*runs))
    topic = MemoryTopic(chunk_rows=chunk_rows)
    store = MemoryStore()
    for run in runs:
        topic.send(*run)
        topic.sink(store, upserts=upserts)
    rows = store.read()
    at_once = filled(MemoryTopic(*records), upserts=upserts).read()

    assert rows["_offset"].to_pylist() == list(range(len(records)))
    assert types_of(rows) == types_of(at_once)
    assert cells_of(rows) == cells_of(at_once)
    assert cells_of(rows) == cells_of(topic.read(latest="rows" if upserts else False))
    if "_raw_value" in rows.schema.names:
        for kept, record in zip(kept_records(rows), records, strict=True):
            assert kept in (None, values_of(parsed(record)))


@both_kinds
@given(runs=all_runs)
def test_each_row_gives_back_its_values(upserts, runs):
    """A column of JSON shows the values as they are, so all that a table has lost would show."""
    topic = MemoryTopic()
    store = MemoryStore()
    records = list(chain(*runs))
    keys = [number % 7 for number in range(len(records))]
    for run in runs:
        topic.send(*run, keys=keys[len(topic.records) :])
        topic.sink(store, upserts=upserts)
    topic.sink(store, "v=json", upserts=upserts)
    sent = [parsed(records[offset]).get("v") for offset in store.column("_offset")]
    assert len(sent) == (len(set(keys)) if upserts else len(records))
    assert values_of([each and parsed(each) for each in store.column()]) == values_of(sent)


@both_kinds
@pytest.mark.parametrize("cell", [None, 7], ids=["erased", "corrected"])
def test_a_cell_that_another_program_has_changed_stays_so(upserts, cell):
    store = filled(topic := MemoryTopic({"v": 10001, "w": "n/a"}, {"w": 3}), upserts=upserts)
    store.set_column("v", [cell, None])
    topic.send({"v": "01234", "w": "x"})
    topic.sink(store, upserts=upserts)
    assert store.column() == [cell and str(cell), None, "01234"]
    assert store.column("w") == ["n/a", "3", "x"]
    assert b"10001" not in b"".join(filter(None, store.column("_raw_value")))


def test_a_row_with_a_placeholder_keeps_its_words_and_its_earlier_value():
    topic = MemoryTopic({"v": 49, "w": "long"}, {"v": 33})
    topic.send({"v": "NA", "w": "__debezium_unavailable_value"}, keys=[0])
    store = filled(topic, upserts=True)
    topic.send({"v": "DE", "w": [1]})
    topic.sink(store, upserts=True)
    assert (store.column(), store.column("w")) == (["33", "NA", "DE"], [None, '"long"', "[1]"])


@both_kinds
@pytest.mark.parametrize(("later", "word"), [(b"json", '"DE"'), (b"string", "DE")])
def test_a_column_follows_a_header_that_names_json_or_text(upserts, later, word):
    """A continuous query or a view writes such headers when it meets a word among numbers."""
    topic = MemoryTopic()
    store = MemoryStore()
    for value, kind in (49, b"long"), ("DE", later):
        topic.send({"v": value}, headers={"raftlog.types": b"v=" + kind})
        topic.sink(store, upserts=upserts)
    assert store.column() == filled(topic, upserts=upserts).column() == ["49", word]
    assert topic.read()["v"].to_pylist() == ["49", word]


@pytest.mark.parametrize("table", ["partitioned", "old", "old with upserts"])
@given(runs=all_runs, way=st.sampled_from([0, -1]))
def test_a_table_that_cannot_widen_stops_with_advice_that_works(table, runs, way):
    options = {"upserts": table == "old with upserts"}
    if table == "partitioned":
        options["partition_by"] = parse_partitions(["v"])
    topic = MemoryTopic({"v": 1})
    store = filled(topic, **options)
    if table != "partitioned":
        store.forget_summaries()
    types = []
    for run in runs:
        topic.send(*run)
        for _ in range(10):
            try:
                topic.sink(store, *types, **options)
                break
            except ClientError as error:
                offset, ways = re.fullmatch(r"stopped .*?offset (\d+), (.*)", str(error)).groups()
            assert store.state.offsets == {0: int(offset)}
            advice = re.findall(r"(a new table [^:]*?)?--types '?([^ '=]+=[\w(,)]+)", ways)
            needs_new_table, declaration = advice[way]
            types = [*(each for each in types if not each.startswith(declaration[0])), declaration]
            if needs_new_table:
                store = MemoryStore()
        else:
            pytest.fail("the advice does not end the stops")

    bad = store.for_errors().column("_offset")
    assert {*store.column("_offset"), *bad} == set(range(len(topic.records)))
    assert types or not bad or table == "partitioned"  # No directory has a very long name.


# The runs of the field `v`, and the column that results.
STREAMS = {
    "a word, then numbers": ([["pending"], [9, 10]], ["pending", "9", "10"]),
    "numbers in quotes, then numbers": ([["9", "10"], [100]], [9, 10, 100]),
    "numbers, then some in quotes": ([[10], ["12.50"]], [10, 12.5]),
    "a long and a fraction": ([[2**60 + 1], [1.5]], [2**60 + 1, Decimal("1.5")]),
    "doubles, then 22 digits": ([[1.5], [10**21 + 1]], [Decimal("1.5"), 10**21 + 1]),
    "NA, then countries": ([[49, "NA"], ["DE"]], ["49", "NA", "DE"]),
    "words for no value, then numbers": ([["", "n/a"], [5]], [None, None, 5]),
    "numbers, then a word": ([[101], ["12B"]], ["101", "12B"]),
    "prices, then a word": ([[9.99, 10, 10.0], ["free"]], ["9.99", "10", "10", "free"]),
    "booleans, then a number": ([[True], [1]], ["true", "1"]),
    "booleans and words for no value": ([["n/a"], [True, ""]], [None, True, None]),
    "a number that no type holds with the others": (
        [[0.5], [10**40 + 1]],
        ["0.5", str(10**40 + 1)],
    ),
    "nulls, then a number": ([[None], [1]], [None, 1]),
    "dates": ([["2026-01-31"], ["2026-02-01"]], ["2026-01-31", "2026-02-01"]),
    "text, then a number": ([["a", "b"], [1]], ["a", "b", "1"]),
    "numbers in quotes, a word, a number": ([["9"], ["x"], [1]], ["9", "x", "1"]),
    "an object, then a word": ([[{"a": 1}], ["x"]], ['{"a": 1}', '"x"']),
    "text, a number, a list": ([["7"], ["x", 7], [[7]]], ['"7"', '"x"', "7", "[7]"]),
}


@both_kinds
@pytest.mark.parametrize("name", STREAMS)
def test_an_ordinary_stream_widens_without_a_look_at_the_table(name, upserts):
    runs, expected = STREAMS[name]
    topic = MemoryTopic()
    store = MemoryStore()
    for run in runs:
        topic.send(*({"id": 1, "v": value} for value in run))
        topic.sink(store, upserts=upserts)
    assert store.column() == filled(topic, upserts=upserts).column() == expected
    assert store.read_count == store.state.layout.rewrite_count


def test_an_object_gets_its_columns_with_its_first_values():
    store = filled(topic := MemoryTopic({"v": {"a": None}, "w": {}}))
    topic.send({"v": {"a": 1}, "w": {"b": ["n/a"]}})
    topic.sink(store)
    topic.send({"w": {"b": [2]}}, {"v": {"A": 2}})
    topic.sink(store)
    assert store.column("w") == [{"b": None}, {"b": [None]}, {"b": [2]}, None]
    assert store.column() == ["{}", '{"a": 1}', None, '{"A": 2}']  # A struct ignores case.


@both_kinds
def test_a_new_type_is_explained_with_its_first_value(upserts):
    store = filled(topic := MemoryTopic({"v": 1, "w": 1}, {"w": "x"}), upserts=upserts)
    topic.send({"v": 2}, {"v": "12B"}, {"v": "13C", "x": 1}, {"x": "n/a"})
    topic.sink(store, upserts=upserts)
    mixed, rewritten, null_word = topic.warnings
    assert "'n/a' in x, which is null among numbers" in null_word
    assert "w has values of several types" in mixed
    assert re.search("the column v .* for the value '12B'$", rewritten)


@both_kinds
def test_a_declared_type_stays_and_its_rows_keep_their_words(upserts):
    store = filled(topic := MemoryTopic({"v": 1}, {"v": "n/a"}), "v=long", upserts=upserts)
    topic.send({"v": 2.5})
    topic.sink(store, upserts=upserts)
    assert store.for_errors().column("_offset") == [2]
    topic.sink(store, "v=string", upserts=upserts, repairs=True)
    assert store.column() == ["1", "n/a", "2.5"]
    assert store.column("_raw_value") == [None] * 3
    topic.sink(store, "v=double", upserts=upserts)
    assert store.column() == [1, None, 2.5]


@both_kinds
def test_stored_fractions_do_not_become_declared_text(upserts):
    """Declared text has the spelling of the record, such as 2.50."""
    store = filled(topic := MemoryTopic({"v": 2.5}), upserts=upserts)
    with pytest.raises(ClientError, match="have lost their spelling"):
        topic.sink(store, "v=string", upserts=upserts)


@both_kinds
def test_an_old_table_widens_its_numbers_exactly(upserts):
    store = filled(topic := MemoryTopic({"v": 2**60 + 1, "w": 1}), upserts=upserts)
    store.forget_summaries()
    topic.send({"v": 0.5, "w": 0.5}, {"v": "0.25"}, {"w": "x"})
    with pytest.raises(ClientError, match="offset 3, because its value 'x' of w does not fit"):
        topic.sink(store, upserts=upserts)
    assert store.column() == [2**60 + 1, Decimal("0.5"), Decimal("0.25")]
    assert store.column("w") == [1, 0.5, None]
    assert json.loads(store.state.layout.text())["version"] == 4


def test_change_events_keep_no_bytes_and_lose_no_word():
    def event(value):
        return {"op": "c", "source": {}, "after": {"v": value}}

    store = filled(topic := MemoryTopic(event(1)), upserts=True)
    topic.send(event("n/a"), event("12.50"))
    topic.sink(store, upserts=True)
    assert store.column() == ["1", "n/a", "12.50"]
    assert "_raw_value" not in store.schema().names


def test_objects_after_lines_of_text_get_their_fields_and_keep_their_bytes():
    store = filled(topic := MemoryTopic("test", "", '{"v": 1}', '{"_whole_value": "x"}', "again"))
    topic.send(' {"v": "12B"}', '\n{\n  "v": 2\n}')
    topic.sink(store)
    whole = ["test", "", None, '{"_whole_value": "x"}', "again", None, None]
    assert store.column("_whole_value") == whole
    assert store.column() == [None, None, "1", None, None, "12B", "2"]
    assert store.column("_raw_value")[2] == b'{"v": 1}'


def test_a_declaration_converts_the_rows_or_changes_nothing():
    first = {"price": "7.00", "at": 10**12, "user": {"id": 5, "x": 2.5}, "any": {}, "word": "tea"}
    store = filled(topic := MemoryTopic(first))
    with pytest.raises(ClientError, match=r"word can't become long, because of a row .*'tea'"):
        topic.sink(store, "price=double,word=long")
    for declaration in ("user=string", "user.x=string", "user=map<string>"):
        with pytest.raises(ClientError, match="have lost their spelling"):
            topic.sink(store, declaration)
    assert store.column("price") == ["7.00"]
    topic.sink(store, "price=decimal(9,2),at=timestamp(ms),user.id=string,any=map<long>,word=json")
    wanted = {
        "price": Decimal("7.00"),
        "at": datetime.fromtimestamp(10**9, UTC),
        "user": {"id": "5", "x": 2.5},
        "any": [],
        "word": '"tea"',
    }
    assert store.read().select(list(wanted)).to_pylist() == [wanted]


@pytest.mark.parametrize("is_new", [True, False], ids="is_new={}".format)
def test_a_misspelt_declaration_is_noticed(is_new):
    topic = MemoryTopic({"price": 1, "user": {"id": 1}})
    store = MemoryStore() if is_new else filled(topic)
    for wrong, right in ("Price", "price"), ("user.ID", "user.id"):
        with pytest.raises(InvalidArgument, match=f"the field is named {right}"):
            topic.sink(store, f"{wrong}=double")
    for _ in range(2):
        topic.sink(store, "prize=double")
    (warning,) = topic.warnings
    assert "prize, which becomes a new column beside price" in warning


@pytest.mark.parametrize("ends", [(303,), (150, 250, 303)], ids=["one run", "three runs"])
@pytest.mark.parametrize("types", [(), ("v.u0.a=long",)], ids=["guessed", "declared"])
@pytest.mark.soak_except("guessed-one run", "declared-three runs")
def test_too_many_names_make_json_unless_the_object_must_stay(ends, types):
    objects = [
        {"u0": {"a": 1}},
        {f"wide{n}": 1 for n in range(201)},
        *({f"u{n}": 1} for n in range(1, 300)),
        {"u0": {"b": 1}},
        {"u199": 2},
    ]
    topic = MemoryTopic()
    store = MemoryStore()
    for start, end in pairwise((0, 1, *ends)):
        topic.send(*({"v": each} for each in objects[start:end]))
        topic.sink(store, *types)
    bad = store.for_errors().column("_offset")
    if types:
        assert bad == [1, *range(201, 301)]
    else:
        assert (list(map(json.loads, store.column())), bad) == (objects, [])


def test_only_the_strings_of_plain_json_get_quotes_in_declared_json():
    fields = [{"field": "v", "type": "string"}]
    with_schema = {"schema": {"type": "struct", "fields": fields}, "payload": {"v": "[1]"}}
    event = {"op": "c", "source": {}, "after": {"v": "[1]"}}
    for value, cell in (with_schema, "[1]"), (event, "[1]"), ({"v": "[1]"}, '"[1]"'):
        store = filled(topic := MemoryTopic(value), upserts=True)
        topic.sink(store, "v=json", upserts=True)
        assert store.column() == [cell]

    store = filled(topic, upserts=True)
    store.forget_summaries()
    with pytest.raises(ClientError, match="does not know whether its strings are JSON text"):
        topic.sink(store, "v=json", upserts=True)
