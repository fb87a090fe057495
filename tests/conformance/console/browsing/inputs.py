"""Each input is used as it reads, or refused."""

from __future__ import annotations

import json
from typing import Final

from command_line import TIMEOUT_S, unique
from confluent_kafka import Producer
from playwright.sync_api import Page, expect

from raftlog import Admin
from raftlog.testing import Cluster

NOON_MS: Final = 1_769_860_800_000


class Checks:
    def test_the_filters_select_the_list_and_its_export(self, cluster: Cluster, page: Page) -> None:
        topic = unique("inputs")
        producer = Producer({"bootstrap.servers": cluster.bootstrap_servers})
        for number in range(100):
            value = json.dumps({"n": number, "genre": "rock and roll"})
            producer.produce(topic, value, partition=0, timestamp=NOON_MS + 1001 * number)
        assert producer.flush(TIMEOUT_S) == 0

        page.goto(f"/topics/{topic}")
        page.get_by_label("Until (UTC)").fill(page.locator("#r0-90 time").inner_text())
        page.get_by_label("Field").fill('genre="rock and roll" AND n>=10')
        page.get_by_role("button", name="Show").click()
        rows = page.locator("table.records tbody tr[id]")
        expect(rows.first).to_have_id("r0-89")
        page.get_by_role("link", name="Search older ones").click()
        expect(rows.first).to_have_id("r0-39")
        with page.expect_download() as download:
            page.get_by_role("button", name="JSON lines").click()
        lines = download.value.path().read_text().splitlines()
        assert [json.loads(line)["offset"] for line in lines] == [*range(10, 90)]

        page.get_by_label("From (UTC)").fill(page.locator("#r0-20 time").inner_text())
        page.get_by_role("button", name="Show").click()
        expect(rows.first).to_have_id("r0-20")

    def test_enter_in_a_field_sends_nothing(self, cluster: Cluster, page: Page) -> None:
        cluster.create_topic(topic := unique("enter"))
        page.goto(f"/topics/{topic}/send")
        page.evaluate("addEventListener('submit', () => (window.isSent = true))")
        for label, text in (("Key", "k"), ("Partition", "0")):
            page.get_by_label(label, exact=True).press_sequentially(f"{text}\n")
        assert page.evaluate("window.isSent") is None
        expect(page.locator(".send button:visible")).to_have_text("Send")

        page.locator("textarea[name=value]").fill("v")
        page.get_by_label("Headers").fill("source=web\nurl = http://a/?b=c\nsum: 1=1")
        page.get_by_role("button", name="Send", exact=True).click()
        expect(page.get_by_role("status")).to_have_text("The record was written")
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            (sent,) = admin.consume(topic)
        assert (sent.key, sent.value) == (b"k", b"v")
        assert dict(sent.headers) == {"source": b"web", "url": b"http://a/?b=c", "sum": b"1=1"}

    def test_a_chart_stays_open_after_a_run(self, page: Page) -> None:
        page.goto("/sql?query=select 1 as n")
        page.locator("#chart summary").click()
        for query in ("select 22 as n", "select 22 as n"):
            page.get_by_label("Query").fill(query)
            with page.expect_event("load"):
                page.get_by_role("button", name="Run").click()
            expect(page.locator("#chart .bars")).to_contain_text("22")
