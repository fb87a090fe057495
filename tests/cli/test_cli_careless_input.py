"""Careless input of producers and users is shown safely, or refused.

The work does not grow faster than the input.
"""

from __future__ import annotations

import json
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from raftlog_cli.commands.records.printer import coloured_json
from raftlog_cli.terminal.output import print_error, print_pairs, print_table

from raftlog.base.text import exact_json, patterns
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.record_reader.filters import compile_filter
from raftlog.clients.records.text.input_formats import records_of_lines
from raftlog.clients.records.text.output_formats import compile_format
from raftlog.clients.records.text.record_types import Consumed
from raftlog.ops.console.access import allow_command
from raftlog.ops.console.markup import readable

# Quadratic work would take minutes.
CUT = json.dumps({"log": json.dumps([{"id": number} for number in range(20_000)])})[
    :190_000
].encode()


def consumed(value: bytes) -> Consumed:
    return Consumed("orders", 0, 7, None, None, value, [])


@pytest.mark.parametrize(
    "first",
    [
        b'{"id": 0, "item": "te',
        b'{"id": 0, "items": [',
        b'{"id": 0, "item":',
        b"{",
        b'[{"id": 0',
        b'{"id" 0}',
        CUT,
    ],
    ids=len,
)
@pytest.mark.parametrize("count", [1, 100], ids="count={}".format)
def test_a_broken_first_line_is_refused_alone(first: bytes, count: int) -> None:
    good = [b'{"id": %d}' % number for number in range(count)]
    refused = []
    lines = [line + b"\n" for line in (first, *good)]
    records = records_of_lines(
        lines,
        key=None,
        key_separator=None,
        key_field="id",
        headers=[],
        partition=0,
        refuse=lambda line, _: refused.append(line),
    )
    assert [record.value for record in records] == good
    assert refused == [first]


def test_whole_objects_on_lines_of_their_own_may_belong_to_a_document() -> None:
    lines = [b'{"id": 1, "items": [', *[b'{"a": 1}', b","] * 60, b'{"a": 1}', b"]}"]
    (record,) = records_of_lines(
        lines, key=None, key_separator=None, key_field="id", headers=[], partition=0
    )
    assert len(json.loads(record.value or b"")["items"]) == 61


def test_json_that_is_cut_off_is_shown() -> None:
    assert readable(CUT).count("<span") == 2
    assert compile_format("%J", for_terminal=True, colour=coloured_json)([consumed(CUT)]) == CUT


def test_indenting_does_not_multiply_the_size() -> None:
    deep = b"[" * 500 + b"1," * 50_000 + b"1" + b"]" * 500
    assert exact_json.indented(deep) == deep.replace(b",", b", ")
    assert exact_json.indented(b'["' + b"[," * 5000 + b'"]').count(b"\n") == 2, (
        "brackets in a string do not count"
    )


@pytest.mark.parametrize(
    ("pattern", "value", "is_found"),
    [
        ("^(a+)+$", b"a" * 40 + b"!", False),
        ("tea$", b"tea\n", True),
        (r"(a)\1", b"baa", True),
        ("(?<!green )tea", b"green tea", False),
        ("^a{,2}$", b"aa", True),
        ("(?i)TÜR", "tÜr".encode(), True),
        (r"\xff.", b"\xff\xfe", True),
    ],
)
def test_grep(pattern: str, value: bytes, is_found: bool) -> None:
    assert compile_filter(key=None, grep=pattern, where=None)(consumed(value)) is is_found


def test_a_search_with_backtracking_is_stopped_in_any_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(patterns, "SEARCH_S_MAX", 0.01)
    is_wanted = compile_filter(key=None, grep=r"^(a|aa)+\1$", where=None)
    with (
        ThreadPoolExecutor(1) as thread,
        pytest.raises(ClientError, match="orders-0, offset 7: --grep: the search takes more than"),
    ):
        thread.submit(is_wanted, consumed(b"a" * 60 + b"!")).result()
    monkeypatch.undo()
    assert not patterns.searcher(b"tea.{0,100}[XY]")(b"green tea, " * 5000)


@pytest.mark.parametrize(
    "pattern", ["T.e", "T[éè]e", "(?i)tÉe", "Tée", r"(?<=T).e", r"\xc3\xa9", "茶$"], ids=ascii
)
def test_a_search_finds_characters_beyond_ascii(pattern: str) -> None:
    is_in = patterns.searcher(pattern.encode())
    assert [is_in(data) for data in ("Tée 茶\n".encode(), b"Te", b"\xffT")] == [True, False, False]


def test_counts_that_would_fill_the_memory_are_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"counts are too large; use \+"):
        compile_filter(key=None, grep="((a{100}){100}){100}", where=None)
    assert patterns.searcher(b"((a+)+)+")(b"a")
    assert patterns.searcher(rb"(\d{1,3}\.){3}\d{1,3} .{0,999999}\w{32}")(b"1.2.3.4 " + b"a" * 32)


@pytest.mark.parametrize(
    "pattern", ["a{99999999999}", "(" * 5000 + ")" * 5000, "(?u)a", "(?L)(?a)a", "("], ids=len
)
def test_wrong_expressions(pattern: str) -> None:
    with pytest.raises(InvalidArgument, match="is not a regular expression"):
        compile_filter(key=None, grep=pattern, where=None)


def test_where_says_what_it_leaves_out() -> None:
    notes: list[str] = []
    assert not compile_filter(key=None, grep=None, where=["a=1"], note=notes.append)(
        consumed(b"[" * 50_000 + b"]" * 50_000)
    )
    assert notes == [
        "orders-0, offset 7 is left out: its JSON is nested too deeply to look at its fields"
    ]


def test_names_send_no_escape_codes_and_no_lines_into_a_pipe(
    capsys: pytest.CaptureFixture[str],
) -> None:
    name = "a\x1b[2J\nb"
    print_table(["name"], [[name]])
    print_pairs({"name": name})
    print_error(name)
    printed = capsys.readouterr()
    assert printed.out == "NAME\na\\u001b[2J\\u000ab\nname  a\\u001b[2J\\u000ab\n"
    assert printed.err == "raftlog: a\\u001b[2J b\n"


def test_the_name_of_a_user_is_quoted_in_a_command() -> None:
    assert shlex.split(allow_command("x;touch $(id)", "alter")) == [
        "raftlog",
        "acls",
        "allow",
        "x;touch $(id)",
        "alter",
        "--cluster",
    ]
    assert allow_command("-x", "alter") == "raftlog acls allow --cluster -- -x alter"
