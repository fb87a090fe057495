"""Writes and reads the status of jobs in the cluster.

Each job has a compacted topic with one partition. Its status is the last record with the key
`status`: a JSON object with a `version` and the fields of `JobStatus`, except the name and the
time. Later releases may add fields, and records with other keys. They raise the version only if
this reader would misunderstand the record. The state `differs` is stored as `retrying` with the
field `differs`, because earlier releases skip a record with an unknown state.

The time of a report is the record's. The broker sets it, so the job's own clock does not matter.
"""

from __future__ import annotations

import json
import math
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any, Final, Literal, TypeAlias, get_args

from raftlog.admin.queries.records import PartitionClient
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.errors import RaftlogError
from raftlog.ids import JOB_TOPIC_PREFIX, TopicPartition
from raftlog.protocol.batches import Compression, Record

from .links import Destination, Difference, Link
from .own_topics import ensure_topic, has_topic, records_in

JobState: TypeAlias = Literal["running", "differs", "retrying", "stuck", "stopped", "dead", "ended"]

VERSION: Final = 1
KEY: Final = b"status"
REPORT_INTERVAL_S: Final = 10.0
DEAD_AFTER_S: Final = 45.0  # A few reports may fail while the leader of the topic changes.
# A job keeps these states even if its last report is old. It does not become `dead`.
FINAL_STATES: Final = ("stopped", "ended")
LIVE_STATES: Final = ("running", "differs", "retrying", "stuck")
LAST_RECORDS_MAX: Final = 20  # How far from the end of the topic a status is looked for.
UNKNOWN: Final = "unknown"


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """The last report of a job. A value that is None is not known.

    Only the state `running` is healthy. A job is `retrying` after an error, `stuck` if it lags and
    makes no progress, and `stopped` at a possible loss. It is `dead` if it has stopped reporting,
    and `ended` if it has finished or was asked to stop. It `differs` if it works, but a table is
    not equal to its source. `differences` has those tables, in any state.

    A job without a readable report is `dead`, and its `reported_ms` is 0.
    """

    name: str
    kind: str
    state: JobState
    host: str
    reported_ms: int
    lag_records: int | None = None
    lag_s: float | None = None
    retention_left_s: float | None = None
    last_error: str | None = None
    warnings: tuple[str, ...] = ()
    # What the slot of a capture kept on the database's disk when it last looked.
    retained_wal_bytes: int | None = None
    differences: tuple[Difference, ...] = ()
    destination: Destination | None = None  # Only a sink has one.
    # The groups on the target of a mirror are as they were on its source this long ago.
    moment_age_s: float | None = None
    links: tuple[Link, ...] = ()  # What it reads and writes.


def job_topic(name: str) -> str:
    """Return the name of a job's topic, which is also the name of its group."""
    return JOB_TOPIC_PREFIX + name


def has_job_topic(brokers: Brokers, name: str) -> bool:
    """True if the job's topic exists. Unlike `removal.has_job`, an error gives False."""
    return has_topic(brokers, job_topic(name))


def ensure_job_topic(brokers: Brokers, name: str) -> None:
    """Create the topic of a job unless it exists. Raises ClientError."""
    ensure_topic(brokers, job_topic(name))


class StatusWriter:
    """Writes the reports of one job. It creates the job's topic if that is missing."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._partition: PartitionClient | None = None

    def write(self, status: JobStatus) -> None:
        """Append a report. Raises ClientError."""
        # After an error, the topic may be gone, and the producer's next sequence is not known.
        partition = self._partition
        self._partition = None
        if partition is None:
            ensure_job_topic(self._brokers, status.name)
            partition = PartitionClient(self._brokers, TopicPartition(job_topic(status.name), 0))
        partition.write([Record(0, status.reported_ms, KEY, encode(status))], Compression.NONE)
        self._partition = partition


def list_jobs(brokers: Brokers) -> list[JobStatus]:
    """Return the jobs that the user may see, sorted by name. Raises ClientError."""
    topics = sorted(topic.name for topic in brokers.retry(brokers.metadata).topics)
    return [
        read_status(brokers, topic.removeprefix(JOB_TOPIC_PREFIX))
        for topic in topics
        if topic.startswith(JOB_TOPIC_PREFIX)
    ]


def read_status(brokers: Brokers, name: str) -> JobStatus:
    """Return the status of one job. If it can't be read, the job is dead, with the reason."""
    try:
        status = _last_report(brokers, name)
    except (ClientError, RaftlogError) as error:
        return _unknown(name, f"its status can't be read: {error}")
    if status is None:
        return _unknown(name, "it has not reported yet, or its release is newer than this one")
    return as_seen_at(status, now_ms=int(time.time() * 1000))


def as_seen_at(status: JobStatus, *, now_ms: int) -> JobStatus:
    """Return the status, as dead if the report is too old to say anything about the present."""
    age_s = (now_ms - status.reported_ms) / 1000
    if status.moment_age_s is not None:
        # This stays true if the mirror is lost with its source, which is when it matters.
        status = replace(status, moment_age_s=status.moment_age_s + max(age_s, 0))
    if abs(age_s) <= DEAD_AFTER_S:
        return status
    warnings = status.warnings
    if age_s < 0:
        # Such a report would otherwise look fresh for as long as the clocks differ.
        warnings += ("its report is from the future: this machine's or a broker's clock is wrong",)
    left_s = status.retention_left_s
    return replace(
        status,
        state=status.state if status.state in FINAL_STATES else "dead",
        lag_records=None,
        lag_s=None,
        moment_age_s=None if age_s < 0 else status.moment_age_s,
        retention_left_s=None if left_s is None or age_s < 0 else max(left_s - age_s, 0),
        warnings=warnings,
    )


def encode(status: JobStatus) -> bytes:
    fields = asdict(status)
    del fields["name"], fields["reported_ms"]
    if status.state == "differs":
        fields |= {"state": "retrying", "differs": True}
    return json.dumps({"version": VERSION, **fields}).encode()


def decode(name: str, record: Record) -> JobStatus | None:
    """Return the status in a record, or None if it is not one that this release understands."""
    try:
        fields = json.loads(record.value or b"")
    except (ValueError, RecursionError):
        return None
    if not isinstance(fields, dict) or fields.get("version") != VERSION:
        return None
    if fields.get("state") not in get_args(JobState):
        return None
    lag_records = _number(fields.get("lag_records"))
    wal_bytes = _number(fields.get("retained_wal_bytes"))
    warnings = fields.get("warnings")
    return JobStatus(
        name=name,
        kind=_text(fields.get("kind")) or UNKNOWN,
        state="differs" if fields.get("differs") is True else fields["state"],
        host=_text(fields.get("host")) or UNKNOWN,
        reported_ms=record.timestamp_ms,
        lag_records=None if lag_records is None else int(lag_records),
        lag_s=_number(fields.get("lag_s")),
        moment_age_s=_number(fields.get("moment_age_s")),
        retention_left_s=_number(fields.get("retention_left_s")),
        last_error=_text(fields.get("last_error")),
        warnings=tuple(filter(None, map(_text, warnings))) if isinstance(warnings, list) else (),
        retained_wal_bytes=None if wal_bytes is None else int(wal_bytes),
        differences=_differences(fields.get("differences")),
        destination=_destination(fields.get("destination")),
        links=_links(fields.get("links")),
    )


def _links(value: Any) -> tuple[Link, ...]:
    return tuple(
        Link(source, target, _text(each.get("group")))
        for each in (value if isinstance(value, list) else ())
        if isinstance(each, dict)
        and (source := _text(each.get("source")))
        and (target := _text(each.get("target")))
    )


def _destination(value: Any) -> Destination | None:
    if not isinstance(value, dict):
        return None
    topics, format, place = (_text(value.get(name)) for name in ("topics", "format", "place"))
    if topics is None or format is None or place is None:
        return None
    catalog, table = _text(value.get("catalog")), _text(value.get("table"))
    return Destination(topics=topics, format=format, place=place, catalog=catalog, table=table)


def _differences(value: Any) -> tuple[Difference, ...]:
    return tuple(
        Difference(_text(each.get("table")) or UNKNOWN, _text(each.get("reason")) or UNKNOWN)
        for each in (value if isinstance(value, list) else ())
        if isinstance(each, dict)
    )


def _last_report(brokers: Brokers, name: str) -> JobStatus | None:
    partition = PartitionClient(brokers, TopicPartition(job_topic(name), 0))
    last = None
    for record in records_in(partition.batches(partition.offsets()[-LAST_RECORDS_MAX:])):
        if record.key == KEY:
            last = decode(name, record) or last
    return last


def _unknown(name: str, reason: str) -> JobStatus:
    return JobStatus(
        name=name, kind=UNKNOWN, state="dead", host=UNKNOWN, reported_ms=0, last_error=reason
    )


def _text(value: Any) -> str | None:
    """Return a string that can be printed: JSON can have surrogates, which UTF-8 can't."""
    return value.encode(errors="replace").decode() if isinstance(value, str) else None


def _number(value: Any) -> float | None:
    with suppress(OverflowError):
        if type(value) in (int, float) and math.isfinite(value):
            return float(value)
    return None
