"""Version 1 of a job's status and of a dismissal. Later releases must read all samples.

No job wrote the dismissal or the reports from 0.6 on, which together have a value in each field.
"""

from pathlib import Path

from raftlog.base.lateness import Delay, Look, Span
from raftlog.base.protocol.batches import Record
from raftlog.pipelines.job_state.bad_records import BadTable, Mark, table_id_of
from raftlog.pipelines.job_state.dismissals import _marks_in
from raftlog.pipelines.job_state.open_gaps import as_gap, gaps_in, lacking_gaps, mark_of
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import (
    Checkpoint,
    JobStatus,
    Refill,
    Request,
    Run,
    Throttle,
    Wait,
)
from raftlog.pipelines.job_state.requests import request_in
from raftlog.pipelines.job_state.status import KEY, decode
from raftlog.pipelines.job_state.traffic import LastRefusal, Traffic
from raftlog.pipelines.jobs.runtime.work import work_id_of

SAMPLES = Path(__file__).with_name("job-status-1")
MARK = Mark("0123456789abcdef", {0: 6}, 2)


def status_of(release: str, name: str) -> JobStatus:
    lines = (SAMPLES / f"{release}.tsv").read_text().splitlines()
    values = dict(line.split("\t") for line in lines)
    status = decode(name, Record(0, 1, KEY, values[name].encode()))
    assert status is not None
    return status


def test_the_added_fields_are_read():
    mirror = status_of("0.5", "standby")
    assert (mirror.origin, mirror.alerts) == ("east:9092", ("the topic logs is not copied",))
    assert status_of("0.5", "sums").query == "select count(*) from orders"
    (link,) = status_of("0.5", "lake").links
    assert (link.offsets, link.caught_up_ms, link.bad_count) == ({0: 7, 1: 9}, 1700000000000, 2)
    assert status_of("0.5", "vault").target == "${LAKE}/orders"


def test_a_report_without_them_is_read_and_keeps_its_alerts():
    mirror = status_of("0.4", "standby")
    assert (mirror.origin, mirror.alerts) == (None, ("the topic logs is not copied",))
    assert status_of("0.4", "sums").query is None
    sink = status_of("0.4", "lake")
    assert (sink.state, sink.lag_records, sink.target) == ("running", 5, None)
    (link,) = sink.links
    assert (link.offsets, link.caught_up_ms, link.bad_count) == ({}, None, 0)


def test_the_problems_and_the_run_are_read():
    sink = status_of("0.6", "lake")
    assert (sink.state, sink.last_error_ms) == ("differs", 1700000001000)
    (problem,) = sink.problems
    assert problem == Problem(Cause.BAD_RECORDS, "/lake/orders", "two are bad", {"records": 2})
    assert problem.since_ms == 1700000000000
    assert sink.run == Run(
        interval_s=60,
        file="/srv/jobs.toml",
        user="ann",
        is_unnamed=True,
        is_guest=True,
        work_id="fedcba9876543210",
        shares_target=True,
        cluster="centre:9092",
        topics=("a",),
        waits=(Wait("orders", 1, 9, False, 20.5, 10.5),),
        busy_sources=("b",),
        ended_sources=("c",),
        uncounted_sources=("d",),
        failing_s=1.5,
        bad_tables=(BadTable("/lake/orders", MARK, True, "upsert", "orders"),),
        dismissals_end=4,
    )


def test_a_dismissal_is_read():
    key, value = (SAMPLES.parent / "dismissal-1/record.tsv").read_bytes().split()
    assert _marks_in(Record(0, 1, key, value)) == [MARK]


def test_a_request_is_read():
    key, value = (SAMPLES.parent / "job-request-1/record.tsv").read_bytes().split()
    assert request_in(Record(0, 1, key, value)) == Request(
        serial=1700000000000,
        action="resume",
        turn="0123456789abcdef",
        accepted_ids=("a1",),
        repairs=True,
    )


def test_the_traffic_of_an_http_input_is_read():
    job = status_of("0.6", "web")
    assert (job.kind, job.state, job.run.instance) == ("http", "running", "vm 127.0.0.1:8082")
    assert job.run.traffic == Traffic(
        records_per_s=2.5,
        refusal_counts={"token": 3},
        last_refusal=LastRefusal(1700000000000, 401, "token", "the token is wrong"),
    )
    assert [each.code for each in job.problems] == [Cause.REQUESTS_REFUSED]
    assert job.alerts == (job.problems[0].detail,)  # Earlier releases see the problem here.


def test_a_pause_is_read():
    mirror = status_of("0.6-control", "standby")
    assert mirror.state == "paused"
    assert mirror.run == Run(
        retentions_ms=(("orders", 604800000),),
        turn="0123456789abcdef",
        heard_serial=7,
        checkpoint=Checkpoint(Request(serial=7, action="pause"), 12),
        paused_ms=1700000000000,
        is_watched=True,
        complete_ms=1699999999000,
    )


def test_an_end_and_a_repair_are_read():
    view = status_of("0.6-control", "sums")
    assert (view.state, view.run.ended_ms, view.computes) == ("ended", 1700000000000, "all rows")
    assert status_of("0.6-control", "lake").run == Run(is_repairing=True, repaired_count=2)


def test_a_delay_an_unintended_end_and_a_gap_are_read():
    job = status_of("0.7", "web")
    assert job.run == Run(delay=Delay(400.5, 310), is_terminated=True)
    (gap,) = lacking_gaps((), job.problems)
    assert (gap.code, mark_of(gap)) == (Cause.SENDER_REFUSED, Mark("0123456789abcdef", {}, 2))


def test_a_throttle_and_the_warnings_of_the_log_are_read():
    throttle = Throttle(
        cluster="east:9092", is_of_source=True, is_reading=True, percent=80, user="ann"
    )
    mirror = status_of("0.7-control", "standby")
    assert mirror.run == Run(throttle=throttle, logged=("a config is not copied",))


def test_a_start_and_a_refill_are_read():
    key, value = (SAMPLES.parent / "job-request-1/refill.tsv").read_bytes().split()
    request = request_in(Record(0, 1, key, value))
    assert request == Request(
        serial=1700000000000, action="resume", turn="0123456789abcdef", refills=("orders",)
    )
    sink = status_of("0.7-control", "lake")
    assert sink.state == "starting"
    assert sink.run == Run(
        checkpoint=Checkpoint(request, 12),
        refill=Refill(("the old table is /lake/old",), "a table can't be renamed"),
    )


def test_a_growing_backlog_and_refused_requests_are_read():
    (behind,) = status_of("0.7-control", "standby").problems
    assert (behind.code, behind.figures) == (Cause.FALLS_BEHIND, {"records": 9, "waited_s": 400})
    (refused,) = status_of("0.7-control", "web").problems
    assert (refused.code, refused.figures) == (Cause.SOME_REFUSED, {"requests": 6, "status": 413})


def test_the_history_of_a_delay_is_read():
    assert not status_of("0.6", "lake").run.history.looks
    history = status_of("0.7-control", "restarted").run.history
    assert history.looks == (Look(1700000000, 90.5, 3), Look(1700000310, 400.5, 9))
    assert history.spans == (("orders", 0, Span(7, 16, 1699999909.5, 1700000310)),)
    assert history.behind == Delay(400.5, 310)


def test_the_gaps_of_a_query_and_of_a_sink_are_read():
    *lasting, gone = gaps_in(status_of("0.7-control", "sums").problems)
    (deleted,) = gaps_in(status_of("0.7-control", "copy").problems)
    assert (gone.code, deleted.code) == (Cause.SOURCE_GONE, Cause.ROWS_DELETED)
    assert lacking_gaps((), [*lasting, gone, deleted]) == lasting
    counts = {each.code: mark_of(each).stored_count for each in lasting}
    assert counts == {Cause.FIELD_MISSING: 0, Cause.TIME_IN_SECONDS: 4}


def test_a_stored_guess_of_missing_matches_is_dropped():
    assert "a join finds no rows" in (SAMPLES / "0.7-control.tsv").read_text()
    job = status_of("0.7-control", "sums")
    assert Cause.NO_MATCH not in [each.code for each in job.problems]
    assert "a join finds no rows" not in job.warnings


def test_a_dismissal_covers_its_gap_also_if_that_is_found_again():
    key, value = (SAMPLES.parent / "dismissal-1/gap.tsv").read_bytes().split()
    (mark,) = _marks_in(Record(0, 1, key, value))
    missing, *_ = status_of("0.7-control", "sums").problems
    assert mark.table_id != mark_of(missing).table_id
    assert mark == mark_of(as_gap(Problem(Cause.NO_MATCH, "orders"), "name"))


def test_the_hashes_of_stored_ids_stay_the_same():
    """Another hash would reopen dismissed records, or make a job look like another one."""
    assert table_id_of("köln", [(0, 1)]) == "638d57ba97e427e0"
    assert work_id_of("köln", [1], None) == "2c09d2d28438479c"
