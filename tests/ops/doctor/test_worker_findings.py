"""What tells workers that hang or crash from long jobs and deployments."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.json_report import BYTES_MAX
from raftlog.base.protocol.work_report import GroupWork, Raised, TopicWork
from raftlog.clients.admin.holdups import Presence
from raftlog.node.server.work_reports import WorkReports
from raftlog.ops.doctor import diagnosis, reading
from raftlog.ops.doctor.checks.clients import late_consumer_notes
from raftlog.ops.doctor.checks.queues import check_queues, ended_queue_notes, long_job_notes
from raftlog.ops.doctor.facts import Facts, Queue, Reading
from raftlog.ops.doctor.metrics import JobMetrics

KEY = TopicPartition("jobs", 0)
RUNS = (TopicWork("jobs", jobs=5, running=1, still_ms=150_000),)
NOT_FETCHED = (TopicWork("jobs", jobs=5, still_ms=150_000),)
CIRCLES = GroupWork(put_off_for_ms=300_000, put_off_ago_ms=200_000)
PUT_OFF = {"put_off_job": (KEY, 7), "put_off_ms": 500_000}
STILL = "workers-stand-still"
BEHIND = "falls-behind"


def growing(time_ms: int, still_ms: int = 0) -> tuple[TopicWork]:
    work = TopicWork("jobs", 50, 1, still_ms=still_ms, age_ms=400_000, growing_ms=time_ms)
    return (work,)


CASES: dict[str, tuple[dict[str, Any], list[str]]] = {
    "hangs": ({"work": [GroupWork(RUNS, 150_000, 900)]}, [STILL]),
    "fetches-nothing": ({"work": [GroupWork(NOT_FETCHED)]}, [STILL]),
    "long-jobs": ({"work": [GroupWork(RUNS, 150_000, 100_000)]}, ["note"]),
    "first-job": ({"work": [GroupWork(RUNS)]}, ["note"]),
    "moves-elsewhere": ({"work": [GroupWork(RUNS, 150_000, 900), GroupWork((), 50, 900)]}, []),
    "quiet-topic": ({"work": [GroupWork((), 10**9, 900)]}, []),
    "ordered-hangs": ({"presences": {KEY: Presence.HANGING}}, [STILL]),
    "ordered-long-job": ({"presences": {KEY: Presence.LONG_JOB}}, ["note"]),
    "ordered-was-terminated": ({"presences": {KEY: Presence.TERMINATED}}, []),
    "ordered-falls-behind": ({"presences": {KEY: Presence.BEHIND}}, [BEHIND]),
    "falls-behind": ({"work": [GroupWork(growing(300_000))]}, [BEHIND]),
    "long-jobs-fall-behind": ({"work": [GroupWork(growing(300_000, 150_000))]}, [BEHIND]),
    "hangs-and-falls-behind": (
        {"work": [GroupWork(growing(300_000, 150_000), 150_000, 900)]},
        [STILL],
    ),
    "put-off": ({"work": [CIRCLES], **PUT_OFF}, [STILL]),
    "put-off-briefly": ({"work": [GroupWork(put_off_for_ms=200_000)], **PUT_OFF}, []),
    "succeeds-elsewhere": ({"work": [CIRCLES, GroupWork(succeeded_ago_ms=50)], **PUT_OFF}, []),
    "waiting-jobs-were-deleted": ({"work": [CIRCLES]}, []),
    "ordered-works": ({"presences": {KEY: Presence.WORKING}}, []),
}


@pytest.mark.parametrize("case", CASES)
def test_workers_that_finish_nothing(case: str) -> None:
    fields, expected = CASES[case]
    facts = Facts(queues=[Queue(group="g", now_ms=0, subscribed=["jobs"], **fields)])
    codes = [each.code for each in check_queues(facts)]
    assert codes + ["note" for _ in long_job_notes(facts)] == expected
    unknown = diagnosis._unknown_subjects(facts, ignored=())
    assert list(unknown) == (["group g"] if "note" in expected else [])


@pytest.mark.parametrize(
    ("rights", "seen"),
    [([], []), ([Operation.DESCRIBE], [""]), ([Operation.DESCRIBE, Operation.READ], ["secret"])],
)
def test_only_readers_see_an_exception(rights: list[Operation], seen: list[str]) -> None:
    access = Mock(allows=lambda context, operation, *_, is_logged: operation in rights)
    reports = WorkReports(lambda group: GroupWork(), access)
    reports.note_raised("g", "jobs", Raised(0, 7, "secret"))
    topics = reports.report(Mock(), "g").topics
    assert [each.raised for each in topics] == [Raised(0, 7, text) for text in seen]
    assert not reports.report(Mock(), "other").topics


def test_a_backlog_that_shrinks_is_a_note_and_a_metric() -> None:
    queues = [
        Queue(group="g", now_ms=0, subscribed=["jobs"], work=[GroupWork(growing(0))]),
        Queue(group="of-another-program", now_ms=0, is_ordered=True),
    ]
    hours_old = Reading("g", KEY, committed=5, start=0, end=9, recent=9)
    found = diagnosis._diagnosis(Facts(queues=queues, readings=[hours_old]), ())
    assert not found.findings
    assert [each for each in found.notes if "oldest job of group g" in each]
    families = {each.name: each.samples for each in JobMetrics([], found).collect()}
    (sample,) = families["raftlog_oldest_due_age_seconds"]
    assert (sample.labels, sample.value) == ({"subject": "group g"}, 400)


def test_a_report_fits_into_a_config() -> None:
    reports = WorkReports(lambda group: GroupWork(), None)
    for number in range(50):
        reports.note_raised("g", f"{number:0249}", Raised(0, 2**62, "\0" * 5000))
    assert len(reports.report(Mock(), "g").format().encode()) <= BYTES_MAX


@pytest.mark.parametrize(
    ("last_move", "first_fresh", "since_ms"),
    [(None, 9, 0), ((5, 700), 9, 700), ((3, 700), 9, math.inf), (None, 5, math.inf)],
    ids=["crash-loop", "until-the-last-move", "old-backlog-moves", "records-are-new"],
)
def test_rebalances_count_only_while_records_wait(
    monkeypatch: pytest.MonkeyPatch,
    last_move: tuple[int, int] | None,
    first_fresh: int,
    since_ms: float,
) -> None:
    monkeypatch.setattr(reading, "first_fresh", lambda *_, **__: {KEY: first_fresh})
    facts = Facts(readings=[Reading("g", KEY, committed=5, start=0, end=9)])
    moves = {("g", KEY): last_move} if last_move else {}
    assert reading._still_since_ms(Mock(), "g", facts, moves, now_ms=10**6) == since_ms


@pytest.mark.parametrize(
    ("ends", "hours", "said"),
    [
        ([(9, True), (99, False)], 24, "note"),
        ([(9, True)], 27, "no-worker"),
        ([(99, True), (9, False)], 1, "no-worker"),
        ([], 1, "no-worker"),
    ],
    ids=["nightly", "overdue", "killed-at-the-new-leader", "no-evidence"],
)
def test_a_queue_without_workers(ends: list[tuple[int, bool]], hours: int, said: str) -> None:
    work = [GroupWork(left_ago_ms=ms, is_planned_end=is_planned) for ms, is_planned in ends]
    queue = Queue(
        group="g", now_ms=0, work=work, unattended=Counter(jobs=7), unattended_ms=hours * 3600_000
    )
    facts = Facts(queues=[queue])
    codes = [each.code for each in check_queues(facts)]
    assert codes + ["note" for _ in ended_queue_notes(facts)] == [said]


def test_the_metrics_show_that_a_queue_was_not_examined() -> None:
    found = diagnosis._diagnosis(Facts(unknown={"queues": "group mail: not authorized"}), ())
    families = {each.name: each.samples for each in JobMetrics([], found).collect()}
    assert {"subject": "check queues"} in [each.labels for each in families["raftlog_unknown"]]


@pytest.mark.parametrize(
    ("fresh", "recent", "count"),
    [(9, 0, 1), (6, 0, 0), (9, 9, 0)],
    ids=["late", "marker", "warned"],
)
def test_a_consumer_that_may_hang_gets_a_note(
    monkeypatch: pytest.MonkeyPatch, fresh: int, recent: int, count: int
) -> None:
    monkeypatch.setattr(reading, "first_fresh", lambda *_, **__: {KEY: fresh})
    pipeline = Mock(groups={"g": Mock(kind="consumer")})
    one = Reading("g", KEY, committed=5, start=0, end=9, recent=recent)
    facts = Facts(readings=reading._with_lateness(pipeline, [one], now_ms=10**6))
    assert len(list(late_consumer_notes(facts))) == count
