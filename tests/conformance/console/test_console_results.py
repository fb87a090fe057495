"""Queues and results in Chromium: light and dark, wide and narrow, and by keyboard.

To keep the screenshots, add `--basetemp DIRECTORY -o tmp_path_retention_policy=all`.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import pytest
from command_line import CommandLine, output, unique
from playwright.sync_api import Page, expect, sync_playwright
from raftlog_cli.commands.console import listening

from raftlog import Admin, Record, Reject, work
from raftlog.clients.connection.session import Session
from raftlog.ops.console.pages import current_rows
from raftlog.ops.console.server import make_app
from raftlog.ops.console.serving import make_server
from raftlog.testing import Cluster
from tests.browser import CHROMIUM, QUIET, needs_chromium
from tests.pipelines.jobs.http.senders.pages import check_pages

TIMEOUT_MS: Final = 60_000
MARKUP: Final = "<img src=x>"
START_MS: Final = 1_767_225_600_000
# Keeps the values that a chart has last drawn.
WATCH_PLOTS: Final = """() => {
    const Plot = uPlot;
    const hooks = {draw: [plot => window.drawn = plot.data.slice(1), plot => window.plot = plot]};
    uPlot = Object.assign(function (options, ...rest) {
        return new Plot({...options, hooks}, ...rest);
    }, Plot);
}"""
# Returns for each press whether it has sent the form.
PRESS_TWICE: Final = """button => {
    const sent = [];
    addEventListener("submit", event => sent.push(!event.defaultPrevented));
    button.click();
    button.click();
    return sent;
}"""

pytestmark = [pytest.mark.long, needs_chromium]


@pytest.fixture(scope="module")
def admin_cluster() -> Iterator[Cluster]:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
        "log.retention.ms": "-1",
    }
    with Cluster(1, settings) as started:
        yield started


@pytest.fixture
def admin(admin_cluster: Cluster) -> Iterator[Admin]:
    with Admin(admin_cluster.bootstrap_servers) as connected:
        yield connected


@pytest.fixture(scope="module")
def address(admin_cluster: Cluster) -> Iterator[str]:
    app = make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60))
    app.state.queries.limits = app.state.queries.limits._replace(time_s=300)
    with listening("127.0.0.1", 0) as listener:
        server = make_server(app)
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield f"http://localhost:{listener.getsockname()[1]}"
        server.should_exit = True
        thread.join()


@pytest.fixture(scope="module")
def page(address: str) -> Iterator[Page]:
    """A page whose scripts must not fail, and which must load nothing from another host."""
    errors: list[str] = []
    messages: list[str] = []
    urls: list[str] = []
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        opened = browser.new_page(base_url=address, timezone_id="America/New_York")
        opened.set_default_timeout(TIMEOUT_MS)
        opened.on("pageerror", lambda error: errors.append(str(error)))
        opened.on("console", lambda message: messages.append(message.text))
        opened.on("request", lambda request: urls.append(request.url))
        yield opened
        browser.close()
    assert not errors
    assert not [text for text in messages if "Content Security Policy" in text]
    assert all(url.startswith(address) for url in urls)


def painted(page: Page) -> None:
    page.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")


def enter(page: Page, text: str) -> None:
    """Activate a control by keyboard. Chromium drops keys until the page is painted."""
    control = page.get_by_text(text, exact=True)
    expect(control).to_be_visible()
    painted(page)
    control.press("Enter")


def check_looks(page: Page, folder: Path) -> None:
    for width in (360, 1200):
        page.emulate_media(color_scheme="dark" if width == 360 else "light")
        page.set_viewport_size({"width": width, "height": 800})
        painted(page)
        page.screenshot(path=folder / f"{width}.png")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    expect(page.locator("main img")).to_have_count(0)


def work_off(cluster: Cluster, name: str, handler: Any, *, ordered: bool = True) -> None:
    servers = cluster.bootstrap_servers
    work(name, handler, group=name, ordered=ordered, until_empty=True, bootstrap_servers=servers)


def refuse(_job: object) -> None:
    raise Reject(f"card expired {MARKUP}")


@pytest.mark.parametrize("ordered", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_failed_jobs_are_explained_and_retried(
    page: Page, admin: Admin, admin_cluster: Cluster, tmp_path: Path, ordered: bool
) -> None:
    name = unique("billing")
    admin.create_topic(name)
    admin.produce(name, ["invoice 1", "invoice 2"])
    work_off(admin_cluster, name, refuse, ordered=ordered)
    page.goto(f"/groups/{name}")
    expect(page.locator(".letters li")).to_contain_text(f"Reject: card expired {MARKUP}")
    expect(page.locator(".failures .tag")).to_have_text(["open", "open"])
    expect(page.locator(".failures")).to_contain_text("invoice 2")
    if not ordered:
        check_looks(page, tmp_path)

    # The second press must send nothing: its "retried 0" would replace the first answer.
    assert page.locator("#retry").evaluate(PRESS_TWICE) == [True, False]
    expect(page.locator("p[role=status]")).to_have_text("retried 2 dead letters")
    expect(page.locator(".failures .tag")).to_have_text(["closed", "closed"])
    jobs: list[Any] = []
    work_off(admin_cluster, name, jobs.append, ordered=ordered)
    assert sorted(job.value for job in jobs) == [b"invoice 1", b"invoice 2"]


def test_deleted_letters_are_shown_until_their_loss_is_accepted(
    page: Page, admin: Admin, admin_cluster: Cluster
) -> None:
    name = unique("billing")
    admin.create_topic(name)
    admin.produce(name, ["invoice 1", "invoice 2"])
    work_off(admin_cluster, name, refuse)
    admin.delete_records(f"dlq.{name}", before_offset=2)
    page.goto(f"/groups/{name}/deliveries")
    expect(page.locator("#deleted")).to_contain_text("Up to 2 dead letters can't be retried")
    enter(page, "Dismiss …")
    enter(page, "Dismiss for good")
    expect(page.locator("p[role=status]")).to_be_visible()
    assert 'id="deleted"' not in page.request.get(f"/groups/{name}/deliveries").text()


def test_only_confirmed_letters_are_dismissed_and_only_readers_see_them(
    page: Page, admin: Admin, admin_cluster: Cluster, cli: CommandLine
) -> None:
    name = unique("billing")
    admin.create_topic(name)
    path = f"/groups/{name}/deliveries"
    admin.produce(name, [f"invoice {number}" for number in range(21)])
    work_off(admin_cluster, name, refuse)
    page.goto(path)
    enter(page, "Older dead letters")
    expect(page.locator(".failures .job")).to_have_text(["invoice 0"])
    enter(page, "Dismiss all …")
    expect(page.locator(".letters")).to_contain_text("Never retry 21 open dead letters?")
    admin.produce(name, ["late"])
    work_off(admin_cluster, name, refuse)
    enter(page, "Dismiss for good")
    expect(page.locator("p[role=status]")).to_have_text("dismissed 21 dead letters")
    expect(page.locator(".letters")).to_contain_text("1 open dead letter.")

    page.goto(f"{path}?dismiss=1")
    answer = page.request.post(path, form={"end": "all"}, headers={"Sec-Fetch-Site": "same-origin"})
    assert "press the button again" in answer.text()
    cli("acls", "allow", "ANONYMOUS", "describe", "--topic", f"dlq.{name}")
    enter(page, "Dismiss for good")
    expect(page.get_by_role("alert")).to_contain_text(f"dlq.{name}")
    expect(page.locator("#deliveries .message.bad")).to_contain_text(f"dlq.{name}")
    assert "card expired" not in page.content()


def test_the_target_of_a_window_has_current_rows_and_a_live_chart(
    page: Page,
    admin: Admin,
    admin_cluster: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def count(*clicks: tuple[str, int]) -> None:
        records = [
            Record(value=json.dumps({"page": name}), timestamp_ms=START_MS + 60_000 * minute)
            for name, minute in clicks
        ]
        admin.produce("clicks", records)
        text = "select page, count(*) n from clicks group by page"
        options = ("--window", "1m", "--key", "page", "--into", "pages", "--until-end")
        output(admin_cluster, "sql", text, *options)

    monkeypatch.setattr(current_rows, "PAUSE_FACTOR", 0)
    admin.create_topic("clicks")
    count(("home", 0), ("home", 1), ("home", 1), ("home", 2), ("home", 6))
    page.goto("/topics/pages")
    expect(page.locator("#result th bdi")).to_have_text(["window_start", "page", "n"])
    expect(page.locator("#chart canvas")).to_be_visible()
    page.evaluate(WATCH_PLOTS)
    count(("home", 6), ("home", 6), (MARKUP, 6))
    expect(page.locator("#result td.number")).to_have_text(["1", "3", "1", "2", "1"])
    check_looks(page, tmp_path)
    assert page.evaluate("drawn") == [[None, None, None, None, 1], [1, 2, 1, None, 3]]
    assert page.request.get("/topics/clicks/rows").url.endswith("/topics/clicks")
    assert "position of a query" in page.request.get("/groups/sql-pages/reset").text()


def test_a_result_is_drawn_and_downloaded(page: Page, tmp_path: Path) -> None:
    page.goto("/sql")
    text = f"from (values ('007', 30), ('=A1', -10), ('{MARKUP}', 5)) shops(shop, profit)"
    page.get_by_label("Query").fill(text)
    enter(page, "Run")
    enter(page, "Chart")
    expect(page.locator(".bars .data")).to_have_text(["007", "=A1", MARKUP])
    check_looks(page, tmp_path)
    page.locator("select[name=x]").press("ArrowDown")
    expect(page.locator(".bars .data")).to_have_text(["1", "2", "3"])
    with page.expect_download() as download:
        enter(page, "Download CSV")
    lines = download.value.path().read_text(encoding="utf-8").splitlines()
    assert lines[:3] == ['"shop","profit"', '"007",30', '"\'=A1",-10']


def test_a_chart_keeps_utc_and_long_ids_exact(page: Page) -> None:
    columns = (
        "timestamp '2026-03-08 02:00' + to_hours(range) summer, (1::bigint << 60) + range id, 1 n"
    )
    page.goto(f"/sql?query=select {quote(columns)} from range(3)")
    page.evaluate(WATCH_PLOTS)
    enter(page, "Chart")
    expect(page.locator("#chart canvas")).to_be_visible()
    painted(page)
    page.evaluate("plot.setLegend({idx: 0})")
    expect(page.locator(".u-value").first).to_have_text("2026-03-08 02:00:00")
    page.locator("select[name=x]").select_option(label="id")
    expect(page.locator(".bars .data")).to_have_text([str(2**60 + n) for n in range(3)])


def test_a_captured_topic_shows_its_rows(page: Page, admin: Admin, tmp_path: Path) -> None:
    def event(op: str, number: int) -> Record:
        source = {"connector": "postgresql", "schema": "public", "table": "orders", "lsn": 9}
        value: dict[str, Any] = {"before": None, "after": None, "source": source, "op": op}
        value["before" if op == "d" else "after"] = {"id": number, "item": "tea"}
        return Record(key=json.dumps({"id": number}), value=json.dumps(value))

    admin.create_topic("shop.orders")
    admin.produce("shop.orders", [*(event("c", number) for number in range(12)), event("d", 3)])
    page.goto("/topics/shop.orders")
    expect(page.locator("th.field")).to_have_text(["op", "after.id", "after.item"])
    expect(page.locator("del")).to_have_text(["3", "tea"])
    expect(page.locator(".records .warn")).to_have_count(0)
    check_looks(page, tmp_path)
    enter(page, "Current rows")
    expect(page.locator("#result th bdi")).to_have_text(["id", "item"])
    expect(page.locator("#result td.number")).to_have_text([str(n) for n in range(12) if n != 3])


def test_only_an_allowed_page_sends_clicks_over_http(
    page: Page, admin_cluster: Cluster, tmp_path: Path
) -> None:
    check_pages(page.context.browser, admin_cluster, tmp_path)
