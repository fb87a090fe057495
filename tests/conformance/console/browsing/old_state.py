"""Old state never looks current."""

from __future__ import annotations

from command_line import unique
from playwright.sync_api import Browser, Page, Route, expect

from browsing.pages import opened_page, serving
from raftlog import Admin
from raftlog.clients.connection.session import Session
from raftlog.ops.console.server import make_app
from raftlog.ops.local.up.lazy_console import KEY_PARAMETER
from raftlog.testing import Cluster
from tests.waiting import eventually


def poll(page: Page) -> None:
    """Make the page update itself at once, as it does when the user returns to its tab."""
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")


class Checks:
    def test_an_outage_dims_the_page_until_it_ends(self, browser: Browser) -> None:
        with (
            Cluster(1) as alone,
            serving(make_app(Session(alone.bootstrap_servers, timeout_s=2))) as address,
            opened_page(browser, address, viewport={"width": 360, "height": 740}) as page,
        ):
            page.goto("/")
            expect(page.locator("#nodes")).to_be_visible()
            with alone.kill(alone.running[0]):
                banner = page.locator("#stale")
                expect(banner).to_contain_text(alone.bootstrap_servers)
                expect(banner).to_contain_text("s ago")
                page.locator("#nodes").scroll_into_view_if_needed()
                expect(banner).to_be_in_viewport(ratio=1)
                expect(page.locator("main")).to_have_css("filter", "grayscale(1)")
            expect(banner).to_have_count(0)
            expect(page.locator("main")).to_have_css("filter", "none")

    def test_a_failure_shows_its_own_reason(self, cluster: Cluster, page: Page) -> None:
        topic = unique("vanishing")
        cluster.create_topic(topic)
        page.goto(f"/pipeline?search={topic}")
        icon = page.locator("#map .is-topic svg")  # It may share its box with other topics.
        expect(icon).to_have_css("fill", "none")
        expect(icon).not_to_have_css("stroke", "none")

        page.goto(f"/topics/{topic}/partitions")
        held: list[Route] = []
        page.route("**/partitions", lambda route: held.append(route))
        poll(page)
        expect(page.locator("#stale")).to_contain_text("has not answered yet")
        with Admin(cluster.bootstrap_servers) as admin:
            admin.delete_topic(topic)
        page.unroute("**/partitions")
        # The topic's owner is still updated, which must not end the warning.
        expect(page.locator("#stale")).to_contain_text(topic)
        with page.expect_response("**/owner"):
            poll(page)
        expect(page.locator("#stale")).to_contain_text(topic)

    def test_a_change_that_waits_for_a_selection_is_announced(
        self, cluster: Cluster, page: Page
    ) -> None:
        topic = unique("selected")
        page.goto("/topics")
        page.evaluate("getSelection().selectAllChildren(document.getElementById('topics'))")
        cluster.create_topic(topic)
        expect(page.locator("#stale")).to_contain_text("This page has changed")
        page.evaluate("getSelection().removeAllRanges()")
        poll(page)
        expect(page.locator("#stale")).to_have_count(0)
        expect(page.locator("#topics")).to_contain_text(topic)

    def test_an_update_keeps_typed_and_refused_input(self, cluster: Cluster, page: Page) -> None:
        topic = unique("edited")
        cluster.create_topic(topic)
        page.goto(f"/topics/{topic}/settings")
        refused = page.locator('[id="setting-retention.ms"]')
        refused.locator("summary").click()
        refused.get_by_label("New value").fill("a fortnight")
        with page.expect_navigation():
            refused.get_by_role("button", name="Set").click()
        typed = page.locator('[id="setting-segment.ms"]')
        typed.locator("summary").click()
        typed.get_by_label("New value").fill("2d")
        typed.get_by_label("New value").blur()

        changed = page.locator('[id="setting-max.message.bytes"] input[name=value]')

        def polled_size() -> str:
            poll(page)
            return changed.input_value()

        with Admin(cluster.bootstrap_servers) as admin:
            for size in ("123456", "234567"):
                admin.alter_configs("topic", topic, configs={"max.message.bytes": size})
                eventually(lambda size=size: polled_size() == size)
                expect(refused.get_by_label("New value")).to_have_value("a fortnight")
                expect(typed.get_by_label("New value")).to_have_value("2d")

    def test_the_warning_of_live_ends_with_live(self, cluster: Cluster, page: Page) -> None:
        topic = unique("paused")
        cluster.create_topic(topic)
        page.route("**/newer?*", lambda route: route.abort())
        page.goto(f"/topics/{topic}?live=1")
        expect(page.locator("#stale")).to_contain_text("The console does not answer")
        page.locator("#live").click()
        expect(page.locator("#stale")).to_have_count(0)

        page.goto(f"/topics/{topic}?until=-1m")
        expect(page.locator("#live")).to_have_count(0)

    def test_a_page_follows_changes_until_its_session_ends(
        self, cluster: Cluster, browser: Browser
    ) -> None:
        user = unique("limited")
        app = make_app(Session(cluster.bootstrap_servers, timeout_s=30), key="secret")
        with serving(app) as address, opened_page(browser, address) as page:
            page.goto(f"/access/quotas?{KEY_PARAMETER}=secret")
            with Admin(cluster.bootstrap_servers) as admin:
                admin.alter_quotas(user=user, quotas={"producer_byte_rate": 1000})
            poll(page)
            expect(page.locator("#quotas")).to_contain_text(user)
            page.context.clear_cookies()
            poll(page)
            expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
