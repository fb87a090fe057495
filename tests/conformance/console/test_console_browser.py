"""The console in a real browser.

Chromium clicks through every page, while the cluster works and while a node is down.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import pytest
from browsing import buttons, complete, failover, inputs, old_state, rights, sessions, unchanged
from browsing.pages import TIMEOUT_MS, opened_page, press, serving
from command_line import unique
from confluent_kafka import Consumer, Producer
from playwright.sync_api import Browser, Page, expect, sync_playwright

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.console.page import path_part
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.browser import CHROMIUM, QUIET, needs_chromium
from tests.pipelines.jobs.test_job_runner import in_state
from tests.pipelines.jobs.test_requests import Copy

MARKUP: Final = "<img src=x onerror=document.title='broken'>"

pytestmark = [pytest.mark.failover, pytest.mark.long, needs_chromium]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A test that stops a node must start it again."""
    with Cluster(3) as started:
        yield started


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        yield launched
        launched.close()


@pytest.fixture
def address(cluster: Cluster) -> Iterator[str]:
    with serving(make_app(Session(cluster.bootstrap_servers, timeout_s=30))) as url:
        yield url


@pytest.fixture
def page(browser: Browser, address: str) -> Iterator[Page]:
    with opened_page(browser, address) as opened:
        yield opened


class TestComplete(complete.Checks): ...


class TestFailover(failover.Checks): ...


class TestUnchanged(unchanged.Checks): ...


class TestInputs(inputs.Checks): ...


class TestButtons(buttons.Checks): ...


class TestSessions(sessions.Checks): ...


class TestRights(rights.Checks): ...


class TestOldState(old_state.Checks): ...


def test_every_page(cluster: Cluster, page: Page) -> None:
    topic = unique("browser")
    page.goto("/")
    expect(page.locator("figure canvas")).to_have_count(2)
    expect(page.locator("#attention")).not_to_contain_text("Examining")
    page.get_by_role("link", name="Topics", exact=True).first.click()
    page.get_by_role("link", name="Create a topic").click()
    page.get_by_label("Name").fill(topic)
    page.get_by_role("button", name="Create").click()
    expect(page.get_by_role("status")).to_contain_text(f"{topic} was created")

    page.get_by_role("link", name="Records").click()
    expect(page.get_by_role("button", name="Live")).to_be_visible()
    press(page, "l")
    expect(page.get_by_role("button", name="Live")).to_have_attribute("aria-pressed", "true")
    other = page.context.new_page()
    other.goto(f"/topics/{topic}/send")
    other.get_by_label("Key", exact=True).fill(MARKUP)
    other.locator("textarea[name=value]").fill(f'{{"id": 7, "note": "{MARKUP}"}}')
    other.get_by_role("button", name="Send").click()
    expect(other.get_by_role("status")).to_have_text("The record was written")
    other.close()
    row = page.locator("table.records tbody tr[id]")
    expect(row).to_contain_text(MARKUP)
    row.click()
    expect(page.locator("#record pre").last).to_contain_text('"id": 7')
    page.get_by_role("link", name="Change and send").click()
    value = page.locator("textarea[name=value]")
    value.fill(value.input_value().replace("7", "8"))
    page.get_by_role("button", name="Send").click()
    expect(page.locator("#record pre").last).to_contain_text('"id": 8')
    page.get_by_role("link", name="Settings").click()
    expect(page.get_by_text("retention.ms", exact=True)).to_be_visible()

    page.goto("/topics")
    press(page, "/")
    page.keyboard.type("no-such-topic")
    expect(page.locator("#topics")).to_contain_text("No topic has")

    group = f"{unique('readers')}/{MARKUP}"
    read_one(cluster, topic, group)
    page.get_by_role("link", name="Groups", exact=True).click()
    page.get_by_role("link", name=group).click()
    expect(page.locator("#progress")).to_contain_text("The group has no members.")
    expect(page.locator("figure canvas")).to_have_count(1)
    page.get_by_role("link", name="Reset or delete").click()
    page.get_by_label("Go to").select_option("the end")
    page.get_by_role("button", name="Preview").click()
    expect(page.locator("#preview")).to_contain_text("skipped")
    page.get_by_role("button", name="Reset").click()
    expect(page.locator("p[role=status]")).to_contain_text("reset")
    expect(page.locator("#progress")).not_to_contain_text("has no members")

    page.get_by_role("link", name="Access", exact=True).click()
    page.get_by_label("Name").fill(MARKUP)
    page.get_by_label("Password").fill("secret")
    page.get_by_role("button", name="Create").click()
    page.get_by_role("link", name=MARKUP).click()
    expect(page.locator("main")).to_contain_text("This cluster has no authorizer")
    page.get_by_role("link", name="Set a quota").click()
    page.get_by_label("Value").fill("10MiB")
    page.get_by_role("button", name="Set", exact=True).click()
    expect(page.locator("#quotas")).to_contain_text("10.0 MiB/s")

    with cluster.kill(
        next(node for node in cluster.running if node != cluster.active_controller())
    ):
        page.goto("/")
        expect(page.locator("#nodes")).to_contain_text("down")
        expect(page.locator("#state")).to_contain_text("1 down")
        page.goto(f"/topics/{topic}")
        expect(page.locator("table.records tbody tr[id]")).to_have_count(2)
        click_through(page)
        page.goto(f"/groups/{path_part(group)}")
        expect(page.locator("#progress")).to_contain_text("empty")
    assert page.title() != "broken"


def click_through(page: Page) -> None:
    """Open each page of the navigation, and each tab in it."""
    for name in page.locator("header.top nav a").all_text_contents():
        page.locator("header.top nav").get_by_role("link", name=name, exact=True).click()
        expect(page.locator("header.top [aria-current=page]")).to_have_text(name)
        expect(page.locator("#problem")).to_have_count(0)
        for tab in page.locator("nav.tabs a").all_text_contents():
            page.locator("nav.tabs").get_by_role("link", name=tab, exact=True).click()
            expect(page.locator("nav.tabs [aria-current=page]")).to_have_text(tab)
            expect(page.locator("#problem")).to_have_count(0)


def read_one(cluster: Cluster, topic: str, group: str) -> None:
    """Read the first record of a topic with a group that then ends."""
    consumer = Consumer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "log_level": 0,
        }
    )
    consumer.subscribe([topic])
    (message,) = consumer.consume(1, TIMEOUT_MS / 1000)
    consumer.commit(message, asynchronous=False)
    consumer.close()


def test_transactions_fit_a_phone(cluster: Cluster, page: Page) -> None:
    name = "billing-of-the-northern-warehouses-" + "0123456789" * 4
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": name})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(unique("invoices"), b"x")
    producer.flush()

    page.set_viewport_size({"width": 360, "height": 740})
    page.goto("/access/transactions")
    expect(page.get_by_role("link", name="Abort")).to_be_in_viewport(ratio=1)
    too_wide = page.evaluate(
        "[...document.querySelectorAll('html, .scroll')]"
        ".filter(box => box.scrollWidth > box.clientWidth).map(box => box.tagName)"
    )
    assert too_wide == []
    producer.abort_transaction()


def test_a_stopped_job_is_found_and_continued(cluster: Cluster, page: Page) -> None:
    copy = Copy("lake", "monday")
    session = Session(cluster.bootstrap_servers, timeout_s=30)
    with Brokers(session) as brokers, copy.running(session):
        in_state(brokers, "lake", "stopped")
        page.goto("/jobs")
        page.get_by_role("link", name="job lake").click()
        page.get_by_role("link", name="Accept the loss").click()
        expect(page.locator("#job form")).to_contain_text("monday is lost")
        assert copy.losses == ["monday"]
        for button, state in (
            ("Accept and continue", "running"),
            ("Pause", "paused"),
            ("Resume", "running"),
        ):
            page.get_by_role("button", name=button).click()
            expect(page.get_by_role("status")).to_have_text(f"job lake is {state}")
