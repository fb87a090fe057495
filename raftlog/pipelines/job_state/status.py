"""Writes and reads the reports of jobs in the cluster.

Each job has a compacted topic with one partition. Its status is the last record with the key
`status`: a JSON object with a `version` and the fields of `JobStatus`, except the name, the time
and the health. Later releases may add fields, and records with other keys. They raise the version
only if this reader would misunderstand the record. The state `differs` is stored as `retrying` with
the field `differs`, because earlier releases skip a record with an unknown state. Likewise,
`paused` is stored as `ended` and `starting` as `running`, each with a field of its name.

If all instances of a job serve, each writes such records, and readers combine the recent ones.

The time of a report is the record's. The broker sets it, so the job's own clock does not matter.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import accumulate
from typing import Any, Final, get_args

import msgspec

from raftlog.base.codes import Code
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import JOB_TOPIC_PREFIX, TopicPartition
from raftlog.base.protocol.batches import Compression, Record, iterate_batches
from raftlog.base.text.passwords import without_passwords
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.groups import describe_group
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized

from .dismissals import without_dismissed
from .earlier_reports import earlier_alerts, earlier_problems, without_guessed_gaps
from .instances import combined
from .links import Destination, Difference, Link
from .own_topics import BATCH_BYTES_MAX, ensure_topic, has_topic, records_in
from .problems import Cause, Form, Problem, differences_in, explains_state, form_of
from .reports import LIVE_STATES, JobState, JobStatus, Run, continued

VERSION: Final = 1
KEY: Final = b"status"
REPORT_INTERVAL_S: Final = 10.0
DEAD_AFTER_S: Final = 45.0  # A few reports may fail while the leader of the topic changes.
LAST_RECORDS_MAX: Final = 20  # How far from the end of the topic a status is looked for.
INSTANCE_RECORDS_MAX: Final = 100  # Enough for the last reports of 50 instances.
LIMITS: Final = FetchLimits(256 * 1024, 8 * 1024 * 1024)
LINKS_BYTES_MAX: Final = 500_000  # A report must fit into a record.
REPORT_BYTES_MAX: Final = BATCH_BYTES_MAX - 1024  # No release decompresses a larger batch.
PLAIN_BYTES_MAX: Final = 4096  # A longer report is compressed.
STORED_AS: Final[Mapping[JobState, JobState]] = {
    "differs": "retrying",
    "paused": "ended",
    "starting": "running",
}
UNKNOWN: Final = "unknown"
WRONG_CLOCK: Final = "its report is from the future: this machine's or a broker's clock is wrong"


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
        self._last: JobStatus | None = None

    @property
    def last(self) -> JobStatus | None:
        """The last report that was sent, with its completed links."""
        return self._last

    def write(self, status: JobStatus, *, keeps_links: bool = False) -> None:
        """Append a report, and complete its links unless it `keeps_links`. Raises ClientError."""
        # After an error, the topic may be gone, and the producer's next sequence is not known.
        partition = self._partition
        self._partition = None
        if partition is None or partition.name.topic != job_topic(status.name):
            ensure_job_topic(self._brokers, status.name)
            partition = PartitionClient(self._brokers, TopicPartition(job_topic(status.name), 0))
        if not keeps_links:
            status = self._completed(status)
        self._last = status
        value = encode(status)
        compression = Compression.GZIP if len(value) > PLAIN_BYTES_MAX else Compression.NONE
        partition.write([Record(0, status.reported_ms, KEY, value)], compression)
        self._partition = partition

    def _completed(self, status: JobStatus) -> JobStatus:
        if status.links:
            status = replace(status, links=self._links_of(status))
            if not status.run.uncounted_sources:
                return status
        last = self._last
        if last is None or last.name != status.name:
            last = read_status(self._brokers, status.name)
        return continued(status, last)

    def _links_of(self, status: JobStatus) -> tuple[Link, ...]:
        """Return the links that fit into a report."""
        sizes = accumulate(len(json.dumps(vars(link))) for link in status.links)
        links = status.links[: sum(size <= LINKS_BYTES_MAX for size in sizes)]
        sources = sorted({link.source for link in links if link.group is not None})
        topics = self._brokers.retry(lambda: self._brokers.metadata(sources)).topics
        ids = {each.name: str(each.topic_id) for each in topics if each.topic_id}
        return tuple(
            replace(link, target=without_passwords(link.target), source_id=ids.get(link.source))
            for link in links
        )


def read_statuses(brokers: Brokers, names: Sequence[str]) -> list[JobStatus]:
    """Do what `read_status` does for many jobs, with one fetch for all that are readable.

    A job that was removed after the caller listed it is left out.
    """
    keys = {TopicPartition(job_topic(name), 0): name for name in names}
    found = {}
    with suppress(ClientError, RaftlogError):
        ends = known_offsets(brokers, list(keys), LATEST)
        offsets = {key: end - 1 for key, end in ends.items() if end}
        for key, fetched in fetch_partitions(brokers, offsets, LIMITS, retry_s=0).items():
            data = b"" if isinstance(fetched, ClientError) else fetched.data
            status = _last_in(keys[key], records_in(iterate_batches(data)))
            if status is not None and status.run.instance is None:
                found[status.name] = _as_of_now(brokers, status)
    statuses = [found.get(name) or read_status(brokers, name) for name in names]
    unreported = [job_topic(job.name) for job in statuses if not job.reported_ms]
    removed = _missing_topics(brokers, unreported) if unreported else set()
    return [job for job in statuses if job_topic(job.name) not in removed]


def _missing_topics(brokers: Brokers, names: list[str]) -> set[str]:
    """Return the topics of which the cluster says that they do not exist."""
    try:
        topics = brokers.metadata(names).topics
    except ClientError:
        return set()
    return {each.name for each in topics if each.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION}


def read_status(brokers: Brokers, name: str) -> JobStatus:
    """Return the status of one job. If it can't be read, the job is dead, with the reason."""
    try:
        status = _last_report(brokers, name)
    except (ClientError, RaftlogError) as error:
        return _unknown(name, f"its report can't be read: {error}")
    if status is None:
        return _unknown(name, "it has not reported yet, or its release is newer than this one")
    return _as_of_now(brokers, status)


def is_running(brokers: Brokers, name: str) -> bool:
    """True if an instance of the job is alive. Raises ClientError."""
    with suppress(NotAuthorized):
        group = describe_group(brokers, job_topic(name))
        if group is not None and group.members:
            return True
    status = read_status(brokers, name)
    # Instances that all serve have no group, but only a live process has a turn.
    has_process = status.run.is_watched or bool(status.run.instance and status.run.turn)
    return status.state in LIVE_STATES or (status.state == "paused" and has_process)


def _as_of_now(brokers: Brokers, status: JobStatus) -> JobStatus:
    return without_dismissed(brokers, as_seen_at(status, now_ms=int(time.time() * 1000)))


def stored_status(brokers: Brokers, name: str) -> JobStatus | None:
    """Return the status of a job, or None if it has none. Raises ClientError, RaftlogError."""
    if not partition_count_of(brokers, job_topic(name)):
        return None
    status = _last_report(brokers, name)
    return None if status is None else as_seen_at(status, now_ms=int(time.time() * 1000))


def as_seen_at(status: JobStatus, *, now_ms: int) -> JobStatus:
    """Return the status, as dead if the report is too old to say anything about the present."""
    age_s = (now_ms - status.reported_ms) / 1000
    if status.moment_age_s is not None:
        # This stays true if the mirror is lost with its source, which is when it matters.
        status = replace(status, moment_age_s=status.moment_age_s + max(age_s, 0))
    if abs(age_s) <= DEAD_AFTER_S:
        return status
    status = replace(status, run=replace(status.run, turn=None, is_watched=False, traffic=None))
    if status.state in LIVE_STATES:
        # A report from the future would otherwise look fresh for as long as the clocks differ.
        silence = Problem(Cause.DEAD if age_s > 0 else Cause.WRONG_CLOCK)
        lasting = (each for each in status.problems if not explains_state(each))
        problems = (replace(silence, since_ms=status.reported_ms), *lasting)
        status = replace(status, state="dead", problems=problems)
    left_s = status.retention_left_s
    return replace(
        _without_alerts(status),
        lag_records=None,
        lag_s=None,
        moment_age_s=None if age_s < 0 else status.moment_age_s,
        retention_left_s=None if left_s is None or age_s < 0 else max(left_s - age_s, 0),
        warnings=status.warnings + ((WRONG_CLOCK,) if age_s < 0 else ()),
    )


def _without_alerts(status: JobStatus) -> JobStatus:
    """Only a job that runs can tell whether its alerts still hold."""
    problems = tuple(each for each in status.problems if form_of(each) is not Form.ALERT)
    return replace(status, alerts=(), problems=problems)


def encode(status: JobStatus) -> bytes:
    fields = asdict(status)
    del fields["name"], fields["reported_ms"], fields["health"]
    if status.state in STORED_AS:
        fields |= {"state": STORED_AS[status.state], status.state: True}
    while True:
        value = json.dumps({"version": VERSION, **fields}).encode()
        if len(value) <= REPORT_BYTES_MAX or not _halve_largest_list(fields):
            return value


def _halve_largest_list(fields: dict[str, Any]) -> bool:
    """Shorten a report. Return False if that is impossible: each list keeps its first item."""
    places = [
        (parent, name)
        for parent in (fields, fields["run"])
        for name, items in parent.items()
        if isinstance(items, tuple) and len(items) > 1
    ]
    if not places:
        return False
    sizes = [len(json.dumps(parent[name])) for parent, name in places]
    parent, name = places[sizes.index(max(sizes))]
    parent[name] = parent[name][: len(parent[name]) // 2]
    return True


def decode(name: str, record: Record) -> JobStatus | None:
    """Return the status in a record, or None if it is not one that this release understands."""
    try:
        fields = json.loads(record.value or b"")
    except ValueError, RecursionError:
        return None
    if not isinstance(fields, dict) or fields.get("version") != VERSION:
        return None
    if fields.get("state") not in get_args(JobState):
        return None
    state = next((each for each in STORED_AS if fields.get(each) is True), fields["state"])
    lag_records = _number(fields.get("lag_records"))
    wal_bytes = _number(fields.get("retained_wal_bytes"))
    warnings = _texts(fields.get("warnings"))
    alerts = _texts(fields.get("alerts", earlier_alerts(warnings)))
    status = JobStatus(
        name=name,
        kind=_text(fields.get("kind")) or UNKNOWN,
        state=state,
        host=_text(fields.get("host")) or UNKNOWN,
        reported_ms=record.timestamp_ms,
        lag_records=None if lag_records is None else int(lag_records),
        lag_s=_number(fields.get("lag_s")),
        moment_age_s=_number(fields.get("moment_age_s")),
        retention_left_s=_number(fields.get("retention_left_s")),
        last_error=_text(fields.get("last_error")),
        warnings=warnings,
        alerts=alerts,
        retained_wal_bytes=None if wal_bytes is None else int(wal_bytes),
        differences=_differences(fields.get("differences")),
        destination=_destination(fields.get("destination")),
        links=_links(fields.get("links")),
        origin=_text(fields.get("origin")),
        query=_text(fields.get("query")),
        computes=_text(fields.get("computes")),
        target=_text(fields.get("target")),
        last_error_ms=int(_number(fields.get("last_error_ms")) or 0) or None,
        run=_converted(fields.get("run"), Run) or Run(),
    )
    problems = tuple(_problems(fields.get("problems"))) or tuple(earlier_problems(status))
    coded = set(differences_in(problems))
    uncoded = (each for each in status.differences if each not in coded)
    problems += tuple(Problem(Cause.DIFFERS, each.table, each.reason) for each in uncoded)
    status = without_guessed_gaps(replace(status, problems=problems))
    return (
        status if status.state in LIVE_STATES or status.run.is_watched else _without_alerts(status)
    )


def _problems(value: Any) -> Iterator[Problem]:
    """A problem that only a later release understands becomes a warning with its text."""
    for each in value if isinstance(value, list) else ():
        if isinstance(each, dict):
            unknown = Problem(Cause.OF_LATER_RELEASE, detail=_text(each.get("detail")) or UNKNOWN)
            yield _converted(each, Problem) or unknown


def _converted[T](value: Any, kind: type[T]) -> T | None:
    """Return None for a value of another type. The way through JSON refuses surrogates and NaN."""
    try:
        return msgspec.json.decode(msgspec.json.encode(value), type=kind)
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None


def _links(value: Any) -> tuple[Link, ...]:
    return tuple(
        Link(
            source,
            target,
            _text(each.get("group")),
            _text(each.get("source_id")),
            _offsets(each.get("offsets")),
            int(_number(each.get("caught_up_ms")) or 0) or None,
            bad_count=int(_number(each.get("bad_count")) or 0),
        )
        for each in (value if isinstance(value, list) else ())
        if isinstance(each, dict)
        and (source := _text(each.get("source")))
        and (target := _text(each.get("target")))
    )


def _offsets(value: Any) -> dict[int, int]:
    return {
        int(partition): offset
        for partition, offset in (value.items() if isinstance(value, dict) else ())
        if re.fullmatch(r"\d{1,10}", partition) and type(offset) is int
    }


def _texts(value: Any) -> tuple[str, ...]:
    return tuple(filter(None, map(_text, value))) if isinstance(value, list) else ()


def _destination(value: Any) -> Destination | None:
    if not isinstance(value, dict):
        return None
    topics, format, place = (_text(value.get(name)) for name in ("topics", "format", "place"))
    if topics is None or format is None or place is None:
        return None
    catalog, table = _text(value.get("catalog")), _text(value.get("table"))
    return Destination(
        topics=topics,
        format=format,
        place=place,
        catalog=catalog,
        table=table,
        safeguards=_text(value.get("safeguards")) or "",
    )


def _differences(value: Any) -> tuple[Difference, ...]:
    return tuple(
        Difference(_text(each.get("table")) or UNKNOWN, _text(each.get("reason")) or UNKNOWN)
        for each in (value if isinstance(value, list) else ())
        if isinstance(each, dict)
    )


def _last_report(brokers: Brokers, name: str) -> JobStatus | None:
    partition = PartitionClient(brokers, TopicPartition(job_topic(name), 0))
    offsets = partition.offsets()
    last = _last_in(name, records_in(partition.batches(offsets[-LAST_RECORDS_MAX:])))
    if last is None or last.run.instance is None:
        return last
    recent = (
        decode(name, record)
        for record in records_in(partition.batches(offsets[-INSTANCE_RECORDS_MAX:]))
        if record.key == KEY and abs(time.time() - record.timestamp_ms / 1000) <= DEAD_AFTER_S
    )
    return combined([*filter(None, recent)] or [last])


def _last_in(name: str, records: Iterable[Record]) -> JobStatus | None:
    statuses = (decode(name, record) for record in reversed([*records]) if record.key == KEY)
    return next(filter(None, statuses), None)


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
