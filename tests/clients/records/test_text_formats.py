"""Conversion of lines to records and back."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftlog_cli.commands.records.printer import coloured_json
from raftlog_cli.commands.records.produce import parse_headers

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.record_reader.filters import compile_filter
from raftlog.clients.records.text.input import lines_from, opened
from raftlog.clients.records.text.input_formats import (
    records_of_csv,
    records_of_json,
    records_of_lines,
)
from raftlog.clients.records.text.output_formats import compile_format, headers_text, json_line
from raftlog.clients.records.text.record_types import Consumed, Record

CONSUMED = Consumed("flights", 3, 42, 1700000000000, b"UA", b"late", [("a", b"1"), ("b", None)])


def lines(
    *texts: bytes,
    key: bytes | None = None,
    key_separator: bytes | None = None,
    key_field: str | None = None,
) -> list[Record]:
    return list(
        records_of_lines(
            texts,
            key=key,
            key_separator=key_separator,
            key_field=key_field,
            headers=[],
            partition=-1,
        )
    )


def test_a_line_is_a_value_without_its_line_end() -> None:
    assert [record.value for record in lines(b"one\n", b"two\r\n", b"\n", b"last")] == [
        b"one",
        b"two",
        b"",
        b"last",
    ]


def test_the_key_ends_at_the_first_separator() -> None:
    assert lines(b"UA:a:b\n", key_separator=b":") == [Record(b"UA", b"a:b", [])]


def test_blank_lines_have_no_key() -> None:
    assert lines(b"k:v\n", b"\n", b" \r\n", key_separator=b":") == [Record(b"k", b"v", [])]
    assert lines(b'{"id": 1}\n', b"\n", key_field="id") == [Record(b"1", b'{"id": 1}', [])]


def test_a_line_without_separator_is_refused() -> None:
    with pytest.raises(ClientError, match=r"line 2 has no key separator ':'"):
        lines(b"k:v\n", b"kv\n", key_separator=b":")


def test_one_key_for_all_records() -> None:
    assert {record.key for record in lines(b"a", b"b", key=b"k")} == {b"k"}


def test_a_field_of_the_json_in_each_line_is_the_key() -> None:
    texts = (b'{"user": {"id": 7}}\n', b'{"user": {"id": "Zo\xc3\xab"}, "n": 1.10}\n')
    assert lines(*texts, key_field="user.id") == [
        Record(b"7", texts[0][:-1], []),
        Record("Zoë".encode(), texts[1][:-1], []),
    ]


def test_a_key_has_the_digits_of_the_json() -> None:
    texts = [
        b'{"id": %s}' % number
        for number in (
            b"12345678901234567.5",
            b"12345678901234568",
            b"1.10",
            b"1e400",
            b"123456789012345678901",
            b"NaN",
        )
    ]
    assert [found.key for found in lines(*texts, key_field="id")] == [text[7:-1] for text in texts]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b'{"user": 7}', "line 2 has no field 'user.id'"),
        (
            b'{"user": {"id": null}}',
            "line 2: the field 'user.id' is null, so the record has no key",
        ),
        (
            b"{user}",
            "line 2 is not JSON: Expecting property name enclosed in double quotes at column 2",
        ),
    ],
)
def test_a_line_without_the_field_of_the_key_is_refused(text: bytes, reason: str) -> None:
    with pytest.raises(ClientError, match=re.escape(reason)):
        lines(b'{"user": {"id": 1}}', text, key_field="user.id")


def record(line: str) -> Record:
    (found,) = records_of_json([line.encode()], headers=[], partition=None)
    return found


def test_a_json_line_has_everything_of_a_record() -> None:
    line = json.dumps(
        {
            "key": "k",
            "value": {"n": 1},
            "headers": {"h": "x"},
            "partition": 2,
            "timestamp": 5,
            "topic": "t",
            "offset": 7,
        }
    ).encode()
    assert list(records_of_json([line, b"\n"], headers=[("all", b"1")], partition=None)) == [
        Record(b"k", b'{"n": 1}', [("h", b"x"), ("all", b"1")], 2, 5, source="t")
    ]
    assert [each.partition for each in records_of_json([line, line], headers=[], partition=-1)] == [
        -1,
        -1,
    ]
    assert (
        record('{"value": {"a": 10.00, "b": [1e400, 0.12345678901234567890]}}').value
        == b'{"a": 10.00, "b": [1e400, 0.12345678901234567890]}'
    )
    assert record('{"value": null}') == Record(None, None, [])
    assert (
        record('{"value": null, "timestamp": "2023-11-14T22:13:20Z"}').timestamp_ms
        == 1_700_000_000_000
    )
    assert (
        record('{"value": null, "timestamp": 1700000000, "offset": 7}').timestamp_ms
        == 1_700_000_000
    ), "a copy is exact"
    assert record(
        '{"value_base64": "/w==", "headers": [["h", {"base64": "/w=="}], ["h", null]]}'
    ) == Record(None, b"\xff", [("h", b"\xff"), ("h", None)])


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("{", "Expecting property name enclosed in double quotes at column 2"),
        ("[]", "not a JSON object"),
        ('"x"', "not a JSON object"),
        ("[" * 100_000, "nested too deeply"),
        ("{}", 'no "value"'),
        ('{"key": "k"}', 'no "value"'),
        ('{"value": 1, "Value": 2}', "unknown field 'Value'"),
        ('{"value": 1, "value": 2}', "same field twice"),
        ('{"value": {"a": 1, "a": 2}}', "same field twice"),
        ('{"value": 1, "value_base64": ""}', "both 'value' and 'value_base64'"),
        ('{"value": NaN}', "NaN is not JSON"),
        ('{"value": "\\ud800"}', "surrogates not allowed"),
        ('{"value_base64": "%"}', "base64"),
        ('{"value_base64": null}', "base64 is not a string"),
        ('{"value": 1, "partition": "1"}', "'partition' is not an integer"),
        ('{"value": 1, "partition": true}', "'partition' is not an integer"),
        ('{"value": 1, "partition": -1}', "'partition' is negative"),
        ('{"value": 1, "timestamp": 1.5}', "'timestamp' is not an integer"),
        ('{"value": 1, "timestamp": 0}', "can't send the timestamp 0"),
        ('{"value": 1, "timestamp": 1700000000}', "'timestamp' 1700000000 is in seconds"),
        ('{"value": 1, "timestamp": 1700000000000000}', "is in microseconds"),
        ('{"value": 1, "timestamp": "01/02/2026"}', "write 2026-02-01 or 2026-01-02"),
        ('{"value": 1, "headers": 3}', "'headers' is neither"),
        ('{"value": 1, "headers": [["a"]]}', "'headers' is neither"),
        ('{"value": 1, "headers": {"a": 1}}', "header 'a' is neither"),
        ('{"value": 1, "headers": {"a\\u0000": "1"}}', "can't send the header name"),
    ],
)
def test_a_bad_json_line_is_refused_with_its_number(line: str, reason: str) -> None:
    lines = records_of_json([b'{"value": "good"}', line.encode()], headers=[], partition=None)
    assert next(lines).value == b"good"
    with pytest.raises(ClientError, match="line 2 is not a valid record: ") as caught:
        next(lines)
    assert reason in str(caught.value)


contents = st.none() | st.binary() | st.text().map(str.encode)


@given(
    key=contents,
    value=contents,
    headers=st.lists(st.tuples(st.text().filter(lambda name: "\0" not in name), contents)),
)
def test_json_lines_keep_every_byte(
    key: bytes | None, value: bytes | None, headers: list[tuple[str, bytes | None]]
) -> None:
    line = json_line(Consumed("t", 4, 7, 99, key, value, headers))
    assert line.count(b"\n") == 1
    assert record(line.decode()) == Record(key, value, headers, 4, 99, source="t")


def test_csv() -> None:
    text = b'id,name\r\n007,"Smith, J"\r\n\r\n8,"two\nlines"\n'
    found = list(
        records_of_csv(text.splitlines(keepends=True), key_column="id", headers=[], partition=3)
    )
    assert [(record.key, json.loads(record.value or b"")) for record in found] == [
        (b"007", {"id": "007", "name": "Smith, J"}),
        (b"8", {"id": "8", "name": "two\nlines"}),
    ]
    assert {record.partition for record in found} == {3}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b"a,b\n1,2\n", "there is no column 'id'; the columns are a, b"),
        (b"id,b\n1\n", "line 2: it has 1 field, separated by commas, for 2 columns (id, b)"),
        (
            b"id,b\n1,\xff\n",
            (
                "line 2: the byte 0xff is not UTF-8; save the file as UTF-8, "
                "or give its encoding with --encoding"
            ),
        ),
    ],
)
def test_invalid_csv(text: bytes, reason: str) -> None:
    with pytest.raises(ClientError, match=re.escape(reason)):
        list(
            records_of_csv(
                text.splitlines(keepends=True), key_column="id", headers=[], partition=-1
            )
        )


def test_the_encoding_of_the_input(tmp_path: Path) -> None:
    path = tmp_path / "lines"
    path.write_bytes(b"\xef\xbb\xbfZ\xfcrich\r\n")
    for encoding, expected in (
        (None, b"Z\xfcrich"),
        ("bytes", b"\xef\xbb\xbfZ\xfcrich"),
        ("cp1252", "ï»¿Zürich".encode()),
    ):
        with opened(path) as source:
            assert [record.value for record in lines(*lines_from(source, encoding))] == [expected]
    with (
        opened(path) as source,
        pytest.raises(InvalidArgument, match="--encoding 'klingon' is not known"),
    ):
        lines_from(source, "klingon")


def test_a_warning_for_text_in_another_encoding() -> None:
    notes: list[str] = []
    texts = (b"a\n", b"Z\xfcrich\n", b"Z\xfcrich\n")
    records = records_of_lines(
        texts, key=None, key_separator=None, headers=[], partition=-1, note=notes.append
    )
    assert [record.value for record in records] == [b"a", b"Z\xfcrich", b"Z\xfcrich"]
    assert len(notes) == 1
    assert notes[0].startswith(
        "line 2: the byte 0xfc is not UTF-8, so its bytes are sent as they are"
    )
    binary = records_of_lines(
        [b"\x01\xfc", b"\xfc"],
        key=None,
        key_separator=None,
        headers=[],
        partition=-1,
        note=notes.append,
    )
    assert len(list(binary)) == 2
    assert len(notes) == 1


ORDER = CONSUMED._replace(
    key=b"7", value=b'{"user": {"id": 7, "name": "Ann"}, "lines": [{"price": 1.5}], "a.b": true}'
)


@pytest.mark.parametrize(
    ("conditions", "is_wanted"),
    [
        pytest.param({}, True, id="no-filter"),
        pytest.param({"key": "7"}, True, id="key"),
        pytest.param({"key": ""}, False, id="other-key"),
        pytest.param({"grep": "A[n]+"}, True, id="grep"),
        pytest.param({"grep": "^Ann"}, False, id="grep-anchored"),
        pytest.param(
            {"where": ["user.id=7", "user.name=Ann", "lines.0.price=1.5", "a.b=true"]},
            True,
            id="several-fields",
        ),
        pytest.param({"where": ["lines.0.price=1.50", "user.id=7.0"]}, True, id="equal-numbers"),
        pytest.param(
            {"where": ["lines.0.price=1.5000000000000000001"]}, False, id="almost-equal-number"
        ),
        pytest.param({"where": ["a.b=1"]}, False, id="true-is-not-1"),
        pytest.param({"where": ["user.id=7", "user.name=ann"]}, False, id="case-matters"),
        pytest.param({"where": ["user.id.x=7"]}, False, id="field-of-a-number"),
        pytest.param({"where": ["lines.1.price=1.5"]}, False, id="missing-item"),
        pytest.param({"where": ["missing=null"]}, False, id="missing-is-not-null"),
        pytest.param(
            {
                "where": [
                    "user.id>6.5",
                    "user.id >= 7",
                    "user.id<7.1",
                    "lines.0.price<=1.50",
                    "user.id!=8",
                ]
            },
            True,
            id="comparisons",
        ),
        pytest.param({"where": ["user.id>7"]}, False, id="not-greater"),
        pytest.param({"where": ["user.id!=7.0"]}, False, id="not-different"),
        pytest.param({"where": ["missing!=1"]}, False, id="missing-is-not-different"),
        pytest.param({"where": ["user.name>Anm", "user.name<B"]}, True, id="string-order"),
        pytest.param({"where": ["user.name>5"]}, False, id="string-and-number"),
        pytest.param({"where": ["user>5"]}, False, id="object-and-number"),
        pytest.param({"key": "7", "grep": "Bob"}, False, id="key-but-not-grep"),
    ],
)
def test_filters(conditions: dict[str, Any], is_wanted: bool) -> None:
    assert (
        compile_filter(**{"key": None, "grep": None, "where": None, **conditions})(ORDER)
        == is_wanted
    )


@pytest.mark.parametrize(
    ("key", "wanted", "is_found"),
    [
        (b"a\tb", r"a\tb", True),
        (rb"a\tb", r"a\tb", True),
        (b"a\tb", "a\tb", True),
        (rb"a\tb", "a\tb", False),
        (b"a\tb", rb"a\tb", False),  # Bytes are exact.
        (b"a\nb", r"a\tb", False),
        (b"\t\x1b\xff", "\t\\u001b\\xff", True),  # As a terminal shows it.
        (b"\\\xff", "\\\udcff", True),  # As a shell passes it.
        (b"A", r"\x41", False),
        (None, r"\t", False),
    ],
)
def test_a_key_matches_itself_and_how_it_is_shown(
    key: bytes | None, wanted: str | bytes, is_found: bool
) -> None:
    assert compile_filter(key=wanted, grep=None, where=None)(ORDER._replace(key=key)) is is_found


def test_a_record_without_json_has_no_fields() -> None:
    for value in (None, b"", b"text", b"\xff", b"[" * 100_000):
        assert not compile_filter(key=None, grep=None, where=["a=1"])(ORDER._replace(value=value))
    for wrong in ({"grep": "("}, {"where": ["a"]}):
        with pytest.raises(InvalidArgument):
            compile_filter(**{"key": None, "grep": None, "where": None, **wrong})


def test_formats() -> None:
    assert (
        compile_format(r"%t/%p@%o %T %k=%v [%h] 100%%\n")([CONSUMED])
        == b"flights/3@42 1700000000000 UA=late [a=1,b] 100%\n"
    )
    assert compile_format(r"\t\\\0")([CONSUMED]) == b"\t\\\0"
    assert (
        compile_format("%D %J")([CONSUMED._replace(value=b'{"a":[1]}')])
        == b'2023-11-14T22:13:20.000Z {\n  "a": [\n    1\n  ]\n}'
    )
    assert (
        compile_format("%J", for_terminal=True, colour=coloured_json)(
            [CONSUMED._replace(value=b'{"a":"\x9b"}')]
        ).count(b"\x1b[")
        > 2
    )
    assert (
        compile_format("%k%v%T")([CONSUMED._replace(key=None, value=None, timestamp_ms=None)])
        == b""
    )


def test_a_format_is_repeated_for_each_record() -> None:
    records = [CONSUMED, CONSUMED._replace(offset=43, key=None, value=b"%s")]
    assert compile_format(r"<%o%k %v>\n")(records) == b"<42UA late>\n<43 %s>\n"
    assert compile_format("-")(records) == b"--"


def test_a_json_line_is_spelled_like_the_standard_library_does() -> None:
    text = "".join(map(chr, range(0x100))) + '\u2028😀", "a":1'
    line = json_line(CONSUMED._replace(value=text.encode(), headers=[(text, b"\xff")]))
    assert json.loads(line)["value"] == text
    assert line == json.dumps(json.loads(line), ensure_ascii=False).encode() + b"\n"


@pytest.mark.parametrize("text", ["%x", "%", "\\", "\\q", "abc%"])
def test_invalid_formats(text: str) -> None:
    with pytest.raises(InvalidArgument, match="unknown"):
        compile_format(text)


def test_control_characters_of_records_are_escaped_for_a_terminal() -> None:
    record = CONSUMED._replace(
        key=b"\x1b[2J\r", value="tab\t\x85\x7f é\n".encode() + b"\x9b", headers=[("\x07", b"\0")]
    )
    assert (
        compile_format("\x1b%k %v %h", for_terminal=True)([record]).decode()
        == "\x1b" + r"\u001b[2J\u000d tab" + "\t" + r"\u0085\u007f é" + "\n" + r"\x9b \u0007=\u0000"
    )


def test_headers() -> None:
    assert parse_headers(["a=1", "b=x=y", "c=", "d=\udcff"]) == [
        ("a", b"1"),
        ("b", b"x=y"),
        ("c", b""),
        ("d", b"\xff"),
    ]
    assert headers_text([("a", b"1"), ("b", None)]) == b"a=1,b"
    with pytest.raises(InvalidArgument):
        parse_headers(["novalue"])
