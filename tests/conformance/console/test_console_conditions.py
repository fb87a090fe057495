"""A filter selects the same records in `consume`, in Python and in the console, or is refused."""

from __future__ import annotations

import html
import json
import re
import warnings
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import pytest
from command_line import Served, unique
from starlette.testclient import TestClient

from raftlog import Admin, Record
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.ops.console.server import make_app
from tests.in_process import run_here

VALUES: Final = [
    r'{"at": "2027-01-09T10:00:00Z", "total": 900, "ok": true, "note": "say \"hi\", ok",'
    r' "tags": ["a"], "user": {"id": 7}, "ms": 1799488800000, "opens": "09:30:00", "gone": null}',
    r'{"at": "2027-01-09T11:00:00.123Z", "total": 1200.5, "ok": false,'
    r' "note": "AT\u0026T C:\\temp", "ms": 1799492400123, "opens": "10:00:00"}',
    r'{"at": "2027-01-09T10:00:00+02:00", "total": 2000000, "note": "shop.example\/a M\u00fcller"}',
    r'{"at": "n/a", "total": "n/a", "note": "two\nlines"}',
]
# The offsets that a filter selects, or a part of its refusal.
CASES: Final[list[tuple[str, str, list[int] | str]]] = [
    ("where", "at>2027-01-09 10:30Z", [1]),
    ("where", "at>=2027-01-09T11:00:00Z", [1]),
    ("where", "at>2027-01-09T08:30:00Z", [0, 1]),
    ("where", "at=2027-01-09T08:00:00.000Z", [2]),
    ("where", "ms<2027-01-09T11:00Z", [0]),
    ("where", "opens>9:45", [1]),
    ("where", "total>1,000,000", [2]),
    ("where", "ok=true", [0]),
    ("where", "error=timeout", []),
    ("where", "total>1,000", "write 1000 or 1"),
    ("where", "total=1,000", "write a number like 1000"),
    ("where", "ms>abc", "'ms>abc' can't match, because ms has numbers"),
    ("where", "ok=True", "write true"),
    ("where", "ok!=True", "write true"),
    ("where", "ok=1", "write ok=true or ok=false"),
    ("where", "gone=None", "write null"),
    ("where", "tags=a", "as in tags.0"),
    ("where", "user=7", "as in user.id"),
    ("where", "at>01/09/2027", "may have the day or the month first"),
    ("where", "totl>5", "did you mean 'total'?"),
    ("grep", 'say "hi"', [0]),
    ("grep", "AT&T", [1]),
    ("grep", "example/a Müller", [2]),
    ("grep", "two lines", [3]),
    ("grep", "u0026", [1]),
]
# A key, and what the list shows for it.
KEYS: Final = [
    (b"a\tb", r"a\tb"),
    (rb"a\tb", r"a\tb"),
    (b"a\nb", r"a\nb"),
    (b"a\r\n", r"a\u000d\n"),
    (b"\x1b[0m\0", r"\u001b[0m\u0000"),
    ("\x85\x7f".encode(), r"\u0085\u007f"),
    (b"\xff\xfe", r"\xff\xfe"),
    (b"C:\\temp\t\xff" + "ü".encode(), r"C:\temp\t\xffü"),
    (b" a  b ", " a  b "),
    (b"\t" + b"x" * 200, r"\t" + "x" * 200),
    (rb'{"name":"M\u00fcller"}', r'{"name":"M\u00fcller"}'),
    (b"<a&b>", "<a&b>"),
]


class Site(NamedTuple):
    servers: str
    admin: Admin
    browser: TestClient
    topic: str


@pytest.fixture(scope="module")
def site(admin_cluster: Served) -> Iterator[Site]:
    servers = admin_cluster.bootstrap_servers
    app = make_app(Session(servers, timeout_s=60))
    with Admin(servers, timeout_s=60) as admin, TestClient(app, base_url="http://localhost") as web:
        admin.create_topic(topic := unique("conditions"), partitions=1)
        admin.produce(topic, [Record(value) for value in VALUES])
        yield Site(servers, admin, web, topic)


def by_command(site: Site, kind: str, text: str, is_refused: bool) -> list[int] | str:
    words = "-b", site.servers, "consume", site.topic, "--json", f"--{kind}", text
    output, errors = run_here(*words, status=2 if is_refused else 0)
    offsets = [json.loads(line)["offset"] for line in output.encode().splitlines()]
    return offsets or (errors if is_refused else [])


def by_python(site: Site, kind: str, text: str, _is_refused: bool) -> list[int] | str:
    with warnings.catch_warnings(action="ignore"):
        try:
            options: dict[str, Any] = {kind: text}
            return [each.offset for each in site.admin.consume(site.topic, **options)]
        except InvalidArgument as error:
            return str(error)


def by_list(site: Site, kind: str, text: str, _is_refused: bool, page: str = "") -> list[int] | str:
    filters = {"text" if kind == "grep" else kind: text, "from": "oldest"}
    answer = site.browser.get(f"/topics/{site.topic}{page}", params=filters)
    if answer.status_code == 400:
        return html.unescape(answer.text)
    return [int(each) for each in re.findall(r'(?:<tr id="r0-|"offset": ?)(\d+)', answer.text)]


def by_export(site: Site, kind: str, text: str, is_refused: bool) -> list[int] | str:
    return by_list(site, kind, text, is_refused, "/export.jsonl")


@pytest.mark.parametrize("select", [by_command, by_python, by_list, by_export])
def test_a_filter_means_what_it_shows(
    site: Site, select: Callable[[Site, str, str, bool], list[int] | str]
) -> None:
    for kind, text, expected in CASES:
        found = select(site, kind, text, isinstance(expected, str))
        if isinstance(expected, str):
            assert expected in str(found), text
        else:
            assert found == expected, text


@pytest.mark.parametrize(
    ("text", "offsets"), [("c:\\TEMP", [1]), ("MÜLLER", [2]), ('"hi",   ok', [0]), ("a.b", [])]
)
def test_text_is_no_pattern_and_ignores_case(site: Site, text: str, offsets: list[int]) -> None:
    assert by_list(site, "grep", text, False) == offsets


def test_a_key_is_found_as_it_is_shown(site: Site) -> None:
    site = site._replace(topic=unique("keys"))
    site.admin.create_topic(site.topic, partitions=1)
    site.admin.produce(site.topic, [Record("v", key=key) for key, _ in KEYS])

    page = site.browser.get(f"/topics/{site.topic}?from=oldest").text
    cells = re.findall(r'<td class="data key">(?:<q[^>]*>)?([^<]*)', page)
    assert list(map(html.unescape, cells)) == [shown for _, shown in KEYS]
    for typed in dict.fromkeys(shown for _, shown in KEYS):
        offsets = [offset for offset, (_, shown) in enumerate(KEYS) if shown == typed]
        for select in (by_command, by_python, by_list, by_export):
            assert select(site, "key", typed, False) == offsets, (typed, select)
