"""The filters of the list of records, and its exports, with a real cluster."""

from __future__ import annotations

import html
import json
import re
import time
from codecs import BOM_UTF8
from collections.abc import Iterator
from typing import Final

import pytest
from command_line import TIMEOUT_S, Served, unique
from confluent_kafka import Producer
from starlette.testclient import TestClient

from raftlog.clients.connection.session import Session
from raftlog.ops.console import csv_files
from raftlog.ops.console.server import make_app
from raftlog.ops.console.typed_times import parse_typed_time

NOON_MS: Final = 1_769_860_800_000  # 2026-01-31T12:00:00Z.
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


@pytest.fixture
def in_japan() -> Iterator[None]:
    if not hasattr(time, "tzset"):
        pytest.skip("the time zone of a process can't be changed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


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
