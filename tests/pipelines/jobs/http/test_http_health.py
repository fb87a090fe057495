"""When the refusals of an input are a problem, and how its instances add up."""

from __future__ import annotations

import asyncio
import hmac
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from raftlog.clients.registry.web import server_config
from raftlog.ops.doctor.metrics import JobMetrics
from raftlog.pipelines.job_state.instances import combined
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobState, JobStatus, Run
from raftlog.pipelines.job_state.traffic import Traffic
from raftlog.pipelines.jobs.http.access import Access
from raftlog.pipelines.jobs.http.application import Application
from raftlog.pipelines.jobs.http.body_records import Splitter
from raftlog.pipelines.jobs.http.in_flight import unacknowledged
from raftlog.pipelines.jobs.http.refusals import FailedLogin, Refusal
from raftlog.pipelines.jobs.http.request import Request
from raftlog.pipelines.jobs.http.rules import Rules
from raftlog.pipelines.jobs.http.signatures import Verifier
from raftlog.pipelines.jobs.http.tally import OTHER_TOPIC, Tally

WRONG = Refusal(401, "token", "the request has no token")


@pytest.mark.parametrize(
    ("events", "now_s", "broken"),
    [
        ("", 60, []),
        ("-a -a", 60, []),
        ("-a -a -a", 1, ["a"]),
        ("-a -a -a", 25 * 3600, ["a"]),
        ("- - -", 25 * 3600, []),
        ("+a -a -a -a", 1, []),
        ("+a -a -a -a", 60, ["a"]),
        ("-a -a -a +a", 60, []),
        ("-a -a -a +b", 60, ["a"]),
        ("- - -", 60, [OTHER_TOPIC]),
        ("- - - +b", 60, []),
    ],
)
def test_only_a_series_of_refusals_is_a_problem(events: str, now_s: int, broken: list[str]) -> None:
    tally = Tally()
    for event in events.split():
        if event[0] == "+":
            tally.note_accepted(event[1:], 1, 0)
        else:
            tally.note_refused(event[1:], WRONG, 0)
    assert [each.subject for each in tally.problems(now_s)] == broken


@pytest.mark.parametrize(
    ("headers", "broken"), [({}, []), ({"x-hub-signature-256": "sha256=00"}, ["a"])]
)
def test_one_rare_webhook_shows_a_changed_secret(
    headers: dict[str, str], broken: list[str]
) -> None:
    request = Request("POST", "a", headers, {})
    with pytest.raises(Refusal) as refused:
        list(Verifier("github", ["old"]).check(request, b"{}", now_s=0))
    tally = Tally()
    tally.note_refused("a", refused.value, 0)
    assert [each.subject for each in tally.problems(7 * 24 * 3600)] == broken


OLD_TOKEN = FailedLogin(401, "token", "the token is wrong")
BAD_BODY = Refusal(400, "body", "the body is empty")


@pytest.mark.parametrize(
    ("refusal", "topic", "every_s", "until_s", "is_warning"),
    [
        (OLD_TOKEN, "a", 30, 65, True),
        (OLD_TOKEN, "a", 600, 1300, True),
        (OLD_TOKEN, "a", 1, 50, False),
        (BAD_BODY, "a", 5, 310, True),
        (BAD_BODY, "a", 5, 200, False),
        (BAD_BODY, "a", 100, 3000, False),
        (WRONG, "a", 1, 3000, False),
        (WRONG, None, 1, 3000, False),
    ],
    ids=["rotation", "rare sender", "moment", "bad body", "burst", "few", "no token", "scanner"],
)
def test_refusals_beside_a_sender_that_works(
    refusal: Refusal, topic: str | None, every_s: int, until_s: int, is_warning: bool
) -> None:
    tally = Tally()
    for now_s in range(until_s):
        if now_s % every_s == 0:
            tally.note_refused(topic, refusal, now_s)
        tally.note_accepted("a", 1, now_s)
    codes = [each.code for each in tally.problems(until_s)]
    assert codes == ([Cause.SOME_REFUSED] if is_warning else [])
    assert not list(tally.problems(until_s + 3 * every_s + 60))


def test_the_first_refusal_of_each_kind_is_logged_and_then_counts() -> None:
    tally = Tally()
    for topic in ("a", "a", "b", "a"):
        tally.note_refused(topic, WRONG, 0)
    first = "refused a request for {} with 401: the request has no token"
    assert list(tally.log.take_lines(0)) == [first.format("a"), first.format("b")]
    assert not list(tally.log.take_lines(59))
    count = "refused 2 more requests for a for the reason `token`"
    assert list(tally.log.take_lines(60)) == [count]
    assert not list(tally.log.take_lines(999))


@pytest.mark.parametrize(
    ("scheme", "is_proven", "status", "is_lost"),
    [
        ("github", True, 503, True),
        ("stripe", True, 503, False),
        ("stripe", True, 400, True),
        ("github", False, 401, False),
        ("github", False, 413, True),
        ("stripe", False, 413, False),
    ],
)
def test_which_refusals_lose_a_webhook(
    scheme: str, is_proven: bool, status: int, is_lost: bool
) -> None:
    request = Request("POST", "a", {"x-hub-signature-256": "sha256=00"}, {})
    request.is_proven = is_proven
    rules = Rules(Access(is_local=False), Splitter(), Verifier(scheme, ["secret"]))
    assert rules.is_lost(request, Refusal(status, "reason", "")) == is_lost


@pytest.mark.parametrize("secret", ["right", "wrong"])
@pytest.mark.parametrize(
    ("is_signed", "method", "path", "status", "is_delivery"),
    [
        (True, "POST", "//topics/pay", 404, True),
        (True, "POST", "/topics/other", 404, True),
        (True, "PATCH", "/topics/pay", 405, True),
        (False, "POST", "/", 404, True),
        (False, "GET", "/topics/pay", 405, True),
        (False, "GET", "/", 404, False),
        (False, "DELETE", "/topics/pay", 405, False),
    ],
)
def test_a_known_sender_with_a_wrong_address_leaves_a_gap(
    secret: str, is_signed: bool, method: str, path: str, status: int, is_delivery: bool
) -> None:
    rules = Rules(Access(tokens=["right"], is_local=False), Splitter())
    header = b"authorization", f"Bearer {secret}".encode()
    if is_signed:
        verifier = Verifier("github", ["right"])
        rules = Rules(Access(is_local=False), Splitter(verifier=verifier), verifier)
        digest = hmac.new(secret.encode(), b"{}", "sha256").hexdigest()
        header = b"x-hub-signature-256", f"sha256={digest}".encode()
    application = Application(["pay"], rules)
    application.sender = Mock()
    scope = {"method": method, "path": path, "headers": [header], "query_string": b""}
    receive = AsyncMock(return_value={"type": "http.request", "body": b"{}", "more_body": False})
    send = AsyncMock()
    asyncio.run(application(scope | {"http_version": "1.1"}, receive, send))

    head, body = (call.args[0] for call in send.call_args_list)
    is_lost = is_delivery and secret == "right"
    assert head["status"] == status
    assert (b"/topics/pay" in body["body"]) == is_lost
    found = [(each.code, "/topics/pay" in each.detail) for each in application.tally.problems(0)]
    assert found == ([(Cause.SENDER_REFUSED, True)] if is_lost else [])
    assert not application.in_flight.size_bytes


def test_a_quiet_input_is_well_after_an_outage() -> None:
    tally = Tally()
    for _ in range(3):
        tally.note_failure("a", Problem(Cause.UNREACHABLE), 5)
        tally.note_refused("a", unacknowledged(), 5)
    assert tally.failure(6)
    assert list(tally.problems(6))
    tally.note_outage(4)
    assert (tally.failure(6), list(tally.problems(6))) == (None, [])


def report(host: str, state: JobState = "running", rate: float = 0) -> JobStatus:
    run = Run(instance=host, traffic=Traffic(records_per_s=rate, refusal_counts={"body": 1}))
    return JobStatus(name="web", kind="http", state=state, host=host, reported_ms=1, run=run)


def test_the_last_reports_of_serving_instances_add_up() -> None:
    reports = [report("a", rate=9), report("b", rate=2), report("a", rate=3), report("c", "ended")]
    job = combined(reports)
    assert job.state == "running"
    assert job.run.traffic == Traffic(instance_count=2, records_per_s=5, refusal_counts={"body": 2})
    metrics = {each.name: each.samples for each in JobMetrics([job]).collect()}
    names = ("instances", "records_per_second", "refused_requests")
    assert [metrics[f"raftlog_job_{name}"][0].value for name in names] == [2, 5, 2]


def test_a_good_instance_does_not_hide_a_bad_one() -> None:
    refusing = replace(report("b"), problems=(Problem(Cause.REQUESTS_REFUSED),))
    assert combined([refusing, report("a")]).problems == refusing.problems
    assert combined([report("b", "retrying"), report("a")]).host == "b"


def test_httptools_does_not_change_the_console_or_the_registry() -> None:
    assert server_config(print, closing_s=1).http == "h11"
