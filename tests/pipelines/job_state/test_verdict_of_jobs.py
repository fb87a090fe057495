"""The verdict on jobs, the clock of their waits, and the stored form of their problems."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from random import Random
from typing import Any

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record
from raftlog.ops.doctor.metrics import JobMetrics
from raftlog.pipelines.job_state.bad_records import BadTable, Mark
from raftlog.pipelines.job_state.evidence import Evidence, JobEvidence, Reading
from raftlog.pipelines.job_state.links import Difference, Link
from raftlog.pipelines.job_state.own_topics import BATCH_BYTES_MAX
from raftlog.pipelines.job_state.positions import Backlog, Position, Source
from raftlog.pipelines.job_state.problems import CAUSES, Cause, Problem
from raftlog.pipelines.job_state.reports import (
    LIVE_STATES,
    STUCK_AFTER_S,
    JobStatus,
    Run,
    Wait,
    continued,
    with_problems,
)
from raftlog.pipelines.job_state.status import DEAD_AFTER_S, KEY, as_seen_at, decode, encode
from raftlog.pipelines.job_state.verdict import verdict
from raftlog.pipelines.job_state.waits import WAITS_MAX, WaitClock
from tests.seeds import seeds

NOW_MS = 1_800_000_000_000
LATE_S = STUCK_AFTER_S + 1
SALES = TopicPartition("sales", 0)
OFFSET = 10
CAUGHT_UP = Backlog()
WAITING = Backlog(5, first_ms=NOW_MS - 3600_000)
HELD = WAITING._replace(held_at=OFFSET, holds_others=True)


def report(**fields: Any) -> JobStatus:
    """Return the report of a query that claims to be well."""
    usual = {
        "name": "totals",
        "kind": "sql",
        "state": "running",
        "host": "a",
        "reported_ms": NOW_MS,
        "lag_records": 0,
        "lag_s": 0.0,
        "links": (Link("sales", "totals", "group"),),
        "run": Run(waits=()),
    }
    return JobStatus(**usual | fields)


def waited(time_s: float, *, is_held: bool = False, **fields: Any) -> Run:
    return Run(waits=(Wait(*SALES, OFFSET, is_held, time_s, time_s),), **fields)


def judged(job: JobStatus, backlog: Backlog = CAUGHT_UP, offset: int = OFFSET) -> JobStatus:
    source = Source(SALES, range(offset + backlog.lag), unread_ms=backlog.first_ms, backlog=backlog)
    own = JobEvidence(job, [Reading(Position(offset), source)], is_complete=True)
    (found,) = verdict(Evidence(now_ms=NOW_MS, jobs=[own], transactional_ids={SALES: "till"}))
    return found


def codes(job: JobStatus) -> list[Cause]:
    return [each.code for each in job.problems]


# --- the verdict ---


@pytest.mark.parametrize(("left_s", "causes"), [(86_400, []), (600, [Cause.RETENTION_NEAR])])
def test_a_pause_is_no_problem_until_retention_is_near(left_s: int, causes: list[Cause]) -> None:
    run = Run(paused_ms=NOW_MS - 3600_000, cluster="centre")
    value = encode(
        report(kind="mirror", state="paused", links=(), retention_left_s=left_s, run=run)
    )
    assert json.loads(value)["state"] == "ended"  # Earlier releases skip an unknown state.
    job = judged(decode("edge", Record(0, NOW_MS, KEY, value)))
    assert (job.state, codes(job)) == ("paused", causes)
    # The alert rules of earlier releases would fire for a new value of the label `state`.
    samples = [each for family in JobMetrics([job]).collect() for each in family.samples]
    names = {each.name for each in samples if each.value}
    assert "raftlog_job_paused" in names
    assert "raftlog_job_state" not in names


@pytest.mark.parametrize(
    ("run", "backlog", "health", "causes"),
    [
        pytest.param(Run(waits=()), CAUGHT_UP, "good", [], id="quiet topic"),
        pytest.param(waited(1), WAITING, "good", [], id="old timestamps"),
        pytest.param(waited(STUCK_AFTER_S), WAITING, "good", [], id="at the limit"),
        pytest.param(waited(LATE_S, interval_s=60), WAITING, "good", [], id="long interval"),
        pytest.param(waited(LATE_S), CAUGHT_UP, "good", [], id="caught up since"),
        pytest.param(waited(LATE_S), WAITING, "problem", [Cause.STANDS_STILL], id="late"),
        pytest.param(Run(), WAITING, "unknown", [], id="earlier release, old timestamps"),
        pytest.param(waited(LATE_S, busy_sources=("sales",)), WAITING, "unknown", [], id="busy"),
        pytest.param(waited(1, is_held=True), HELD, "good", [], id="short transaction"),
        pytest.param(waited(LATE_S, is_held=True), WAITING, "good", [], id="ended transaction"),
        pytest.param(
            waited(LATE_S, is_held=True),
            HELD._replace(holds_others=False),
            "unknown",
            [],
            id="transaction that delays only itself",
        ),
    ],
)
def test_the_offsets_decide(run: Run, backlog: Backlog, health: str, causes: list[Cause]) -> None:
    job = judged(report(run=run), backlog)
    assert (job.health, codes(job), job.lag_records) == (health, causes, backlog.lag)


def test_a_wait_grows_with_the_age_of_its_report() -> None:
    job = judged(report(run=waited(LATE_S - 5), reported_ms=NOW_MS - 5000), WAITING)
    (problem,) = job.problems
    assert (job.state, job.lag_s) == ("stuck", LATE_S)
    assert (problem.subject, problem.figures) == ("sales", {"records": 5, "waited_s": LATE_S})
    assert problem.since_ms == NOW_MS - 1000 * LATE_S


def test_a_commit_after_the_report_ends_its_wait() -> None:
    assert judged(report(run=waited(LATE_S)), WAITING, OFFSET + 1).health == "good"


def test_an_open_transaction_is_named() -> None:
    job = judged(report(run=waited(LATE_S, is_held=True)), HELD)
    assert (job.health, codes(job), job.lag_records) == ("warning", [Cause.OPEN_TRANSACTION], 5)
    assert job.problems[0].figures == {"partition": 0, "offset": OFFSET, "transactional_id": "till"}


@pytest.mark.parametrize(
    ("state", "health", "cause"),
    [
        ("dead", "problem", Cause.DEAD),
        ("stopped", "problem", Cause.POSSIBLE_LOSS),
        ("stuck", "problem", Cause.STUCK),
        ("retrying", "warning", Cause.ERROR),
    ],
)
def test_a_bad_state_has_a_problem(state: str, health: str, cause: Cause) -> None:
    job = judged(report(state=state, last_error="why"))
    assert (job.health, job.problems) == (health, (Problem(cause, detail="why"),))


@pytest.mark.parametrize(("sign", "cause"), [(1, Cause.DEAD), (-1, Cause.WRONG_CLOCK)])
def test_silence_replaces_a_failure_but_no_bad_records(sign: int, cause: Cause) -> None:
    job = report(state="retrying", reported_ms=NOW_MS - sign * int(DEAD_AFTER_S + 1) * 1000)
    job = with_problems(job, [Problem(Cause.UNREACHABLE), Problem(Cause.BAD_RECORDS, "totals")])
    assert codes(judged(as_seen_at(job, now_ms=NOW_MS))) == [cause, Cause.BAD_RECORDS]


@pytest.mark.parametrize(
    ("failing_s", "lag", "health"),
    [(1, None, "warning"), (LATE_S, None, "problem"), (LATE_S, 0, "warning")],
)
def test_a_lasting_error_is_a_problem(failing_s: float, lag: int | None, health: str) -> None:
    job = report(kind="capture", state="retrying", lag_records=lag, run=Run(failing_s=failing_s))
    (found,) = verdict(Evidence(now_ms=NOW_MS, jobs=[JobEvidence(job)]))
    assert found.health == health


def test_a_runners_cluster_has_no_margin_for_an_ended_mirror() -> None:
    job = report(kind="mirror", state="ended", links=(), retention_left_s=0, run=Run(cluster="b"))
    (found,) = verdict(Evidence(now_ms=NOW_MS, jobs=[JobEvidence(job)]))
    assert (found.health, found.retention_left_s) == ("idle", None)


def test_bad_records_stay_open_until_their_table_is_counted_again() -> None:
    def with_bad(sources: str, **fields: Any) -> JobStatus:
        tables = tuple(BadTable(each, Mark(each, {0: 1}, 1), source=each) for each in sources)
        problems = [Problem(Cause.BAD_RECORDS, each) for each in sources]
        return with_problems(report(run=Run(bad_tables=tables, **fields)), problems)

    last = with_bad("abc", dismissals_end=5)
    job = continued(with_bad("a", uncounted_sources=("a", "b"), dismissals_end=9), last)
    assert (job, job.run.dismissals_end) == (with_bad("ab"), 5)
    assert continued(report(links=()), last) == last


def test_an_ended_job_shows_what_waits() -> None:
    job = judged(report(state="ended"), WAITING)
    assert (job.health, job.problems, job.lag_records, job.lag_s) == ("idle", (), 5, 3600)


@pytest.mark.parametrize(
    "job",
    [
        report(run=Run()),
        report(state="dead", reported_ms=0),
        report(kind="mirror", lag_records=None, lag_s=None),
    ],
)
def test_a_job_without_evidence_is_unknown(job: JobStatus) -> None:
    (found,) = verdict(Evidence(now_ms=NOW_MS, jobs=[JobEvidence(job)]))
    assert (found.health, found.problems) == ("unknown", ())


def test_a_later_step_inherits_a_difference() -> None:
    query = with_problems(report(), [Problem(Cause.BAD_RECORDS, "totals")])
    after = report(name="lake", kind="sink", links=(Link("totals", "lake", "lake"),))
    beside = report(name="raw", kind="sink", links=(Link("sales", "raw", "raw"),))
    jobs = [JobEvidence(query, topic_links=query.links), JobEvidence(after), JobEvidence(beside)]
    found = verdict(Evidence(now_ms=NOW_MS, jobs=jobs))
    assert list(map(codes, found)) == [[Cause.BAD_RECORDS], [Cause.INHERITED], []]


def any_report(random: Random, run: Run) -> JobStatus:
    job = report(
        kind=random.choice(["sql", "sink"]),
        state=random.choice(LIVE_STATES),
        lag_records=random.choice([None, 0, 1000]),
        lag_s=random.choice([None, 0.0, 1000.0]),
        health="good",
        run=replace(run, busy_sources=random.choice([(), (), ("sales",)])),
    )
    causes = random.sample(sorted(set(Cause) - {Cause.STANDS_STILL}), random.randrange(3))
    return with_problems(job, [Problem(each, random.choice(["", "totals"])) for each in causes])


@pytest.mark.parametrize("seed", seeds(200, short=3, long=10))
def test_a_report_never_hides_a_problem(seed: int) -> None:
    """A job works and hangs in turn, and says anything about itself."""
    random = Random(seed)
    clock = WaitClock()
    interval_s = random.choice([0, 60])
    offset = end = 0
    history: list[int | None] = []  # At each look, the position at which records waited.
    looks_max = int(interval_s + STUCK_AFTER_S) // 10 + 1
    late_count = 0
    for look in range(200):
        end += random.choice([0, 1, 20])
        if look % 100 < 50 and random.random() < 0.5:
            offset = random.choice([end, random.randint(offset, end)])
        history.append(offset if offset < end else None)
        is_late = history[-looks_max - 1 :] == [offset] * (looks_max + 1)
        late_count += is_late

        backlog = Backlog(end - offset, NOW_MS + random.choice([-(10**8), 0, 10**6]))
        waits = clock.waits({SALES: offset}, {SALES: backlog}, now_s=10.0 * look)
        claimed = any_report(random, Run(interval_s=interval_s, waits=waits))
        job = judged(claimed, backlog, offset)

        assert job.lag_records == end - offset
        assert set(claimed.problems) <= set(job.problems)
        stands_still = is_late and not claimed.run.busy_sources
        assert (Cause.STANDS_STILL in codes(job)) == stands_still
        if stands_still:
            assert job.health == "problem"
        if is_late or claimed.problems:
            assert job.health not in ("good", "idle")
        elif claimed.state == "running":
            assert job.health == "good"
    assert late_count


# --- the clock ---


def test_a_wait_begins_with_a_backlog_a_commit_or_the_end_of_a_transaction() -> None:
    clock = WaitClock()

    def waited_s(offset: int, backlog: Backlog, now_s: float) -> list[float]:
        waits = clock.waits({SALES: offset}, {SALES: backlog}, now_s=now_s)
        return [each.waited_s for each in waits]

    assert waited_s(1, CAUGHT_UP, 0) == []
    assert waited_s(1, WAITING, 1000) == [0]
    assert waited_s(1, Backlog(500), 1010) == [10]
    assert waited_s(2, WAITING, 1020) == [0]
    assert waited_s(OFFSET, HELD, 1030) == [0]
    assert waited_s(OFFSET, HELD, 2030) == [1000]
    assert waited_s(OFFSET, WAITING, 2040) == [0]


@pytest.mark.parametrize(("topic", "still_s"), [("sales", 0), ("other", 50)])
def test_only_a_commit_in_the_same_topic_counts_as_moving(topic: str, still_s: float) -> None:
    clock = WaitClock()
    moving = TopicPartition(topic, 1)
    clock.waits({SALES: 1, moving: 1}, {SALES: WAITING}, now_s=0)
    (wait,) = clock.waits({SALES: 1, moving: 2}, {SALES: WAITING}, now_s=50)
    assert (wait.waited_s, wait.still_s) == (50, still_s)


def test_a_report_has_the_longest_waits() -> None:
    clock = WaitClock()
    offsets = {TopicPartition("other", number): 0 for number in range(WAITS_MAX)} | {SALES: 0}
    clock.waits(offsets, {SALES: WAITING}, now_s=0)
    waits = clock.waits(offsets, dict.fromkeys(offsets, WAITING), now_s=5)
    assert (len(waits), waits[0].topic) == (WAITS_MAX, "sales")


# --- the stored form ---


def decoded(fields: dict[str, Any]) -> JobStatus:
    job = decode("totals", Record(0, NOW_MS, KEY, json.dumps(fields).encode()))
    assert job is not None
    return job


def stored(job: JobStatus) -> dict[str, Any]:
    return json.loads(encode(job))


def test_all_codes_and_fields_survive_storing() -> None:
    assert CAUSES.keys() == set(Cause)
    problems = [Problem(each, "größe", "why", {"offset": 2**62, "field": "7"}, 5) for each in Cause]
    run = waited(
        1.5,
        interval_s=60,
        file="/srv/jobs.toml",
        is_unnamed=True,
        cluster="centre",
        topics=("a",),
        busy_sources=("b",),
        ended_sources=("c",),
    )
    job = with_problems(report(run=run, last_error_ms=7), problems)
    assert asdict(decoded(stored(job))) == asdict(job)


def test_a_huge_report_stays_readable_and_unhealthy() -> None:
    problems = [Problem(Cause.DIFFERS, f"{'ö' * 200}{number}", "why") for number in range(500)]
    job = with_problems(report(), problems)
    assert len(encode(job)) < BATCH_BYTES_MAX
    assert judged(decoded(stored(job))).health == "problem"


def test_a_stored_health_is_ignored() -> None:
    assert decoded(stored(report()) | {"health": "good"}).health == "unknown"


ODD_VALUES = (
    None,
    True,
    -1,
    1.5,
    10**400,
    float("nan"),
    float("inf"),
    "",
    "\ud800",
    [[]],
    {"": {}},
)


@pytest.mark.parametrize(
    "path",
    [
        "last_error_ms",
        "problems",
        "problems.0",
        *(f"problems.0.{name}" for name in ("subject", "detail", "code", "figures", "since_ms")),
        "problems.0.figures.records",
        "run",
        *(f"run.{name}" for name in asdict(Run())),
        *(
            f"run.waits.0.{name}"
            for name in ("topic", "partition", "offset", "waited_s", "still_s")
        ),
    ],
)
def test_an_odd_value_neither_raises_nor_hides_a_difference(path: str) -> None:
    problem = Problem(Cause.BAD_RECORDS, "totals", "why", {"records": 1})
    *parents, last = (int(each) if each.isdigit() else each for each in path.split("."))
    for value in ODD_VALUES:
        place = fields = stored(with_problems(report(run=waited(1)), [problem]))
        for parent in parents:
            place = place[parent]
        place[last] = value
        job = judged(decoded(fields), WAITING)
        assert job.health == "problem", value
        assert json.dumps(asdict(job), allow_nan=False, ensure_ascii=False).encode()


def test_fields_of_a_later_release_are_ignored() -> None:
    job = with_problems(report(run=waited(1)), [Problem(Cause.FIELD_MISSING, "sales", "why")])
    fields = stored(job)
    fields["run"]["later"] = fields["problems"][0]["later"] = 1
    assert asdict(decoded(fields)) == asdict(job)


def earlier(**fields: Any) -> JobStatus:
    """Return a report that was stored without codes."""
    newer = ("problems", "run", "last_error_ms", "alerts")
    written = stored(report(**fields))
    return decoded({name: value for name, value in written.items() if name not in newer})


@pytest.mark.parametrize(
    ("kind", "reason", "cause", "figures"),
    [
        ("sql", "it lacks 1,200 records", Cause.BAD_RECORDS, {"records": 1200}),
        ("sink", "it lacks 1 row", Cause.BAD_RECORDS, {"records": 1}),
        ("capture", "it is not captured: it has no key", Cause.NOT_CAPTURED, {}),
        ("capture", "run `raftlog jobs snapshot shop t`", Cause.NEEDS_SNAPSHOT, {}),
        ("sink", "run `raftlog jobs snapshot shop t`", Cause.DIFFERS, {}),
        pytest.param("sink", f"it lacks {'9' * 5000} rows", Cause.DIFFERS, {}, id="long number"),
    ],
)
def test_an_earlier_difference_gets_a_code(
    kind: str, reason: str, cause: Cause, figures: dict[str, int]
) -> None:
    job = earlier(kind=kind, state="differs", differences=(Difference("t", reason),))
    assert job.problems == (Problem(cause, "t", reason, figures),)


def test_an_earlier_warning_is_a_problem_only_if_it_needs_action() -> None:
    warnings = ("group a is not copied", "it is catching up")
    assert codes(earlier(kind="mirror", warnings=warnings)) == [Cause.NOT_COPIED]
    assert codes(earlier(kind="mirror", state="ended", warnings=warnings)) == []
    assert codes(earlier(kind="capture", warnings=warnings)) == [Cause.CAPTURE_WARNING] * 2


def test_an_earlier_mirror_has_stopped_only_the_topics_in_its_error() -> None:
    links = tuple(Link(name, name) for name in ("sales", "eu.sales", "eu"))
    job = earlier(kind="mirror", state="stopped", links=links, last_error="eu.sales-0: deleted")
    assert [(each.code, each.subject) for each in job.problems] == [
        (Cause.POSSIBLE_LOSS, "eu.sales")
    ]
