"""Lines that are read in blocks give the same records, warnings and errors as single lines."""

import io
import os
import random
import tracemalloc
from unittest.mock import Mock

import pytest

from raftlog.base.text import tables
from raftlog.base.text.decoding import lines_of
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.librdkafka_producer.file_check import read_through
from raftlog.clients.records.shared_producer.outgoing import Conversion
from raftlog.clients.records.text.input import Layout
from raftlog.clients.records.text.input_formats import (
    TABLE,
    records_of_csv,
    records_of_json,
    records_of_lines,
)
from raftlog.clients.records.text.record_types import Chunk, parts_of
from tests.seeds import seeds

ROWS = b"".join(b'{"id": %d}\n' % number for number in range(20))
ODD_LINES = [b"", b" \r", b'{"id": "\xe9"}', b"\0\xff", b'{"id":\n1}', b"1 2", b"{}", b'{"id":7}\r']


def records_of(lines, **options):
    defaults = {"key": None, "key_separator": None, "headers": [], "partition": -1}
    return records_of_lines(lines, **defaults | options)


def outcome_of(lines, options):
    found = []
    notes = []
    try:
        for record in records_of(lines, note=notes.append, **options):
            found.append(record)  # noqa: PERF402 - the records before an error count
    except ClientError as error:
        found.append(str(error))
    return found, notes


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"name": "a.jsonl"},
        {"key_field": "id"},
        {"key": b"k"},
        {"key_separator": b":"},
    ],
)
@pytest.mark.parametrize("odd", ODD_LINES)
def test_the_size_of_the_blocks_does_not_matter(options, odd):
    data = b"\n" + ROWS + odd + b"\n" + ROWS + b'{"id": "last"}'
    expected = outcome_of(io.BytesIO(data), options)
    for chunk_bytes in (1, 50, 1000):
        assert outcome_of(lines_of(io.BytesIO(data), chunk_bytes=chunk_bytes), options) == expected


@pytest.mark.parametrize("name", ["", "a.jsonl"])
@pytest.mark.parametrize("odd", [*ODD_LINES, b"k=", b"=1", b"k=a=b", b"k=NaN"])
def test_keys_and_tombstones_in_blocks_are_like_single_ones(name, odd):
    data = b"k=1\n" * 9 + odd + b"\n" + b"k={}\n" * 9
    layout = Layout(
        is_csv=False,
        is_json_lines=False,
        key=None,
        key_separator=b"=",
        key_field=None,
        headers=[],
        partition=None,
        tombstones=True,
        table=TABLE,
    )
    singly, in_blocks = (
        until_error(layout.records(lines, note=Mock(), rejects=None, name=name))
        for lines in (io.BytesIO(data), lines_of(io.BytesIO(data)))
    )
    assert in_blocks == singly


@pytest.mark.parametrize("options", [{}, {"name": "a.jsonl"}, {"key_field": "id"}])
def test_the_check_names_the_largest_record_of_a_chunk(options):
    data = ROWS + b'{"id": "the largest"}\n' + ROWS
    *_, last = parts_of(records_of(lines_of(io.BytesIO(data)), **options))
    assert isinstance(last, Chunk)
    needs = read_through(records_of(lines_of(io.BytesIO(data)), **options))
    assert needs.size_place == "record 21"
    assert needs == read_through(records_of(io.BytesIO(data), **options))


def until_error(records):
    found = []
    try:
        for record in records:
            # Each reading has its own decimal marks.
            found.append(record._replace(row=record.row and record.row[:2]))  # noqa: PERF401
    except ClientError as error:
        found.append(str(error))
    return found


@pytest.mark.parametrize("usual", [b'{"value": "a:b"}', b'{"key": "k", "value": "\\u00e9"}'])
@pytest.mark.parametrize(
    "odd",
    [
        *ODD_LINES,
        b'{"value": "v"}',
        b'{"key": "k"}',
        b'{"key": "", "value": ""}',
        b'{"key": null, "value": "v"}',
        b'{"key": 1.50, "value": {"a": 1e400}}',
        b'{"key": "k", "value": null}',
        b'{"value": "v", "partition": 1}',
        b'{"key": "k", "value": "v", "timestamp": 1700000000000}',
        b'{"key": "k", "value": "v", "value": "w"}',
        b'{"key": "k", "value": "v", "value": "\\u003A"}',
        b'{"key": "k", "value": {"a": 1, "a": 1}}',
        b'{"key": "k", "value": "\\ud800"}',
        b'{"key": "k", "value": NaN}',
        b'["key", "value"]',
    ],
)
def test_json_lines_in_blocks_are_like_single_ones(usual, odd):
    data = b"\n" + (usual + b"\n") * 9 + odd + b"\n" + (usual + b"\n") * 9 + b"bad"
    options = {"headers": [("h", b"1")], "partition": None}
    expected = until_error(records_of_json(io.BytesIO(data), **options))
    for chunk_bytes in (1, 70, 1000):
        lines = lines_of(io.BytesIO(data), chunk_bytes=chunk_bytes)
        assert until_error(records_of_json(lines, **options)) == expected


def rows_of(data, **options):
    return records_of_csv(io.BytesIO(data), headers=[], partition=-1, **options)


@pytest.mark.parametrize("key_column", [None, "id"])
@pytest.mark.parametrize("odd", [b"", b" ,x", b'7,"a\nb"', b"7,a,b", b"7,\xe9", b'7,"open'])
def test_rows_in_chunks_are_like_single_ones(monkeypatch, key_column, odd):
    monkeypatch.setattr(tables, "GROUP_ROWS_MAX", 7)
    data = b"id,name\n" + b"1,tea\n" * 60 + odd + b"\n" + b"2,the largest\n" * 9
    expected = until_error(rows_of(data, key_column=key_column))
    assert until_error(rows_of(data, key_column=key_column, is_checked=True)) == expected


def test_the_check_names_the_line_of_the_largest_row():
    data = b'id,name\n1,"t\nea"\n2,the largest\n3,tea\n'
    (chunk,) = parts_of(rows_of(data, key_column="id", is_checked=True))
    assert chunk.keys == [b"1", b"2", b"3"]
    assert read_through(rows_of(data, key_column="id", is_checked=True)).size_place == "line 4"


def test_a_chunk_has_few_large_rows():
    data = b"id,name\n" + b"1,%b\n" % (b"x" * tables.GROUP_BYTES_MAX) * 80
    chunks = parts_of(rows_of(data, key_column=None, is_checked=True))
    assert {len(chunk.values) for chunk in chunks} == {1}


@pytest.mark.parametrize(("size_bytes", "at_once"), [(100, 256), (2_000_000, 1)])
def test_large_values_of_a_list_reach_the_sender_singly(size_bytes, at_once):
    records = Conversion(Mock(), Mock()).all_outgoing([b"x" * size_bytes] * 300)
    assert len(next(parts_of(records)).values) == at_once


@pytest.mark.parametrize("seed", seeds(20, short=2, long=4))
def test_a_generator_is_not_read_ahead_and_its_items_keep_their_numbers(seed):
    chance = random.Random(seed)
    items = []
    for number in range(12):
        items += [chance.choice([b"%d", "%d"]) % number] * chance.choice([1, 2, 255, 256, 257])
    taken = []

    def generator():
        for item in [*items, None]:
            taken.append(item)
            yield item

    records = Conversion(Mock(), Mock()).all_outgoing(generator())
    for count, item in enumerate(items, 1):
        assert next(records).value == (item if isinstance(item, bytes) else item.encode())
        assert len(taken) == count
    with pytest.raises(ClientError, match=f"record {len(items) + 1} must be"):
        next(records)


def test_the_rest_of_a_begun_chunk_is_not_lost():
    records = records_of(lines_of(io.BytesIO(b"a\nb\nc\nd\n")))
    assert [next(records).value, next(records).value] == [b"a", b"b"]
    assert [part.value for part in parts_of(records)] == [b"c", b"d"]


def test_a_pipe_gives_its_whole_lines_without_waiting_for_more():
    reading, writing = os.pipe()
    with open(reading, "rb") as source, open(writing, "wb", buffering=0) as pipe:
        pipe.write(b"a\nb\nc")
        records = records_of(lines_of(source))
        assert [next(records).value, next(records).value] == [b"a", b"b"]
        pipe.write(b"d\n")
        assert next(records).value == b"cd"


def test_a_huge_line_is_in_memory_only_twice():
    size_bytes = 8 << 20
    source = io.BytesIO(ROWS + b"x" * size_bytes + b"\n" + ROWS)
    tracemalloc.start()
    try:
        read_through(records_of(lines_of(source)))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2.5 * size_bytes
