"""Version 1 of a job's status, as two releases wrote it. Later releases must read both samples."""

from pathlib import Path

from raftlog.pipeline.reports import JobStatus
from raftlog.pipeline.status import KEY, decode
from raftlog.protocol.batches import Record

SAMPLES = Path(__file__).with_name("job-status-1")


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
