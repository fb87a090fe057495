"""Which records the body of a request becomes, and which bodies are refused."""

from __future__ import annotations

import base64
import codecs
import gzip
import json
import random
import zlib
from itertools import islice
from typing import Any
from urllib.parse import urlencode

import pytest

from raftlog.base.slices import at_once
from raftlog.base.text import exact_json
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.captured.definitions import SNAPSHOT_HEADER
from raftlog.clients.records.dead_letters.originals import ORIGIN_HEADERS
from raftlog.clients.records.due_times import NOT_BEFORE
from raftlog.clients.records.text.record_types import Record
from raftlog.clients.records.waiting_jobs import WAITING_HEADER
from raftlog.pipelines.jobs.http import forms, json_cursor, values
from raftlog.pipelines.jobs.http.body_records import Splitter
from raftlog.pipelines.jobs.http.envelopes import BINARY_TYPE, JSON_TYPE
from raftlog.pipelines.jobs.http.options import BODY_BYTES_MAX
from raftlog.pipelines.jobs.http.refusals import LargeRecord, Refusal
from raftlog.pipelines.jobs.http.request import Request, query_of
from tests.seeds import seeds

JSON = "application/json"
LINES = "application/x-ndjson"
FORM = "application/x-www-form-urlencoded"
LONG_NUMBER = b"123456789012345678901234567890"


def request_of(label: str = FORM, query: bytes = b"", **headers: str) -> Request:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return Request("POST", "clicks", {"content-type": label, **named}, query_of(query))


def records(body: bytes, request: Request, **options: Any) -> list[Record]:
    """Split a body. The shortcut for common bodies must agree, or leave it alone."""
    splitter = Splitter(**options)
    found = None
    try:
        unpacked = at_once(splitter.verified(request, body, now_s=0))
        found = at_once(splitter.records(request, unpacked))
    finally:
        assert splitter.common_records(request, body) in (None, found)
    return found


def split(body: bytes, *arguments: Any, **headers: str) -> list[bytes | None]:
    return [record.value for record in records(body, request_of(*arguments, **headers))]


def refusal(body: bytes, request: Request, **options: Any) -> str:
    with pytest.raises(Refusal) as raised:
        records(body, request, **options)
    assert "private" not in str(raised.value)
    return f"{raised.value.status} {raised.value}"


def envelope(*items: Any) -> bytes:
    return json.dumps({"records": items}).encode()


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b' {"a": 1.10}\r\n', [b'{"a": 1.10}']),
        (b'[ {"a":1} , 2 ,"],", null, [3] ]', [b'{"a":1}', b"2", b'"],"', b"null", b"[3]"]),
        (b"[]", []),
        (b'{\r\n "a": 1\r\n}\r\n{\r\n "a": 2\r\n}', [b'{\r\n "a": 1\r\n}', b'{\r\n "a": 2\r\n}']),
        (b'{"a":"}{"}{}', [b'{"a":"}{"}', b"{}"]),
        (b"[1,2]\n[3]\n", [b"[1,2]", b"[3]"]),
        (b'[{"a":NaN},-Infinity,1e999]', [b'{"a":NaN}', b"-Infinity", b"1e999"]),
        (b"[%b,0.%b]" % (LONG_NUMBER, LONG_NUMBER), [LONG_NUMBER, b"0." + LONG_NUMBER]),
        (rb'["\ud83d"]', [rb'"\ud83d"']),
        (2 * (codecs.BOM_UTF8 + b"{}\r\n"), [b"{}", b"{}"]),
    ],
)
def test_json_is_split_under_any_label(body: bytes, expected: list[bytes]) -> None:
    for label in (JSON, FORM, LINES, "text/plain;charset=UTF-8", ""):
        assert split(body, label) == expected
        assert split(body, label, b"split=none") == [body]


@pytest.mark.parametrize(
    "body",
    [
        b'[{"private":1},{"a"',
        b'{\n  "a": [\n    {"private":1}\n  ],\n}\n',
        b'[\n  {"a":1},\n  {"private":1}\n',
        b'The answer was:\n{"private":1}',
        pytest.param(b"INFO private\n" * 200 + b'{"a":1}\n' * 9, id="a log with some JSON"),
        b'INFO {"a":1}\nINFO {"private":1}\n',
        b'INFO got\n{\n  "a": 1\n}\n{\n  "private": 1\n}\n',
        b'if (a) {\n  b();\n}\n{\n  "private";\n}\n',
        b"[1]\nprivate\n",
        b"{'a': 1}\n{'private': 1}\n",
        b"{private:1}",
        b"'{private:1}'",
        b"[1,]",
        b"{},{}",
        b"{} 200",
        b"1 2",
        b"[INFO] private\n",
        b" \n",
        b"\xff\xfe\x00",
        b"\n\x00\x12\x03",
    ],
)
def test_other_bodies_are_one_record_unless_they_are_labelled_json(body: bytes) -> None:
    assert split(body) == [body]
    for label in (JSON, "Application/CloudEvents+JSON; charset=utf-8"):
        assert refusal(body, request_of(label)).startswith("400")
        assert split(body, label, b"split=none") == [body]


@pytest.mark.parametrize(
    "broken", ['{"private":"a', '{"private":', '{"a":[', 'vate":1}', "1}", "private", "12", "a\0\0"]
)
@pytest.mark.parametrize("number", [1, 2, 3])
def test_json_lines_with_a_broken_line_are_refused(broken: str, number: int) -> None:
    lines = ['{"a":"é"}', '{"a":[1]}']
    lines.insert(number - 1, broken)
    for end, charset in (("\n", "utf-8"), ("\r\n", "utf-8-sig"), ("\r\n", "utf-16")):
        body = end.join(lines).encode(charset)
        for label in (FORM, JSON, "text/plain", "application/octet-stream", ""):
            packed = request_of(label, content_encoding="gzip")
            for text in (refusal(body, request_of(label)), refusal(gzip.compress(body), packed)):
                assert text.startswith(f"400 line {number} ")
                assert "?split=lines" in text
            assert split(body, label, b"split=lines") == [line.encode() for line in lines]
            assert split(body, label, b"split=none") == [body]
        assert split(body, LINES) == [line.encode() for line in lines]


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (b'{"a":1}\n' * 5000 + b'{"a', "line 5001 "),
        (b'1}\n{"a":1}', "line 1 "),
        (b'1}\n{"a":1}\n{"a', "line 1 "),
        (b'\n {"a":1}\n\nTraceback\n  a\n  b\n', "line 4 "),
        (b"\tat a.B(B.java:1)\n" * 200 + b'{"a":1}\n' * 60 + b'{"a', "line 1 "),
        (b"[1,2]\n[3,", "line 2 "),
        (b'{"a":1}{"a":2}{"a', "line 1 "),
        (b'{"a":"b{"a":1}{"a":2}', "line 1 "),
        (b'{"a":1}\n{"a":"\xe9"}\n{}', "line 2 "),
        (b'{"a":1}\n' * 40_000 + b'{"a":"\xe9"}\n{}', "line 40001 "),
        (b'{\n "a":1\n}\n{\n "a"', "line 4 "),
        (b'x"}\n{"a":"%b"}\n' % (b"x" * 50_000), "line 1 "),
        ('{"a":1}\n{"a":2}'.encode("utf-16")[:-1], "charset"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_other_shapes_of_broken_lines(body: bytes, problem: str) -> None:
    assert problem in refusal(body, request_of())


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b""], ids=["LF", "CRLF", "curl -d"])
@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("has_only_objects", [False, True])
def test_objects_are_refused_wherever_the_first_or_last_is_cut(
    end: bytes, indent: int | None, has_only_objects: bool
) -> None:
    text = json.dumps({"page": "/tea?a=1", "user": {"ids": [1]}}, indent=indent).encode()
    for cut in range(1, len(text)):
        for parts in ((text[cut:], text, text), (text, text, text[:cut])):
            body = b"\n".join(parts).replace(b"\n", end)
            problem = refusal(body, request_of(), has_only_objects=has_only_objects)
            assert problem.startswith("400 line "), body


@pytest.mark.parametrize("count", [9, 200])
def test_the_fault_of_an_array_on_many_lines_is_named_by_its_byte(count: int) -> None:
    body = b'[\n%b{"a":},\n{"a":1}\n]' % (b'{"a":1},\n' * count)
    position = body.index(b":}") + 2
    assert f"at byte {position:,};" in refusal(body, request_of(JSON))


def test_json_lines_inside_another_format_stay_one_record() -> None:
    lines = b'\n{"a":1}' * 9
    for label, body in (
        ("multipart/form-data; boundary=x", b"--x\r\n\r\n%b\r\n--x--" % lines),
        ("application/x-protobuf", b"\n\x48" + lines),
        ("application/msgpack", b"\x81\xa3log\xd9\x48" + lines),
        ("application/cloudevents+avro", b"\x90\x01" + lines),
        ("text/xml; charset=utf-8", b"<log>%b\n</log>" % lines),
        ("message/rfc822", b"Subject: log\n" + lines),
        (FORM, gzip.compress(lines, compresslevel=0)),
    ):
        assert split(body, label) == [body]


def test_lines() -> None:
    body = codecs.BOM_UTF8 + b'{"a":1}\r\n\r\n  no JSON \xff\n[1]'
    expected = [b'{"a":1}', b"  no JSON \xff", b"[1]"]
    assert split(body, LINES) == split(body, JSON, b"split=lines") == expected
    assert split(b"[1,2]\n", JSON, b"split=lines") == [b"[1,2]"]
    assert "none or lines" in refusal(body, request_of(JSON, b"split=line"))


def test_joined_files_lose_each_byte_order_mark() -> None:
    body = "a\r\n\N{BOM}\r\n\N{BOM}b\r\n".encode("utf-8-sig")
    assert split(body, FORM, b"split=lines") == [b"a", b"b"]


def test_only_text_is_split() -> None:
    body = gzip.compress(b"{}\n{}\n")
    for arguments in ((FORM, b"split=lines"), (LINES,), (JSON,)):
        assert "Content-Encoding: gzip" in refusal(body, request_of(*arguments))
        assert split(body, *arguments, content_encoding="gzip") == [b"{}", b"{}"]
    assert split(body) == [body]
    upload = request_of("multipart/form-data; boundary=x", b"split=lines")
    assert "--data-binary" in refusal(b"--x\r\n\r\nprivate\r\n--x--\r\n", upload)


def test_an_empty_body_makes_no_tombstone() -> None:
    assert refusal(b"", request_of(FORM, b"key=a&split=none")).startswith("400 the body is empty")


@pytest.mark.parametrize("charset", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_unicode_is_recognized(charset: str) -> None:
    for mark in ("", "\N{BOM}"):
        for label in (FORM, JSON, f"{JSON}; charset=utf-8", f"{JSON}; charset=utf-16"):
            assert split(f'{mark}["é🍵"]\r\n'.encode(charset), label) == ['"é🍵"'.encode()]


def test_another_charset_must_be_named() -> None:
    body = '{"a":"é"}'.encode("latin-1")  # Windows PowerShell sends this.
    advised = "application/json; charset=iso-8859-1"
    for label in (JSON, FORM, f"{JSON}; charset=zlib"):
        assert advised in refusal(body, request_of(label))
    for label in (advised, 'text/plain; Charset="Windows-1252"'):
        assert split(body, label) == ['{"a":"é"}'.encode()]


def test_compression() -> None:
    noise = random.Random(0).randbytes(50_000) + bytes(2**20)
    for body in (b"tea", noise):
        packed = {
            "gzip": gzip.compress(body[:2]) + gzip.compress(b"") + gzip.compress(body[2:]),
            "X-Gzip": gzip.compress(body),
            "deflate": zlib.compress(body),
            "zlib": zlib.compress(body),
            "Deflate": zlib.compress(body, wbits=-15),
        }
        for name, content in packed.items():
            assert split(content, content_encoding=name) == [body]
            for wrong in (content[:-1], content + b"private", b"private"):
                assert refusal(wrong, request_of(content_encoding=name)).startswith("400")
    assert refusal(b"x", request_of(content_encoding="zstd")).startswith("415")


def test_unpacking_reserves_its_memory_and_stops_at_the_limit() -> None:
    reserved: list[int] = []
    body = gzip.compress(bytes(2**20)) * 1000
    request = request_of(content_encoding="gzip")
    with pytest.raises(Refusal, match="16 MiB"):
        at_once(Splitter().verified(request, body, now_s=0, reserve=reserved.append))
    assert sum(reserved) == BODY_BYTES_MAX


def test_the_limit_of_nesting() -> None:
    for opening, closing in ((b"[", b"]"), (b'{"a":', b"}")):
        assert len(split(opening * 100 + b"1" + closing * 100)) == 1
        for depth in (101, 5000, 100_000):
            assert "100 levels" in refusal(opening * depth + b"1" + closing * depth, request_of())
    assert len(split(b'["%b"]' % (b"[" * 500))) == 1


def test_the_limit_of_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values, "RECORDS_MAX", 3)
    monkeypatch.setattr(values, "SMALL_BYTES", 0)
    assert len(split(b"[1,2,3]")) == 3
    for label, body in (
        (JSON, b"[1,2,3,4]"),
        (JSON, b"{}" * 4),
        (LINES, b"a\n" * 4),
        (JSON_TYPE, envelope(*[{"value": 1}] * 4)),
        (JSON_TYPE, envelope({"value": 1, "headers": [{"key": "a", "value": ""}] * 4})),
    ):
        assert refusal(body, request_of(label)).startswith("413")


def test_only_a_large_body_pauses() -> None:
    def pauses(document: Any) -> int:
        return len(list(Splitter().records(request_of(), json.dumps(document).encode())))

    assert pauses([{"page": "x" * 90}] * 100) == 0
    for document in (["x" * 100] * 5000, {"a": ["x" * 100] * 5000}, {"a": "x" * 500_000}):
        assert pauses(document) > 20


@pytest.mark.parametrize(
    ("layout", "label", "query", "number"),
    [
        (b"%b", FORM, b"", 1),
        (b"[{},%b]", JSON, b"", 2),
        (b"{}\n{}\n%b", LINES, b"", 3),
        (b'{"records":[{"value":1},{"value":%b}]}', JSON_TYPE, b"", 2),
        (b"%b", JSON, b"split=none", 1),
        (b"{}\n%b", JSON, b"split=lines", 2),
    ],
)
def test_splitting_stops_at_a_record_that_is_too_large(
    layout: bytes, label: str, query: bytes, number: int
) -> None:
    body = layout % (b'{"a":[%b{}]}' % (b'{"b":1},' * 200_000))
    request = request_of(label, query)
    steps = Splitter(key_field="id").records(request, body, record_bytes_max=50_000)
    with pytest.raises(LargeRecord) as raised:
        list(islice(steps, 50))  # The whole body has more than 700.
    assert raised.value.number == number


def test_a_batch_may_be_larger_than_a_record() -> None:
    for body, label in ((b"{}\n" * 20_000, LINES), (envelope(*[{"value": 1}] * 20_000), JSON_TYPE)):
        steps = Splitter().records(request_of(label), body, record_bytes_max=2)
        assert len(at_once(steps)) == 20_000


@pytest.mark.parametrize("padding", [0, 40_000])
def test_the_key_is_a_field(padding: int) -> None:
    body = b'{"pad":"%b","id":%b,' % (b"private".ljust(padding), LONG_NUMBER)
    body += rb'"user":{"name":"\u00e9"},"a.b":[0,1.10],"none":null,"nan":NaN}'
    for field, key in (("id", LONG_NUMBER), ("user.name", "é".encode()), ("a.b.1", b"1.10")):
        assert records(body, request_of(), key_field=field) == [Record(key, body, [])]
    for field in ("none", "other", "id.x"):
        assert "add ?key=" in refusal(body, request_of(), key_field=field)
        assert records(body, request_of(FORM, b"key=%FFa"), key_field=field)[0].key == b"\xffa"


def test_a_key_can_not_multiply_the_size_of_a_request() -> None:
    assert refusal(b"{}" * 1000, request_of(JSON, b"key=" + b"k" * 20_000)).startswith("413")


def test_kept_headers_have_no_token() -> None:
    request = request_of(user_agent="caf\xc3\xa9", x_uri="/topics/a?token=private&b=1", other="x")
    (record,) = records(b"x", request, kept_headers=["User-Agent", "X-Uri", "Absent"])
    assert record.headers == [
        ("user-agent", "café".encode()),
        ("x-uri", b"/topics/a?token=hidden&b=1"),
    ]


@pytest.mark.parametrize(
    "name", ["Authorization", "Cookie", "X-Api-Key", "X-Gitlab-Token", NOT_BEFORE, "a: b"]
)
def test_some_headers_can_not_be_kept(name: str) -> None:
    with pytest.raises(InvalidArgument):
        Splitter(kept_headers=[name])


def test_envelopes() -> None:
    headers = [{"key": "a", "value": "dGVh"}, {"key": "b", "value": None}]
    body = envelope(
        {"key": {"id": 1}, "value": [10**30], "partition": 2, "headers": headers},
        {"key": "anna", "value": None, "partition": None},
        {"value": "tea"},
    )
    assert records(body, request_of(JSON_TYPE, b"key=k")) == [
        Record(b'{"id":1}', b"[%d]" % 10**30, [("a", b"tea"), ("b", None)], 2),
        Record(b'"anna"', None, []),
        Record(b"k", b'"tea"', []),
    ]
    content = bytes(range(256)) * 1000
    body = envelope({"key": "", "value": base64.b64encode(content).decode()}).replace(b"/", rb"\/")
    assert records(body, request_of(BINARY_TYPE)) == [Record(b"", content, [])]
    assert refusal(body, request_of("application/vnd.kafka.avro.v2+json")).startswith("415")


def test_wrong_envelopes() -> None:
    names = (NOT_BEFORE, SNAPSHOT_HEADER, WAITING_HEADER, *ORIGIN_HEADERS, "__value_schema_id", "")
    items = [
        "private",
        {"key": "dGVh"},
        {"value": "private!"},
        {"value": {"private": 1}},
        {"value": "", "private": 1},
        {"value": "", "headers": {"private": "x"}},
        *({"value": "", "partition": wrong} for wrong in (-1, True, "1", 10**30)),
        *({"value": "", "headers": [{"key": name, "value": ""}]} for name in (*names, "a\0")),
    ]
    bodies = [b"[]", b"{}", b'{"records":{}}', b'{"records":[],"records":[]}', envelope() * 2]
    bodies.append(b'{"records":[{"value":"dGVh","value":""}]}')
    for body in bodies + [envelope({"value": ""}, item) for item in items]:
        assert refusal(body, request_of(BINARY_TYPE)).startswith("400"), body


def objects(body: bytes, *arguments: Any) -> list[Any]:
    found = records(body, request_of(*arguments), has_only_objects=True)
    return [json.loads(record.value) for record in found]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"page=%2Ftea&user=Anna+B&n=1", {"page": "/tea", "user": "Anna B", "n": "1"}),
        (b"a=1&b=&a=2&&c&a=", {"a": ["1", "2", ""], "b": "", "c": ""}),
        ("caf%C3%A9=🍵 %2B%26%0A\r\n".encode(), {"café": "🍵 +&\n"}),
        (b'a[b]={"c":1}=100%&d=%zz', {"a[b]": '{"c":1}=100%', "d": "%zz"}),
        (codecs.BOM_UTF8 + b"a=1", {"a": "1"}),
    ],
)
def test_forms_become_objects_only_with_the_option(body: bytes, expected: Any) -> None:
    assert objects(body) == objects(body, f"{FORM}; charset=UTF-8", b"split=none") == [expected]
    assert split(body) == [body]


def test_a_form_in_another_charset() -> None:
    advised = f"{FORM}; charset=iso-8859-1"
    assert advised in refusal(b"private=%E9", request_of(), has_only_objects=True)
    assert objects(b"a=%E9", advised) == [{"a": "é"}]
    assert objects(b"a=%83%5C", f"{FORM}; charset=Shift_JIS") == [{"a": "ソ"}]


def test_a_long_form_is_decoded_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forms, "WINDOW_BYTES", 7)
    fields = {f"n{length}": "x" * length + "é%\n🍵 " * 9 for length in range(7)}
    body = urlencode(fields).encode()
    assert objects(body) == [fields]
    for large in (body, b"a=" + b"x" * 9000):
        steps = Splitter(has_only_objects=True).records(request_of(), large, record_bytes_max=99)
        with pytest.raises(LargeRecord):
            list(islice(steps, 100))


def test_a_form_has_a_key() -> None:
    (record,) = records(b"id=a%20b", request_of(), has_only_objects=True, key_field="id")
    assert record.key == b"a b"


@pytest.mark.parametrize("label", [FORM, JSON, LINES, "text/plain", ""])
def test_objects_are_split_as_without_the_option(label: str) -> None:
    for text in ('{"a":"b=c&é"}', '[{"a":"="},{}]', '{\n "a":1\n}\n{}', "[]", ' {"a":"="}'):
        for charset in ("utf-8", "utf-8-sig", "utf-16"):
            arguments = text.encode(charset), request_of(label)
            assert records(*arguments, has_only_objects=True) == records(*arguments)
    assert objects(b'{"a":1}\r\n\r\n{}', label, b"split=lines") == [{"a": 1}, {}]
    assert objects(codecs.BOM_UTF8 + b"{}\n", label, b"split=none") == [{}]


@pytest.mark.parametrize(
    "body",
    [
        *(b"private", b"private and a=1", b"=private", b"a=1&=private", b"a=1\nprivate=2"),
        *(b'"private=1"', b"12", b"null", b"[1]", b"[[{}]]", b"[{},null]", b"{}\n[{}]", b"{} 1"),
        *(b'{"private=":', b"<a b='private'/>", b'{"private":"\xff"}', b"\xff\xfe\0", b"\0=\1"),
    ],
)
def test_all_else_is_refused_with_the_option(body: bytes) -> None:
    for label in (FORM, JSON, LINES, "text/plain", "application/x-protobuf", ""):
        for query in (b"", b"split=none", b"split=lines"):
            text = refusal(body, request_of(label, query), has_only_objects=True)
            assert text.startswith("400")
            assert "?split" not in text


@pytest.mark.parametrize("query", [b"", b"split=none"])
def test_half_a_character_is_refused_with_the_option(query: bytes) -> None:
    for text in ("\ud83c", "\udf75", "🍵\ud83c🍵", "\\\ud83c", "\\ud83c\udf75"):
        body = json.dumps({"a": text}).encode()
        assert "surrogate" in refusal(body, request_of(JSON, query), has_only_objects=True)
    for text in ("🍵🍵", "\\ud83c", "\ud7ff"):
        assert objects(json.dumps({"a": text}).encode(), JSON, query) == [{"a": text}]


@pytest.mark.parametrize("padding", [0, 40_000])
@pytest.mark.parametrize(
    "number", [b"NaN", b"Infinity", b"-Infinity", b"9" * 4301, b"-" + b"9" * 20_000], ids=len
)
def test_a_number_that_queries_can_not_read_is_refused_with_the_option(
    number: bytes, padding: int
) -> None:
    layout = b'{"pad":"%b","page":[1,%%b,2]}' % (b"x" * padding)
    body = layout % number
    for content, request in (
        (body, request_of(JSON)),
        (b"[{},%b]" % body, request_of(FORM)),
        (body, request_of(JSON, b"split=none")),
        (b"{}\n" + body, request_of(JSON, b"split=lines")),
        (b'{"records":[{"value":%b}]}' % body, request_of(JSON_TYPE)),
        (envelope({"value": base64.b64encode(body).decode()}), request_of(BINARY_TYPE)),
    ):
        assert refusal(content, request, has_only_objects=True).startswith("400")
    advised = layout % (b'"%b"' % number)
    assert "a string" in refusal(body, request_of(JSON), has_only_objects=True)
    assert objects(advised, JSON) == [json.loads(advised)]


def test_queries_can_read_the_numbers_that_the_option_accepts() -> None:
    for number in (b"9" * 4300, b"-" + b"9" * 4299, b"0." + b"9" * 5000, b"1e999"):
        body = b'{"page": %b}' % number
        (record,) = records(body, request_of(JSON), has_only_objects=True)
        assert exact_json.dumps(exact_json.loads(record.value)) == body


def test_refusals_of_the_option_name_the_place() -> None:
    def problem(body: bytes, label: str) -> str:
        return refusal(body, request_of(label), has_only_objects=True)

    for label in (FORM, JSON, LINES):
        assert problem(b'{}\n\n{"a":\n{}', label).startswith("400 line 3 ")
        assert problem(b"[{},{},3]", label).startswith("400 record 3 ")
    assert problem(b"--x\r\n", "multipart/form-data; boundary=x").startswith("415")
    for value in (None, 1, "{}", [{}]):
        body = envelope({"value": {}}, {"value": value})
        assert problem(body, JSON_TYPE).startswith("400 record 2 ")
    for content in (b"", b"private", b"{", b"{}{}", b'{"a":"\xff"}'):
        body = envelope({"value": "e30="}, {"value": base64.b64encode(content).decode()})
        assert problem(body, BINARY_TYPE).startswith("400 record 2 ")
    assert objects(envelope({"key": 1, "value": {}}), JSON_TYPE) == [{}]
    assert objects(envelope({"value": "e30="}), BINARY_TYPE) == [{}]


def test_a_line_of_a_log_is_not_decoded_as_a_form() -> None:
    request = request_of(FORM, b"split=lines")
    problem = refusal(b"level=info msg=private\n", request, has_only_objects=True)
    assert problem.startswith("400 record 1 is not a JSON object")


def event_of(label: str, query: bytes = b"", **headers: str) -> Request:
    return request_of(label, query, ce_specversion="1.0", **headers)


@pytest.mark.parametrize(
    ("label", "body"),
    [
        (JSON, b'{"a":1}'),
        (f"{JSON}; charset=utf-8", b"[1,2]\n"),
        (JSON, b" [[1],[1]]"),
        (JSON, b"[]"),
        (JSON, b"7"),
        (LINES, b'{"a":1}\n{"a":2}\n'),
        ("text/plain", b"{}\nno JSON"),
        ("image/png", b"\xff\0"),
    ],
)
def test_a_cloud_event_in_binary_mode_is_one_record(label: str, body: bytes) -> None:
    request = event_of(label, ce_partitionkey="k", user_agent="curl")
    attributes = [("ce_specversion", b"1.0"), ("ce_partitionkey", b"k")]
    headers = [*attributes, ("content-type", label.encode())]
    assert records(body, request) == [Record(None, body, headers)]
    (record,) = records(body, request, kept_headers=["Content-Type"])
    assert sorted(record.headers) == sorted(headers)


@pytest.mark.parametrize(
    ("sent", "stored"),
    [
        ("Euro%20%E2%82%ac+%2541", "Euro €+%41"),
        (r'"a \"b\" %25"', 'a "b" %'),
        ("caf\xc3\xa9", "café"),
        ("caf\xe9 100%ab", "café 100%ab"),
        ("", ""),
    ],
)
def test_attributes_are_decoded(sent: str, stored: str) -> None:
    (record,) = records(b"{}", event_of(JSON, ce_subject=sent))
    assert dict(record.headers)["ce_subject"] == stored.encode()


def test_the_content_type_of_an_event_describes_its_record() -> None:
    def labels(body: bytes, request: Request, **options: Any) -> list[bytes | None]:
        return [dict(each.headers)["content-type"] for each in records(body, request, **options)]

    single = "application/cloudevents+json"
    batch = "application/cloudevents-batch+json"
    assert records(b"{}", event_of(single)) == [
        Record(None, b"{}", [("content-type", single.encode())])
    ]
    assert labels(b"[{},{}]", request_of(batch)) == [single.encode()] * 2
    assert labels(b"[{},{}]", request_of(batch, b"split=none")) == [batch.encode()]
    assert labels(b'"\xe9"', event_of(f"{JSON}; charset=latin1")) == [JSON.encode()]
    assert labels(b"a=1", event_of(FORM), has_only_objects=True) == [JSON.encode()]


def test_an_event_without_data_has_no_value() -> None:
    label = f"{JSON}; charset=utf-8"
    headers = [("ce_specversion", b"1.0"), ("content-type", label.encode())]
    for query in (b"", b"split=none"):
        assert records(b"", event_of(label, query)) == [Record(None, None, headers)]


def test_the_data_of_an_event_is_split_on_request() -> None:
    for lines in ([b'{"a":1}', b'{"a":2}'], [b"[1]", b"[2]"]):
        found = records(b"\n".join(lines), event_of(JSON, b"split=lines"))
        assert [record.value for record in found] == lines
        assert all(("ce_specversion", b"1.0") in record.headers for record in found)


def test_the_data_of_an_event_is_checked() -> None:
    assert refusal(b"{private", event_of(JSON)).startswith("400")
    for body in (b"", b"[{}]", b"private"):
        assert refusal(body, event_of(JSON), has_only_objects=True).startswith("400")


def random_value(chance: random.Random, depth: int) -> Any:
    def text() -> str:
        return "".join(chance.choices('ab"\\[]{},: \né🍵', k=chance.choice((0, 3, 60))))

    kind = chance.randrange(4 if depth else 2)
    if kind == 0:
        return chance.choice((None, True, -1.5e-30, 10**30, 0, 7, float("inf")))
    if kind == 1:
        return text()
    items = [random_value(chance, depth - 1) for _ in range(chance.randrange(4))]
    return items if kind == 2 else {text()[:5]: item for item in items}


@pytest.mark.parametrize("seed", seeds(200, short=2, long=4))
def test_random_bodies(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each value arrives byte for byte. A damaged body is accepted only if it still is JSON."""
    chance = random.Random(seed)
    if seed % 2:  # Small bodies take the way of large ones.
        monkeypatch.setattr(json_cursor, "WINDOW_BYTES", chance.randrange(80, 200))
        monkeypatch.setattr(values, "SMALL_BYTES", 0)
    for _ in range(150):
        layout = {"indent": chance.choice((None, 1)), "ensure_ascii": chance.random() < 0.5}
        texts = [json.dumps(random_value(chance, 3), **layout) for _ in range(5)]
        blank = chance.choice(("", " ", "\n", "\r\n\t"))
        array = "[" + f"{blank},{blank}".join(texts) + f"{blank}]"
        objects = [f'{{"value":{text}}}' for text in texts]
        for text, expected in ((array, texts), (blank.join(objects), objects)):
            body = text.encode(chance.choice(("utf-8", "utf-8-sig", "utf-16")))
            cut = chance.randrange(len(body))
            packed = gzip.compress(body[:cut]) + gzip.compress(body[cut:])
            assert split(packed, content_encoding="gzip") == [each.encode() for each in expected]

        cut = chance.randrange(1, len(array))
        assert refusal(array[:cut].encode(), request_of(JSON)).startswith("400")
        damaged = (array[:cut] + chance.choice('"\\,:{}0e-. \n') + array[cut + 1 :]).encode()
        try:
            parsed = json.loads(damaged)
        except ValueError:
            try:
                assert split(damaged) == [damaged]
            except Refusal as error:  # Some of its lines are JSON by themselves.
                assert str(error).startswith("line ")
        else:
            assert [json.loads(value) for value in split(damaged, JSON)] == parsed


@pytest.mark.parametrize("label", [JSON, "application/vnd.shop+json"])
@pytest.mark.parametrize(
    "body", [b'{"a":1}{"a":2}', b'{"a":1}\n{"a":2}\n', b"[5][6]", b"1 2", b"{}x"]
)
def test_the_json_of_a_cloud_event_is_one_document(label: str, body: bytes) -> None:
    assert refusal(body, event_of(label)).startswith("400 the event's data continues")
    assert [each.value for each in records(body, event_of(LINES))] == [body]
