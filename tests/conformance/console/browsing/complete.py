"""What the console shows or exports is complete, or it says what is missing."""

from __future__ import annotations

import pytest
from command_line import unique
from confluent_kafka import Producer
from playwright.sync_api import Page, expect

from raftlog import Admin, Record
from raftlog.ops.console.pages import records
from raftlog.testing import Cluster


class Checks:
    def test_a_search_continues_by_itself_and_keeps_its_matches(
        self, cluster: Cluster, page: Page, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(records, "SEARCH_S", 0)
        cluster.create_topic(topic := unique("search"), partitions=2)
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.produce(topic, [Record("rare", partition=1)])
            values = ["rare" if offset in (0, 3000, 6999) else "x" for offset in range(7000)]
            admin.produce(topic, [Record(value, partition=0) for value in values])

        rows = page.locator("table.records tr[id]")
        page.route("**/*search=*", lambda _route: None)
        with page.expect_request("**/*search=*"):
            page.goto(f"/topics/{topic}?text=rare")
        expect(page.locator("#searching")).to_contain_text("has not finished")
        expect(page.locator(".unplaced")).to_contain_text("rare")
        rows.first.click()
        page.unroute("**/*search=*")

        expect(page.locator("#searching")).to_have_count(0)
        shown = rows.evaluate_all("rows => rows.map(row => row.id)")
        assert shown == ["r0-6999", "r0-3000", "r0-0", "r1-0"]
        expect(page.locator(".opened")).to_contain_text("6999")
        expect(page.locator(".pager")).to_contain_text("7,001 searched")

    def test_a_search_and_the_choices_of_its_user_do_not_disturb_each_other(
        self, cluster: Cluster, page: Page, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(records, "SEARCH_S", 0)
        cluster.create_topic(topic := unique("search"), partitions=1)
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.produce(topic, [f'{{"n": {offset % 6999}}}' for offset in range(7000)])

        page.route("**/*search=*", lambda _route: None)
        with page.expect_request("**/*search=*"):
            page.goto(f"/topics/{topic}?where=n=0")
        page.locator(".chooser summary").click()
        page.locator("select[name=count]").select_option("50")
        page.get_by_role("button", name="JSON lines").focus()  # As after an export.
        page.unroute("**/*search=*")

        expect(page.locator("table.records tr[id]")).to_have_count(2)
        expect(page.locator(".chooser[open]")).to_have_count(1)
        expect(page.locator("select[name=count]")).to_have_value("50")

    def test_live_shows_each_record_once_or_a_gap(self, cluster: Cluster, page: Page) -> None:
        topic = unique("live")
        live = page.locator("#live")
        rows = page.locator("table.records tr[id]")
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.create_topic(topic, partitions=1)
            page.goto(f"/topics/{topic}")
            admin.produce(topic, [b"x"] * 100)

            # Switch Live off and on while its poll is waiting for the answer.
            page.route("**/newer?*", lambda _route: None)
            with page.expect_request("**/newer?*"):
                live.click()
            live.click()
            live.click()
            page.unroute("**/newer?*")  # This lets the waiting requests continue.
            expect(rows).to_have_count(100)

            for count, newest in ((200, 299), (200, 499), (50, 549)):
                admin.produce(topic, [b"x"] * count)
                expect(rows.first).to_have_id(f"r0-{newest}")

        shown = rows.evaluate_all("rows => rows.map(row => row.id)")
        assert shown == [f"r0-{offset}" for offset in range(549, 49, -1)]
        expect(page.locator(".pager")).to_contain_text("Live keeps the newest 500 rows")
        page.locator(".pager a", has_text="Older").click()
        expect(rows.first).to_have_id("r0-49")

    def test_live_follows_the_transactions_of_its_rows(self, cluster: Cluster, page: Page) -> None:
        cluster.create_topic(topic := unique("live"), partitions=2)
        held = page.locator("table.records .tag", has_text="held back")
        note = page.get_by_text("an open transaction hides")

        def begin(partition: int, count: int) -> Producer:
            servers = cluster.bootstrap_servers
            producer = Producer({"bootstrap.servers": servers, "transactional.id": unique("id")})
            producer.init_transactions(60)
            producer.begin_transaction()
            for _ in range(count):
                producer.produce(topic, "v", partition=partition)
            assert producer.flush(60) == 0
            return producer

        page.goto(f"/topics/{topic}?live=1")
        expect(note).to_have_count(0)
        # More rows than one poll looks at again. They must not keep the later ones waiting.
        first, second = begin(0, 120), begin(1, 2)
        expect(held).to_have_count(122)

        second.abort_transaction(60)
        expect(page.locator("tr[id^=r1-] .tag")).to_have_text(["aborted", "aborted"])
        expect(note).to_be_visible()
        first.commit_transaction(60)
        expect(page.locator("tr[id^=r0-] .tag")).to_have_count(0)
        expect(note).to_have_count(0)

    def test_a_key_is_found_by_what_the_list_shows(self, cluster: Cluster, page: Page) -> None:
        cluster.create_topic(topic := unique("keys"), partitions=1)
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.produce(topic, [Record("v", key=key) for key in (b"a", b" a\tb  \r\n\xff")])

        page.goto(f"/topics/{topic}")
        page.locator("input[name=key]").fill(page.locator("#r0-1 .key").inner_text())
        page.get_by_role("button", name="Show").click()
        expect(page.locator("table.records tr[id]")).to_have_count(1)
        expect(page.locator("#r0-1")).to_be_visible()

    def test_live_says_why_it_is_not_current(self, cluster: Cluster, page: Page) -> None:
        topic = unique("live")
        body = page.locator("body")
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.create_topic(topic, partitions=1)
            page.route("**/newer?*", lambda route: route.abort())
            page.goto(f"/topics/{topic}?live=1")
            expect(body).to_contain_text("The console does not answer", use_inner_text=True)

            admin.produce(topic, [b"x"] * 230)
            page.unroute("**/newer?*")
            expect(page.locator("tr.gap")).to_contain_text("up to 30 records")
            expect(body).not_to_contain_text("does not answer", use_inner_text=True)
            admin.delete_topic(topic)

        expect(body).to_contain_text("Live has stopped", use_inner_text=True)
        expect(page.locator("#live")).to_have_attribute("aria-pressed", "false")
