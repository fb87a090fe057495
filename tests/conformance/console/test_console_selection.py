"""The filters of the list of records, and its exports, with a real cluster."""

from __future__ import annotations

import html
import json
import re
from codecs import BOM_UTF8
from collections.abc import Iterator
from typing import Any, Final

import pytest
from command_line import TIMEOUT_S, Served, unique
from confluent_kafka import Producer
from starlette.testclient import TestClient
from zones import in_japan  # noqa: F401

from raftlog import Admin, Record
from raftlog.base.codes import Code
from raftlog.base.text.display import printable
from raftlog.clients.admin.queries import offsets as offset_queries
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.record_reader import ranges
from raftlog.ops.console import csv_files
from raftlog.ops.console.pages import exports, records
from raftlog.ops.console.server import make_app
from raftlog.ops.console.typed_times import parse_typed_time
from tests.waiting import eventually

NOON_MS: Final = 1_769_860_800_000  # 2026-01-31T12:00:00Z.
FOR_EVER: Final = {"retention.ms": -1}
COUNT: Final = 200
LATE: Final = 190  # This record has the time of the record 30.


@pytest.fixture(scope="module")
def browser(admin_cluster: Served) -> Iterator[TestClient]:
    app = make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60))
    with TestClient(app, base_url="http://localhost:8080") as client:
        yield client


@pytest.fixture(scope="module")
def path(admin_cluster: Served, browser: TestClient) -> str:
    """The page of a topic with one record a minute from noon on. Only the last is not ASCII."""
    topic = unique("selection")
    browser.post("/create-topic", data={"name": topic, "partitions": "1"})
    producer = Producer({"bootstrap.servers": admin_cluster.bootstrap_servers})
    for number in range(COUNT):
        value = {"n": number, "s": "ü" if number == COUNT - 1 else "u"}
        producer.produce(
            topic,
            json.dumps(value, ensure_ascii=False),
            partition=0,
            timestamp=NOON_MS + 60_000 * (30 if number == LATE else number),
        )
    assert producer.flush(TIMEOUT_S) == 0
    return f"/topics/{topic}"


def exported(browser: TestClient, path: str, query: str) -> list[int]:
    lines = browser.get(f"{path}/export.jsonl{query}").raise_for_status().text.splitlines()
    return [json.loads(line)["offset"] for line in lines]


@pytest.mark.usefixtures("in_japan")
def test_typed_times_are_utc_unless_they_name_a_zone() -> None:
    for text in ("2026-01-31 12:00:00.000", "2026-01-31T21:00+09:00", str(NOON_MS)):
        assert parse_typed_time(text, "From:") == NOON_MS
    for text in ("today", "yesterday", "0:00", "2026-01-31"):
        assert parse_typed_time(text, "From:") % 86_400_000 == 0


@pytest.mark.usefixtures("in_japan")
@pytest.mark.parametrize(
    ("query", "link", "offsets"),
    [
        ("", "Older", [*range(COUNT)]),
        ("?from=2026-01-31T13:20", "Newer", [n for n in range(80, COUNT) if n != LATE]),
        ("?from=2026-01-31T12:10&until=2026-01-31T13:10", "Newer", [*range(10, 70), LATE]),
        ("?until=2026-01-31T13:00", "Older", [*range(60), LATE]),
        ("?offset=95&from=2026-01-31T12:10", "Newer", [*range(95, COUNT)]),
        ("?offset=95&from=2099-01-01", "Newer", []),
        ("?where=n<2 OR n>197", "Older", [0, 1, 198, 199]),
    ],
)
def test_the_pages_and_the_export_from_each_have_the_same_records(
    browser: TestClient, path: str, query: str, link: str, offsets: list[int]
) -> None:
    listed: list[int] = []
    while True:
        assert exported(browser, path, query) == offsets
        page = browser.get(path + query).raise_for_status().text
        listed += map(int, re.findall(r'<tr id="r0-(\d+)"', page))
        following = re.search(f'<a href="([^"]+)">{link}<', page)
        if following is None:
            break
        query = html.unescape(following[1])
    assert sorted(listed) == offsets


def test_a_count_chooses_from_the_end_at_which_the_list_begins(
    browser: TestClient, path: str
) -> None:
    assert exported(browser, path, "?count=120") == [*range(80, COUNT)]
    assert exported(browser, path, "?count=3&where=n<100") == [97, 98, 99]
    assert exported(browser, path, "?count=3&from=oldest") == [0, 1, 2]
    assert exported(browser, path, "?count=1000") == [*range(COUNT)]


@pytest.mark.parametrize("name", ["export.csv", "columns.csv"])
def test_csv_has_a_byte_order_mark_unless_it_is_known_to_be_ascii(
    browser: TestClient, path: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = f"{path}/{name}?column=s"
    whole = browser.get(address).content
    assert whole.startswith(BOM_UTF8)
    assert len(whole.splitlines()) == COUNT + 1
    plain = browser.get(f"{address}&where=s=u").content
    assert plain.isascii()
    monkeypatch.setattr(csv_files, "HELD_BYTES_MAX", 100)
    assert browser.get(f"{address}&where=s=u").content == BOM_UTF8 + plain


@pytest.mark.parametrize(
    ("query", "problem"),
    [
        ("?offset=1,2", "Offset: "),
        ("?offset=-5", "Offset: "),
        ("?offset=5&from=soon", "From: "),
        ("?from=-1M", "From: "),
        ("?until=soon", "Until: "),
        ("?from=today&until=yesterday", "must be later than From"),
        ("?where=g=rock and roll", "Field: "),
        ("/export.jsonl?count=some", "is not a whole number"),
    ],
)
def test_unclear_input_is_refused(browser: TestClient, path: str, query: str, problem: str) -> None:
    answer = browser.get(path + query)
    assert answer.status_code == 400
    assert problem in answer.text


def places_in(page: str) -> list[tuple[int, int]]:
    return [(int(a), int(b)) for a, b in re.findall(r'<tr id="r(\d+)-(\d+)"', page)]


def linked_page(browser: TestClient, path: str, page: str, link: str) -> str:
    (query,) = re.findall(f'<a href="([^"]+)">{link}<', page)
    return browser.get(path + html.unescape(query)).raise_for_status().text


@pytest.fixture
def admin(admin_cluster: Served) -> Iterator[Admin]:
    with Admin(admin_cluster.bootstrap_servers, timeout_s=60) as opened:
        yield opened


@pytest.mark.parametrize(
    ("query", "away", "back"), [("", "Older", "Newer"), ("?from=oldest", "Newer", "Older")]
)
def test_the_way_back_leads_to_the_same_page(
    browser: TestClient, path: str, query: str, away: str, back: str
) -> None:
    first = browser.get(path + query).text
    again = linked_page(browser, path, linked_page(browser, path, first, away), back)
    assert places_in(again) == places_in(first)
    assert ('id="live"' in again) == ('id="live"' in first)


def test_the_time_limit_of_a_search_does_not_change_its_result(
    browser: TestClient, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.create_topic(topic := unique("limit"), partitions=3, configs=FOR_EVER)
    path = f"/topics/{topic}"
    old = [Record("match", partition=2, timestamp_ms=NOON_MS - 60 + n) for n in range(60)]
    new = [
        Record("x" if n % 101 else "match", partition=n % 2, timestamp_ms=NOON_MS + n)
        for n in range(7000)
    ]
    admin.produce(topic, old + new)
    matches = [(2, n) for n in range(60)] + [(n % 2, n // 2) for n in range(0, 7000, 101)]
    monkeypatch.setattr(records, "SEARCH_S", 0)
    monkeypatch.setattr(exports, "SEARCH_S", 0)

    page = browser.get(f"{path}?text=match").text
    assert "has not finished" in page
    while "has not finished" in page:
        assert places_in(page) == matches[::-1][: len(places_in(page))]
        page = linked_page(browser, path, page, "Continue")
    assert places_in(page) == matches[::-1][:50]

    for count, expected in (("50", matches[-50:]), ("", matches)):
        lines = browser.get(f"{path}/export.jsonl?text=match&count={count}").text.splitlines()
        assert [(each["partition"], each["offset"]) for each in map(json.loads, lines)] == expected


def test_records_that_are_not_committed_are_marked(
    browser: TestClient, admin: Admin, admin_cluster: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.create_topic(topic := unique("marks"), partitions=1)
    path = f"/topics/{topic}"
    settings = {"bootstrap.servers": admin_cluster.bootstrap_servers, "transactional.id": topic}
    producer = Producer(settings)
    producer.init_transactions(TIMEOUT_S)
    for end in (producer.commit_transaction, producer.abort_transaction, lambda _timeout_s: None):
        producer.begin_transaction()
        producer.produce(topic, "v")
        assert producer.flush(TIMEOUT_S) == 0
        end(TIMEOUT_S)
    admin.produce(topic, ["plain"])
    monkeypatch.setattr(ranges, "TRANSACTION_WAIT_S", 0)
    note = f"an open transaction hides the records of {topic}-0 from offset 4 on"

    page = browser.get(path).text
    marks = re.findall(r'<tr id="r0-(\d+)">\s*<td.*?</a>(?:<span[^>]*>([^<]*))?', page)
    assert marks == [("5", "held back"), ("4", "held back"), ("2", "aborted"), ("0", "")]
    assert note in page
    assert "Send again" in browser.get(f"{path}/records/0/0").text
    aborted = browser.get(f"{path}/records/0/2").text
    assert "was aborted" in aborted
    assert "Send again" not in aborted
    assert browser.post(f"{path}/records/0/2").status_code == 400

    for name in ("export.jsonl", "export.csv", "columns.csv?column=a"):
        asked = browser.get(f"{path}/{name}")
        assert (asked.status_code, note in asked.text) == (409, True)
    assert exported(browser, path, "?anyway=1") == [0]
    producer.commit_transaction(TIMEOUT_S)
    eventually(lambda: note not in browser.get(path).text, "the commit")
    assert exported(browser, path, "") == [0, 4, 5]


def test_spaces_are_a_part_of_a_key(browser: TestClient, admin: Admin) -> None:
    admin.create_topic(topic := unique("keys"), partitions=1)
    keys = ["a", " a", "a ", " ", "\xa0a"]
    admin.produce(topic, [Record("v", key=key) for key in keys])
    for offset, key in enumerate(keys):
        page = browser.get(f"/topics/{topic}", params={"key": key}).text
        assert places_in(page) == [(0, offset)]
        assert (f">{printable(key)}</q>" in page) == (key != "a")


@pytest.mark.parametrize(
    "error", [Unreachable("frozen"), Refused(Code.LEADER_NOT_AVAILABLE, "no leader")]
)
def test_live_and_an_export_wait_for_a_leader_that_tells_no_offsets(
    browser: TestClient, path: str, monkeypatch: pytest.MonkeyPatch, error: ClientError
) -> None:
    offsets_at = offset_queries.offsets_at
    fails = iter([True, False, True])  # Live, the start of the export, and its first chunk.

    def unreliable(*arguments: Any, **options: Any) -> object:
        found = offsets_at(*arguments, **options)
        return dict.fromkeys(found, error) if next(fails, False) else found

    monkeypatch.setattr(offset_queries, "offsets_at", unreliable)
    # After a status below 500, `records.js` would stop.
    assert browser.get(f"{path}/newer?after=0.0").status_code == 503
    assert exported(browser, path, "") == [*range(COUNT)]


def test_a_deleted_offset_gets_a_note(browser: TestClient, admin: Admin) -> None:
    admin.create_topic(topic := unique("deleted"), partitions=1, configs=FOR_EVER)
    admin.produce(topic, [Record("v", timestamp_ms=NOON_MS + n) for n in range(10)])
    admin.delete_records({(topic, 0): 4})
    page = browser.get(f"/topics/{topic}?offset=2").text
    assert f"offset 2 was deleted in {topic}-0; beginning at the start, offset 4" in page
    for query in ("offset=4", "offset=99", "offset=5&after=0.7", f"offset=5&from={NOON_MS + 7}"):
        assert "was deleted" not in browser.get(f"/topics/{topic}?{query}").raise_for_status().text


@pytest.mark.usefixtures("in_japan")
def test_times_in_conditions_and_in_sql_are_utc(browser: TestClient, admin: Admin) -> None:
    admin.create_topic(topic := unique("zone"), partitions=1, configs=FOR_EVER)
    admin.produce(topic, [Record('{"at": "2026-01-31T12:00:00Z"}', timestamp_ms=NOON_MS)])
    assert exported(browser, f"/topics/{topic}", "?where=at=2026-01-31 12:00") == [0]
    # `consume` reads them in local time, as it reads its other times.
    assert len(list(admin.consume(topic, where="at=2026-01-31 21:00"))) == 1
    query = f"""select count(*) from "{topic}" where _timestamp = '2026-01-31 12:00'"""
    assert browser.get("/sql/result.csv", params={"query": query}).text.split()[1] == "1"
