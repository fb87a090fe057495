"""A poll of Live brings every new record, or says which ones it has left out."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator

import pytest
from command_line import Served, unique
from confluent_kafka import Producer
from starlette.testclient import TestClient

from raftlog import Admin
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.session import Session
from raftlog.ops.console.pages.live import HELD_PER_POLL_MAX, RECORDS_PER_POLL, notes_on_removed
from raftlog.ops.console.server import make_app


@pytest.fixture(scope="module")
def browser(admin_cluster: Served) -> Iterator[TestClient]:
    app = make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60))
    with TestClient(app, base_url="http://localhost") as client:
        yield client


@pytest.fixture(scope="module")
def admin(admin_cluster: Served) -> Iterator[Admin]:
    with Admin(admin_cluster.bootstrap_servers, timeout_s=60) as opened:
        yield opened


@pytest.fixture
def topic(admin: Admin) -> str:
    admin.create_topic(name := unique("live"), partitions=1)
    return name


def poll_address(page: str) -> str:
    """Return the address that `static/records.js` requests first."""
    live, ends, topic_id = (
        html.unescape(re.findall(f'data-{name}="([^"]*)"', page)[0])
        for name in ("live", "ends", "topic-id")
    )
    return f"{live}&after={ends}&topic_id={topic_id}"


def offsets_in(page: str) -> list[int]:
    return [int(offset) for offset in re.findall(r'<tr id="r0-(\d+)"', page)]


@pytest.mark.parametrize(("search", "step"), [("", 1), ("?text=even", 2)])
def test_a_gap_links_to_the_records_that_it_stands_for(
    browser: TestClient, admin: Admin, topic: str, search: str, step: int
) -> None:
    address = poll_address(browser.get(f"/topics/{topic}{search}").text)
    count = (RECORDS_PER_POLL + 30) * step
    admin.produce(topic, [b"odd" if offset % 2 else b"even" for offset in range(count)])

    answer = browser.get(address).text
    (link,) = re.findall(r'<tr class="gap">.*?href="([^"]*)"', answer)
    rest = browser.get(html.unescape(link)).text
    assert offsets_in(answer) + offsets_in(rest) == list(reversed(range(0, count, step)))


def test_a_topic_that_was_created_again_is_not_continued(
    browser: TestClient, admin: Admin, topic: str
) -> None:
    address = poll_address(browser.get(f"/topics/{topic}").text)
    admin.delete_topic(topic)
    admin.create_topic(topic, partitions=1)

    answer = browser.get(address)
    assert answer.status_code == 404
    assert "created again: reload the page" in answer.text
    assert browser.get(poll_address(browser.get(f"/topics/{topic}").text)).status_code == 200


def test_a_poll_says_what_became_of_rows_that_were_held_back(
    browser: TestClient, admin: Admin, admin_cluster: Served, topic: str
) -> None:
    settings = {"bootstrap.servers": admin_cluster.bootstrap_servers, "transactional.id": topic}
    producer = Producer(settings)
    producer.init_transactions(60)

    def begin() -> None:
        producer.begin_transaction()
        producer.produce(topic, "v")
        assert producer.flush(60) == 0

    def marks(held: str) -> list[str]:
        answer = browser.get(f"{address}&held={held}").text
        return re.findall(r'<p data-place="[^"]*">(?:<span[^>]*>)?([^<]*)', answer)

    begin()
    admin.produce(topic, ["plain"])
    address = poll_address(browser.get(f"/topics/{topic}").text)
    assert marks("0.0-0.1") == ["held back", "held back"]

    producer.abort_transaction(60)
    begin()
    producer.commit_transaction(60)
    begin()
    assert marks("0.0-0.1-0.3-0.5") == ["aborted", "", "", "held back"]
    assert 'data-held-from="0.5"' in browser.get(address).text

    admin.delete_records(topic, before_offset=1)
    assert marks("0.0-0.1") == ["deleted", ""]
    assert marks("0.99-7.0") == ["held back", "held back"]
    assert len(marks("-".join(f"0.{offset}" for offset in range(500)))) == HELD_PER_POLL_MAX
    assert browser.get(f"{address}&held=0.x").status_code == 400
    producer.commit_transaction(60)


def test_records_that_the_log_has_lost_are_reported() -> None:
    bounds = {TopicPartition("t", number): (10, 20) for number in range(4)}
    deleted, truncated = notes_on_removed({0: 4, 1: 10, 2: 25}, bounds)
    assert re.match(r"Offsets 4\D+9 of partition 0 were deleted", deleted)
    assert "partition 2 went back from offset 25 to 20" in truncated
