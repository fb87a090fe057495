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
import re
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import accumulate
from typing import Any, Final, Literal, TypeAlias, get_args

from raftlog.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.admin.queries.offsets import LATEST, known_offsets
from raftlog.admin.queries.records import PartitionClient
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.errors import RaftlogError
from raftlog.ids import JOB_TOPIC_PREFIX, TopicPartition
from raftlog.protocol.batches import Compression, Record, iterate_batches
from raftlog.text.passwords import without_passwords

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
LIMITS: Final = FetchLimits(256 * 1024, 8 * 1024 * 1024)
LINKS_BYTES_MAX: Final = 500_000  # A report must fit into a record.
PLAIN_BYTES_MAX: Final = 4096  # A longer report is compressed.
UNKNOWN: Final = "unknown"
WRONG_CLOCK: Final = "its report is from the future: this machine's or a broker's clock is wrong"
# Reports of earlier releases have no `alerts`. These words identify them among the warnings.
EARLIER_ALERTS: Final = re.compile(r"(is|are) not copied|are held back|^no topic ")


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """The last report of a job. A value that is None is not known.

    Only the state `running` is healthy. A job is `retrying` after an error, `stuck` if it lags and
    makes no progress, and `stopped` at a possible loss. It is `dead` if it has stopped reporting,
    and `ended` if it has finished or was asked to stop. It `differs` if it works, but a table is
    not equal to its source. `differences` has those tables, in any state. `alerts` are the
    `warnings` that need action, because something is not copied or may soon be lost.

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
    alerts: tuple[str, ...] = ()
    origin: str | None = None  # The database of a capture, or the source cluster of a mirror.
    query: str | None = None  # Without its strings and comments, which may have secrets.
    target: str | None = None  # A sink's place with `${NAME}`, if it has variables.


def with_variable_names(job: JobStatus, text: str) -> str:
    """Replace a sink's place in a text with `target`. Only `jobs verify` needs the real one."""
    if job.destination is None or job.target is None:
        return text
    place = job.destination.place.removeprefix("file://").rstrip("/")
    target = job.target.rstrip("/")
    # The place /shop is only the start of /shop/shop.orders, and no part of /shopping.
    whole_place = rf"(?<![\w./}}-])(?:file://)?{re.escape(place)}(?![A-Za-z0-9])"
    return re.sub(whole_place, lambda _found: target, text) if place else text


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
        self._stored_links: tuple[Link, ...] | None = None

    def write(self, status: JobStatus) -> None:
        """Append a report. Raises ClientError."""
        # After an error, the topic may be gone, and the producer's next sequence is not known.
        partition = self._partition
        self._partition = None
        if partition is None:
            ensure_job_topic(self._brokers, status.name)
            partition = PartitionClient(self._brokers, TopicPartition(job_topic(status.name), 0))
        value = encode(replace(status, links=self._links_of(status)))
        compression = Compression.GZIP if len(value) > PLAIN_BYTES_MAX else Compression.NONE
        partition.write([Record(0, status.reported_ms, KEY, value)], compression)
        self._partition = partition

    def _links_of(self, status: JobStatus) -> tuple[Link, ...]:
        """Return the links that fit into a report. Work that fails at its start keeps its last."""
        if not status.links:
            if self._stored_links is None:
                last = read_status(self._brokers, status.name)
                is_same = (last.kind, last.destination) == (status.kind, status.destination)
                self._stored_links = last.links if is_same else ()
            return self._stored_links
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
    """Do what `read_status` does for many jobs, with one fetch for all that are readable."""
    keys = {TopicPartition(job_topic(name), 0): name for name in names}
    found = {}
    with suppress(ClientError, RaftlogError):
        ends = known_offsets(brokers, list(keys), LATEST)
        offsets = {key: end - 1 for key, end in ends.items() if end}
        for key, fetched in fetch_partitions(brokers, offsets, LIMITS, retry_s=0).items():
            data = b"" if isinstance(fetched, ClientError) else fetched.data
            if status := _last_in(keys[key], records_in(iterate_batches(data))):
                found[status.name] = as_seen_at(status, now_ms=int(time.time() * 1000))
    return [found.get(name) or read_status(brokers, name) for name in names]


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
        warnings += (WRONG_CLOCK,)
    left_s = status.retention_left_s
    return replace(
        status,
        state=status.state if status.state in FINAL_STATES else "dead",
        lag_records=None,
        lag_s=None,
        moment_age_s=None if age_s < 0 else status.moment_age_s,
        retention_left_s=None if left_s is None or age_s < 0 else max(left_s - age_s, 0),
        warnings=warnings,
        alerts=(),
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
    warnings = _texts(fields.get("warnings"))
    alerts = _texts(fields.get("alerts", list(filter(EARLIER_ALERTS.search, warnings))))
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
        warnings=warnings,
        alerts=alerts if fields["state"] in LIVE_STATES else (),
        retained_wal_bytes=None if wal_bytes is None else int(wal_bytes),
        differences=_differences(fields.get("differences")),
        destination=_destination(fields.get("destination")),
        links=_links(fields.get("links")),
        origin=_text(fields.get("origin")),
        query=_text(fields.get("query")),
        target=_text(fields.get("target")),
    )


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
    return Destination(topics=topics, format=format, place=place, catalog=catalog, table=table)


def _differences(value: Any) -> tuple[Difference, ...]:
    return tuple(
        Difference(_text(each.get("table")) or UNKNOWN, _text(each.get("reason")) or UNKNOWN)
        for each in (value if isinstance(value, list) else ())
        if isinstance(each, dict)
    )


def _last_report(brokers: Brokers, name: str) -> JobStatus | None:
    partition = PartitionClient(brokers, TopicPartition(job_topic(name), 0))
    return _last_in(name, records_in(partition.batches(partition.offsets()[-LAST_RECORDS_MAX:])))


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
