"""A JSON file has the same records in each layout, with or without a key."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.text.input_formats import records_of_lines

ROWS = [{"id": 1, "tags": ["],"]}, {"id": 2, "at": {"x": 1}}]
LINES = [json.dumps(row) for row in ROWS]
LAYOUTS = {
    "one line": json.dumps(ROWS),
    "blank lines": f"\n{json.dumps(ROWS)}\r\n\r\n",
    "indented": json.dumps(ROWS, indent=2),
    "rows": "[" + ",\n".join(LINES) + "]",
    "commas first": "[" + "\n,".join(LINES) + "\n]",
    "objects": "\n".join(json.dumps(row, indent=2) for row in ROWS),
    "lines": "\n".join(LINES),
}


def values(lines: str | Iterable[bytes], key: bytes | None = None, **options: Any) -> Iterator[str]:
    if isinstance(lines, str):
        lines = lines.encode().splitlines(keepends=True)
    records = records_of_lines(
        lines, key=key, key_separator=None, headers=[], partition=0, **options
    )
    return ((record.value or b"").decode() for record in records)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_layout_has_the_same_records(layout: str) -> None:
    for name in ("", "a.json"):
        for key_field in (None, "id"):
            if name or key_field or layout not in ("one line", "blank lines"):
                assert list(values(LAYOUTS[layout], name=name, key_field=key_field)) == LINES


def test_a_line_of_a_pipe_stays_whole_with_a_warning() -> None:
    notes: list[str] = []
    assert list(values(json.dumps(ROWS), note=notes.append)) == [json.dumps(ROWS)]
    assert "--key-field, or a file whose name ends in .json" in notes[0]


@pytest.mark.parametrize("indent", [None, 2])
def test_an_array_may_have_arrays(indent: int | None) -> None:
    text = json.dumps([[1, 2], [3, 4]], indent=indent)
    for key_field in (None, "0"):
        assert list(values(text, name="a.json", key_field=key_field)) == ["[1, 2]", "[3, 4]"]


@pytest.mark.parametrize(
    "text",
    ["[INFO] up\n\n[1] x", "[1, 2]", '[{"a": 1}]\n[{"a": 2}]', "[\nword", '{"a":\n{"a": 1}\n{}'],
)
def test_other_lines_stay_lines(text: str) -> None:
    assert list(values(text)) == text.split("\n")


@pytest.mark.parametrize("key_field", [None, "id"])
def test_pages_are_one_list(key_field: str | None) -> None:
    pages = f"[{LINES[0]}]\n[]\n[{LINES[1]}]"
    for text, expected in {pages: LINES, f"[]\n{pages}": LINES, "[]": [], "[]\n[]": []}.items():
        assert list(values(text, name="a.json", key_field=key_field)) == expected


def test_other_arrays_on_several_lines_are_rows() -> None:
    assert list(values("[]\n[1, 2]", name="a.json")) == ["[]", "[1, 2]"]


def test_a_list_on_one_line_is_the_value_of_a_fixed_key() -> None:
    notes: list[str] = []
    for text in ('["a", "b"]', "[]", LAYOUTS["one line"]):
        assert list(values(text, b"k", name="a.json", note=notes.append)) == [text]
    assert list(values(LAYOUTS["indented"], b"k", name="a.json", note=notes.append)) == LINES
    whole, split = notes
    assert "--key-field instead of --key" in whole
    assert "on one line" in split


def test_a_log_may_begin_with_json() -> None:
    notes: list[str] = []
    log = ["null", "[INFO] a, b {", "", "  stopped"]
    text = "\n".join([LAYOUTS["objects"], *log])
    assert list(values(text, note=notes.append)) == LINES + log
    assert "from there each line" in notes[0]
    assert list(values("{\n} up\ndown")) == ["{", "} up", "down"]
    for line in ('{"id":2} done', '{"id":2} [INFO]', '["a" is up]'):
        assert list(values(f"{LAYOUTS['objects']}\n{line}\nx")) == [*LINES, line, "x"]


def test_the_only_line_of_json_lines_stays_whole() -> None:
    assert list(values(json.dumps(ROWS), name="a.jsonl")) == [json.dumps(ROWS)]


@pytest.mark.parametrize(
    "start",
    [b"[INFO] up", b"[2026-01-01] up", b'[{"a": 1}]', b"{}", b'[\n{"a": 1},', b'{\n"a": 1\n}'],
)
def test_a_pipe_is_not_read_ahead(start: bytes) -> None:
    def pipe() -> Iterator[bytes]:
        yield from start.splitlines()
        pytest.fail("the reader waits for a further line")

    assert next(values(pipe()))


@pytest.mark.parametrize(
    "text",
    [
        '[{"a": 1},\n{"a": ',
        '[{"a": 1}, {"a',
        '{\n"a": 1,\n}',
        "// rows\n[\n{}\n]",
        "[\n{},",
        "[{}, {}",
        "[\n1,\n2",
        "[1, 2,]",
        '{}\n{"a',
        "{},\n{},",
        "{a: 1}",
        "[",
    ],
)
def test_broken_json_is_refused_unless_lines_are_wanted(text: str) -> None:
    with pytest.raises(ClientError, match=r"is not JSON.*--encoding bytes"):
        list(values(text, name="a.json"))
    assert list(values(text, name="a.json", is_verbatim=True)) == text.split("\n")
