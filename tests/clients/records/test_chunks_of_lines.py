"""Lines that are read in blocks give the same records, warnings and errors as single lines."""

import io
import os
import tracemalloc

import pytest

from raftlog.base.text.decoding import lines_of
from raftlog.clients.client.errors import ClientError
from raftlog.clients.records.librdkafka_producer.file_check import read_through
from raftlog.clients.records.text.input_formats import records_of_lines
from raftlog.clients.records.text.record_types import Chunk, parts_of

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


@pytest.mark.parametrize("options", [{}, {"name": "a.jsonl"}, {"key_field": "id"}, {"key": b"k"}])
@pytest.mark.parametrize("odd", ODD_LINES)
def test_the_size_of_the_blocks_does_not_matter(options, odd):
    data = b"\n" + ROWS + odd + b"\n" + ROWS + b'{"id": "last"}'
    expected = outcome_of(io.BytesIO(data), options)
    for chunk_bytes in (1, 50, 1000):
        assert outcome_of(lines_of(io.BytesIO(data), chunk_bytes=chunk_bytes), options) == expected


@pytest.mark.parametrize("options", [{}, {"name": "a.jsonl"}, {"key_field": "id"}])
def test_the_check_names_the_largest_record_of_a_chunk(options):
    data = ROWS + b'{"id": "the largest"}\n' + ROWS
    *_, last = parts_of(records_of(lines_of(io.BytesIO(data)), **options))
    assert isinstance(last, Chunk)
    needs = read_through(records_of(lines_of(io.BytesIO(data)), **options))
    assert needs.size_place == "record 21"
    assert needs == read_through(records_of(io.BytesIO(data), **options))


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
