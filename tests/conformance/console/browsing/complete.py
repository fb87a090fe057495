"""What the console shows or exports is complete, or it says what is missing."""

from __future__ import annotations

from command_line import unique
from playwright.sync_api import Page, expect

from raftlog import Admin
from raftlog.testing import Cluster


class Checks:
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
