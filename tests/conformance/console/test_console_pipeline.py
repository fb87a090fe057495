"""The map of the pipeline, the page of a job, and `raftlog jobs describe`."""

from __future__ import annotations

import asyncio
import html
import json
import re
import shlex
import threading
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations

import pytest
from playwright.sync_api import expect, sync_playwright
from raftlog_cli.commands.console import listening
from starlette.testclient import TestClient

from raftlog import Admin, Record
from raftlog.base.ids import SINK_MARK, SQL_MARK, WINDOW_HEADER, TopicPartition
from raftlog.base.text.passwords import without_login
from raftlog.clients.admin.holdups import Holdup
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.console.cluster import Answer
from raftlog.ops.console.map.boxes import Box, boxes_of, broken_steps
from raftlog.ops.console.map.survey import Samples, Waits, rates_of, still_groups, survey
from raftlog.ops.console.server import make_app
from raftlog.ops.console.serving import make_server
from raftlog.ops.doctor.checks.jobs import check_jobs
from raftlog.ops.doctor.facts import Facts
from raftlog.ops.doctor.findings import Finding, Level
from raftlog.ops.doctor.job_description import WITHHELD, describe_job, permitted_gaps, problems_of
from raftlog.pipelines.job_state import status
from raftlog.pipelines.job_state.gaps import Gap
from raftlog.pipelines.job_state.links import Destination, Difference, Link
from raftlog.pipelines.job_state.owners import Pipeline, Role
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import Run, with_variable_names
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.redaction import Redaction, without_strings
from raftlog.testing import Cluster
from tests.arrivals import forget_arrivals
from tests.browser import CHROMIUM, QUIET, needs_chromium
from tests.in_process import run_here
from tests.pipelines.jobs.test_stored_health import SETTINGS, Site

TABLES = ("a", "b", "c", "orders", "salaries")
MARKUP = "<img src=x>"
LACKS = "it lacks 2 records, which sums_errors has. The last one is `raftlog topics delete clicks`"


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    """A capture has stopped. The user may see neither the salaries nor the job `payroll`."""
    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(1, SETTINGS) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=60) as admin,
        Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers,
    ):
        patch.setattr(status, "DEAD_AFTER_S", 3600)
        site = Site(cluster, admin, brokers)
        copies = [Link(f"shop.{name}", f"/lake/{name}", f"sink-{name}") for name in TABLES]
        for link in copies:
            site.fill(link.source)
            site.commit(link.group or "", link.source, 5, SINK_MARK)
        for topic in ("clicks", "sums", "sums_errors", "ping", "pong"):
            site.fill(topic)
        for source, target in (("clicks", "sums"), ("ping", "pong"), ("pong", "ping")):
            site.commit(f"sql-{target}", source, 10, SQL_MARK)
        site.commit(MARKUP, "shop.orders", 2)

        tables = [Link(name, f"shop.{name}") for name in TABLES[:-1]]
        error = f"the slot is gone {MARKUP}; --accept-loss copies all again"
        site.report("shop", "capture", "stopped", *tables, origin="db/shop", last_error=error)
        lake = Destination(topics="shop.*", format="delta", place="/lake")
        copies[0] = replace(copies[0], bad_count=3)
        site.report("lake", "sink", "running", *copies, destination=lake, lag_records=25)
        more = {"query": "select 1 from clicks", "differences": (Difference("sums", LACKS),)}
        site.report("sum", "sql", "differs", Link("clicks", "sums", "sql-sums"), **more)
        site.report("payroll", "sink", "stuck")
        hidden = ["shop.salaries", "_jobs.payroll"]
        admin.create_acls(
            "ANONYMOUS", operations="all", topics=hidden, groups="sink-salaries", permission="deny"
        )
        yield site


@pytest.fixture(scope="module")
def browser(site: Site) -> Iterator[TestClient]:
    with TestClient(make_app(site.brokers.session), base_url="http://localhost:8080") as client:
        yield client


def test_topics_fold_and_a_cause_comes_before_its_effects(site: Site) -> None:
    leaderless = Finding(Level.PROBLEM, "no leader", "", subjects=("shop.b-0",))
    boxes = boxes_of(survey(site.brokers, deque(), {}), [leaderless])
    assert {box.label: {each.label for each in box.outputs} for box in boxes if box.outputs} == {
        "db/shop": {"shop"},
        "shop": {"shop.*", "shop.orders"},
        "shop.*": {"lake"},
        "shop.orders": {"lake", MARKUP},
        "lake": {"/lake"},
        "clicks": {"sum"},
        "sum": {"sums", "sums_errors"},
        "ping": {"sql-pong"},
        "sql-pong": {"pong"},
        "pong": {"sql-ping"},
        "sql-ping": {"ping"},
    }
    assert [box.label for box in broken_steps(boxes)] == ["shop", "shop.*", "sum", "lake"]


def test_a_rate_needs_two_recent_samples() -> None:
    samples: Samples = deque()
    surveys = ((0, 0, 100), (2, 2, 120), (4, 4, 120), (498, 500, 900), (523, 525, 950))
    found = [
        rates_of(
            samples, {"topic a": {TopicPartition("a", 0): end}}, started_s=started_s, now_s=now_s
        )
        for started_s, now_s, end in surveys
    ]
    assert found == [{}, {"topic a": 10}, {"topic a": 5}, {}, {"topic a": 2}]


def test_a_job_that_retries_comes_before_a_bad_record() -> None:
    query = Box("job", "sql", "a", "a", "differs", problems=[Finding(Level.PROBLEM, "", "")])
    sink = Box("job", "sink", "b", "b", "retrying", problems=[Finding(Level.WARNING, "", "")])
    query.feed(sink)
    assert broken_steps([query, sink]) == [sink, query]


def test_a_few_unconnected_topics_keep_their_names(site: Site) -> None:
    topics = dict.fromkeys("xyz", Role("plain"))
    found = survey(site.brokers, deque(), {})._replace(topics=topics, groups={}, jobs=[])
    assert [box.label for box in boxes_of(found)] == ["x", "y", "z"]


def test_a_wait_lasts_while_a_group_lags_at_one_offset() -> None:
    waits: Waits = {}
    key = TopicPartition("a", 0)
    found = [
        still_groups(waits, {"topic a": {key: end}, "group g": {key: offset}}, now_s=now_s)
        for now_s, offset, end in ((0, 4, 5), (100, 4, 9), (130, 4, 9), (170, 4, 9), (180, 5, 9))
    ]
    assert found == [{}, *({"group g": seconds} for seconds in (0, 30, 70, 0))]


def test_a_consumer_may_commit_rarely(site: Site) -> None:
    found = survey(site.brokers, deque(), {})
    found.summaries[MARKUP] = replace(found.summaries[MARKUP], state="stable")
    shown = []
    for seconds in (30, 600, 1800):
        found.still_s[f"group {MARKUP}"] = seconds
        shown += [(box.state, box.severity) for box in boxes_of(found) if box.name == MARKUP]
    assert shown == [("running", 0), ("no commits", 0), ("no commits", 1)]


def test_a_later_visit_does_not_get_the_answer_of_the_last_one(browser: TestClient) -> None:
    cluster = browser.app.state.accounts.owner.cluster  # type: ignore[attr-defined]
    cluster._answers["state"] = Answer("running", at_s=time.monotonic() - 90, took_s=1)
    assert asyncio.run(cluster.known("state", lambda _brokers: "stopped")) == "stopped"


def test_the_mirror_of_an_edge_leads_from_its_topics_to_the_centre(site: Site) -> None:
    found = survey(site.brokers, deque(), {})
    run = Run(cluster="centre:9092", topics=("clicks",))
    mirror = replace(found.jobs[0], kind="mirror", links=(), run=run)
    (box,) = (each for each in boxes_of(found._replace(jobs=[mirror])) if each.type == "job")
    assert [each.label for each in (*box.inputs, *box.outputs)] == ["clicks", "centre:9092"]


def test_a_lagging_query_without_a_report_is_not_green(site: Site, browser: TestClient) -> None:
    site.fill("visits", age_s=7200)
    site.commit("sql-counts", "visits", 2, SQL_MARK)
    browser.app.state.accounts.owner.cluster.forget()  # type: ignore[attr-defined]
    page = browser.get("/pipeline?search=visits").text
    site.admin.delete_topic("visits")
    assert "The state of 1 stage is unknown" in page
    assert "8 records behind" in page
    assert "last record 2h " in page


def test_workers_that_run_each_night_are_no_problem(site: Site) -> None:
    site.fill("bills")
    site.commit("nightly", "bills", 2, str(Holdup()))
    boxes = boxes_of(survey(site.brokers, deque(), {}))
    site.admin.delete_topic("bills")
    (box,) = (each for each in boxes if each.name == "nightly")
    assert (box.health, box.lag, box.problems) == ("idle", 8, [])


def test_a_nightly_consumer_shows_what_waits(site: Site, browser: TestClient) -> None:
    site.fill("invoices", age_s=7200)
    forget_arrivals(site.cluster)
    site.commit("accounting", "invoices", 2, "")
    browser.app.state.accounts.owner.cluster.forget()  # type: ignore[attr-defined]
    page = browser.get("/pipeline?search=invoices").text
    site.admin.delete_topic("invoices")
    assert "unread for 2h" in page
    assert "Look here first" not in page


def test_a_job_without_its_topic_gets_the_command_that_creates_it(site: Site) -> None:
    job = replace(
        describe_job(site.brokers, "sum").status,
        links=(Link("clicks", "sums", "sql-sums"), Link("gone", "sums", "sql-sums")),
        problems=(Problem(Cause.TOPIC_MISSING),),
    )
    (problem,) = problems_of(Pipeline(site.brokers), job)
    assert problem.fixes[0].command == "raftlog topics create gone"


def test_a_job_near_retention_gets_the_command_that_raises_it(site: Site) -> None:
    job = replace(
        describe_job(site.brokers, "sum").status, problems=(Problem(Cause.RETENTION_NEAR),)
    )
    (problem,) = problems_of(Pipeline(site.brokers), job)
    assert "clicks --config retention.ms=" in problem.fixes[0].command


def test_an_accepted_loss_needs_rights_on_its_topics(site: Site) -> None:
    site.fill("fines")
    site.admin.create_acls("ANONYMOUS", operations="delete", topics="fines")
    pipeline = Pipeline(site.brokers)
    pipeline.gaps = [
        Gap(link=Link(topic, "/a", "g"), problem=topic, accepted_ms=1)
        for topic in ("clicks", "fines", "shop.salaries")
    ]
    shown = [gap.problem for gap in permitted_gaps(pipeline)]
    site.admin.delete_topic("fines")
    assert shown == ["clicks", WITHHELD]


def test_each_box_leads_to_a_page(browser: TestClient) -> None:
    browser.app.state.accounts.owner.cluster.forget()  # Earlier tests have deleted topics.
    paths = re.findall(r'href="([^"]+)" class="step', browser.get("/pipeline").text)
    assert len(paths) >= 15
    for path in paths:
        page = browser.get(html.unescape(path))
        assert page.status_code == 200, path
        assert MARKUP not in page.text
    folded = browser.get("/topics?box=shop.a").text
    assert re.findall(r'href="/topics/([^"]+)"', folded) == ["shop.a", "shop.b", "shop.c"]


@pytest.mark.parametrize("path", ["/pipeline", "/topics"])
def test_bookkeeping_is_hidden_and_rights_apply(browser: TestClient, path: str) -> None:
    assert "_jobs" not in browser.get(path).text
    everything = browser.get(f"{path}?internal=1").text
    assert "_jobs.lake" in everything
    assert not re.search("salaries|payroll", everything)
    assert browser.get("/jobs/payroll").status_code == 404


def test_an_unreadable_job_is_not_called_healthy(site: Site, browser: TestClient) -> None:
    site.report("audit", "sink", "stuck")
    site.admin.create_acls("ANONYMOUS", operations=["describe", "delete"], topics="_jobs.audit")
    browser.app.state.accounts.owner.cluster.forget()  # type: ignore[attr-defined]
    assert "The state of 1 job is unknown" in browser.get("/pipeline?search=audit").text
    assert "authorization failed" in browser.get("/jobs/audit").text
    site.admin.delete_topic("_jobs.audit")


def views_of(site: Site, browser: TestClient, name: str) -> list[str]:
    """Return all that shows a job, and delete the job."""
    browser.app.state.accounts.owner.cluster.forget()  # type: ignore[attr-defined]
    paths = (f"/pipeline?search={name}", f"/jobs/{name}", f"/jobs?search={name}")
    views = [browser.get(path).text for path in paths]
    describe = ("-b", site.cluster.bootstrap_servers, "jobs", "describe", name)
    views += [run_here(*describe)[0], run_here(*describe, "--json")[0]]
    site.admin.delete_topic(f"_jobs.{name}")
    return views


@pytest.mark.parametrize("kind", ["capture", "sink", "sql"])
def test_a_job_names_no_hidden_topic(site: Site, browser: TestClient, kind: str) -> None:
    topic = "shop.salaries"
    more = {
        "last_error": topic,
        "warnings": (topic,),
        "alerts": (topic,),
        "differences": (Difference(topic, topic),),
        "query": f"from {topic}",
        "destination": Destination(topics=topic, format="delta", place="/a"),
    }
    site.report(f"hr-{kind}", kind, "retrying", Link(topic, topic), **more)
    for view in views_of(site, browser, f"hr-{kind}"):
        assert "salaries" not in view
        assert "need READ on all topics" in view


def test_only_readers_of_its_topics_see_a_jobs_error(site: Site, browser: TestClient) -> None:
    site.fill("cards")
    for operation in ("delete", "read"):
        site.admin.create_acls("ANONYMOUS", operations=operation, topics="cards")
        site.report(operation, "sink", "retrying", Link("cards", "/a"), last_error="bad: visa")
        for view in views_of(site, browser, operation):
            assert ("visa" in view) == (operation == "read")
    site.admin.delete_topic("cards")


def test_a_monitor_gets_an_error_that_the_console_withholds(
    site: Site, browser: TestClient
) -> None:
    site.report("wages", "sink", "retrying", Link("shop.salaries", "/a"), last_error="bad: bonus")
    browser.app.state.accounts.owner.cluster.forget()  # type: ignore[attr-defined]
    page = browser.get("/attention").text
    listing, _ = run_here("-b", site.cluster.bootstrap_servers, "jobs", "--json")
    findings = site.admin.diagnose()
    site.admin.delete_topic("_jobs.wages")
    assert "job wages" in page
    assert not re.search("bonus|salaries", page)
    assert "bonus" in listing
    assert any("bonus" in each.meaning for each in findings)


def test_the_place_of_a_sink_keeps_its_variables(site: Site, browser: TestClient) -> None:
    lake = Destination(topics="shop.*", format="delta", place="/s3cret/lake")
    target = Redaction(Job("vault", "sink", {"delta": ["${BASE}/lake/"]})).target(lake)
    link = Link("shop.a", "/s3cret/lake/a", "vault", bad_count=1)
    site.report("vault", "sink", "running", link, destination=lake, target=target)
    for view in views_of(site, browser, "vault"):
        assert "s3cret" not in view
        assert "${BASE}/lake/a" in view


@pytest.mark.parametrize(
    ("place", "text", "shown"),
    [
        ("/shop", "/shop/shop.orders, not /shopping", "${LAKE}/shop.orders, not /shopping"),
        ("/shop", "see /shop_errors.", "see ${LAKE}_errors."),
        ("file:///shop/", "file:///shop/a or /shop/b", "${LAKE}/a or ${LAKE}/b"),
        ("a", "a.orders has failed", "${LAKE}.orders has failed"),
        ("/", "/orders", "/orders"),
    ],
)
def test_only_a_whole_place_becomes_its_variable(
    site: Site, place: str, text: str, shown: str
) -> None:
    lake = Destination(topics="*", format="delta", place=place)
    job = replace(status.read_status(site.brokers, "lake"), destination=lake, target="${LAKE}")
    assert with_variable_names(job, text) == shown


def test_a_wrong_clock_is_named_as_the_cause(site: Site) -> None:
    report = replace(status.read_status(site.brokers, "lake"), links=())
    (problem,) = check_jobs(Facts(jobs=[status.as_seen_at(report, now_ms=0)]))
    assert "clock is wrong" in problem.meaning
    assert problem.fixes[0].command == "raftlog jobs"


def test_pages_name_their_owner(site: Site, browser: TestClient) -> None:
    site.admin.create_topic("windows", partitions=1, configs={"cleanup.policy": "compact"})
    site.admin.produce("windows", [Record(key=b"k", value=b"{}", headers=[(WINDOW_HEADER, b"1")])])
    browser.app.state.accounts.owner.cluster.forget()  # type: ignore[attr-defined]
    for path, words in {
        "/topics/shop.a": "Written by the capture shop",
        "/topics/windows": "Written by a query",
        "/topics/clicks": "",
        "/groups/sink-a": "The position of the sink lake",
    }.items():
        assert f'data-source="{path}/owner"' in browser.get(path).text
        assert re.sub(r"<.*?>", "", browser.get(f"{path}/owner").text).strip() == words


@pytest.mark.parametrize(
    ("name", "texts"),
    [
        ("shop", ["db/shop", "has stopped at a possible loss", "once with --accept-loss"]),
        ("lake", ["/lake (delta)", "/lake/a: its table of bad records has 3 records"]),
        ("sum", ["select 1 from clicks", "sums: it lacks 2 records, which sums_errors has"]),
    ],
)
def test_the_page_and_the_command_agree(
    site: Site, browser: TestClient, name: str, texts: list[str]
) -> None:
    printed, _ = run_here("-b", site.cluster.bootstrap_servers, "jobs", "describe", name)
    for shown in (printed, browser.get(f"/jobs/{name}").text):
        assert [text for text in texts if text not in shown] == []


def test_a_record_can_not_suggest_a_command(site: Site) -> None:
    cluster = ("-b", site.cluster.bootstrap_servers)
    (problem,) = json.loads(run_here(*cluster, "jobs", "describe", "sum", "--json")[0])["problems"]
    commands = [fix["command"] for fix in problem["fixes"]]
    assert "raftlog topics delete clicks" not in commands
    show = next(each for each in commands if each.startswith("raftlog consume"))
    assert len(run_here(*cluster, *shlex.split(show)[1:])[0].splitlines()) == 10
    assert "there is no job x" in run_here(*cluster, "jobs", "describe", "x", status=1)[1]


@pytest.mark.parametrize(
    "part",
    [
        "'salt'",
        "'it''s salt'",
        r"E'\' salt'",
        r"'\' || 'salt'",
        "$$salt$$",
        "$a$ $$ salt $a$",
        "-- it's salt\n 'salt'",
        "/* /* */ salt */",
        "\"it's\" || 'salt'",
        "'salt",
        "4711",
    ],
)
def test_a_query_is_shown_without_secrets(part: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PIN", "4711")
    shown = Redaction(Job("a", "sql", {"sql": ["${PIN}"]})).query(f"select id, {part} from t")
    assert shown.startswith("select id,")
    assert not re.search("salt|4711", shown)


@pytest.mark.parametrize("value", ["salt", "salt99", "O'Briensalt"])
def test_an_error_is_shown_without_the_strings_of_its_query(value: str) -> None:
    error = f"can't convert string '{value}' to INT32"
    assert without_strings(error, query="select 'salt' || id") == error.replace("salt", "***")


def test_a_database_is_shown_without_secrets() -> None:
    assert without_login("postgresql://u:pw@db:1/shop?password=pw") == "db:1/shop"
    for url in ("x://u:p/w@db", "x://u:p@w@db", "x://u:p?w@db", "x://db?password=p@w", "a=pw"):
        assert without_login(url) is None


@pytest.fixture
def address(site: Site) -> Iterator[str]:
    with listening("127.0.0.1", 0) as listener:
        server = make_server(make_app(site.brokers.session))
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield f"http://localhost:{listener.getsockname()[1]}"
        server.should_exit = True
        thread.join()


@needs_chromium
@pytest.mark.long
def test_the_map_in_a_browser(address: str) -> None:
    problems: list[str] = []
    urls: list[str] = []
    expect.set_options(timeout=60_000)
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET).new_page()
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", lambda message: problems.append(message.text))
        page.on("request", lambda request: urls.append(request.url))
        page.goto(f"{address}/pipeline")
        expect(page.locator("#arrows path")).to_have_count(14)
        expect(page.locator("#map > .step")).to_have_count(0)  # Steps in a cycle have lanes too.
        expect(page.locator(".first")).to_have_id("job-shop")
        expect(page.locator(".first")).to_have_css("border-top-color", "rgb(179, 38, 30)")
        page.emulate_media(color_scheme="dark")
        expect(page.locator(".first")).to_have_css("border-top-color", "rgb(242, 135, 125)")

        for width in (360, 1200):
            page.set_viewport_size({"width": width, "height": 800})
            places = page.evaluate(
                "[...document.querySelectorAll('.step')].map(box => box.getBoundingClientRect())"
            )
            assert max(each["right"] for each in places) <= width
            for one, later in combinations(places, 2):
                assert one["right"] < later["left"] or one["bottom"] < later["top"]

        for key in ("j", "ArrowRight", "ArrowRight", "ArrowDown", "ArrowLeft"):
            page.keyboard.press(key)
        page.locator("#job-shop").element_handle().wait_for_element_state("hidden")
        expect(page.locator("#job-shop")).to_be_focused()  # Even after a refresh.
        page.keyboard.press("Enter")
        page.wait_for_url("**/jobs/shop")
        page.get_by_role("button", name="Copy").first.press("Enter")
        assert "raftlog docs run-jobs" in page.evaluate("navigator.clipboard.readText()")

        page.goto(f"{address}/pipeline")
        page.get_by_role("searchbox").fill("clicks")
        expect(page.locator(".step .name")).to_have_text(["clicks", "sum", "sums", "sums_errors"])
    assert not problems
    assert all(url.startswith(address) for url in urls)
