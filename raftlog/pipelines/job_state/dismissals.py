"""Writes and reads dismissals. bad_records.py and open_gaps.py say what they cover.

A dismissal is one record in the job's topic. Its key begins with `dismissed:`, and its value is a
JSON object with a `version` and `marks`. The last mark of a table holds.

A job with either follows its topic, and reports how far it has read. Readers apply the rest.
So a dismissal has effect at once, also if the job does not run or may not read its topic.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, Literal

import msgspec

from raftlog.base.codes import Code
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import JOB_TOPIC_PREFIX, TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused

from .bad_records import BadRecords, Mark, table_id_of
from .open_gaps import GAP, gaps_in, mark_of
from .own_topics import has_topic, records_in
from .problems import Cause, Problem, differences_in
from .reports import JobStatus

KEY_PREFIX: Final = b"dismissed:"


class _Dismissal(msgspec.Struct):
    version: Literal[1]
    marks: list[Mark]


class Dismissals:
    """The dismissals of one job, from the offset `start` of its topic up to `end`."""

    def __init__(self, brokers: Brokers, name: str, *, start: int = 0) -> None:
        self.name = name
        self.end = start
        self._brokers = brokers
        self._partition = PartitionClient(brokers, TopicPartition(JOB_TOPIC_PREFIX + name, 0))
        self._marks: dict[str, Mark] = {}
        self._is_denied = False

    def add(self, marks: Sequence[Mark]) -> None:
        """Store a dismissal. Raises ClientError."""
        # Compaction may drop only an earlier dismissal of the same tables.
        key = KEY_PREFIX + table_id_of(*sorted(each.table_id for each in marks)).encode()
        value = msgspec.json.encode(_Dismissal(1, list(marks)))
        self._partition.write([Record(0, int(time.time() * 1000), key, value)], Compression.GZIP)

    def read(self, *, duration_s: float = math.inf) -> None:
        """Read the new dismissals. One that can't be read leaves its records open."""
        if self._is_denied or not has_topic(self._brokers, self._partition.name.topic):
            return
        try:
            self._read_until(time.monotonic() + duration_s)
        except Refused as error:
            self._is_denied = error.code == Code.TOPIC_AUTHORIZATION_FAILED
        except ClientError, RaftlogError:
            pass

    def _read_until(self, deadline_s: float) -> None:
        kept = self._partition.offsets()
        if not kept.start <= self.end <= kept.stop:  # The topic was cut, or created again.
            self.end = kept.start
        for header, batch in self._partition.batches(range(self.end, kept.stop)):
            for record in records_in([(header, batch)]):
                self._marks |= {each.table_id: each for each in _marks_in(record)}
            self.end = header.end_offset
            if time.monotonic() >= deadline_s:
                break

    def covers(self, mark: Mark) -> bool:
        return mark.table_id in self._marks and self._marks[mark.table_id].covers(mark)

    def covers_gap(self, problem: Problem) -> bool:
        return GAP in problem.figures and self.covers(mark_of(problem))

    def open_problems(self, problems: Iterable[Problem]) -> tuple[Problem, ...]:
        """Return the problems of the work without the dismissed records and gaps."""
        left = (
            each.without(self._marks.get(each.table_id)) if isinstance(each, BadRecords) else each
            for each in problems
            if not self.covers_gap(each)
        )
        return tuple(each for each in left if each is not None)


def _marks_in(record: Record) -> list[Mark]:
    if bytes(record.key or b"").startswith(KEY_PREFIX):
        with suppress(ValueError, msgspec.MsgspecError, RecursionError):
            return msgspec.json.decode(record.value or b"", type=_Dismissal).marks
    return []


def may_be_dismissed(job: JobStatus) -> bool:
    return bool(job.run.bad_tables or gaps_in(job.problems))


def without_dismissed(brokers: Brokers, job: JobStatus) -> JobStatus:
    """Apply the dismissals that a job had not read when it reported."""
    if not may_be_dismissed(job):
        return job
    dismissals = Dismissals(brokers, job.name, start=job.run.dismissals_end)
    dismissals.read()
    subjects = {each.subject for each in job.run.bad_tables if dismissals.covers(each.mark)}
    closed = tuple(
        each
        for each in job.problems
        if (each.code is Cause.BAD_RECORDS and each.subject in subjects)
        or dismissals.covers_gap(each)
    )
    closed_details = {each.detail for each in closed} - {
        each.detail for each in job.problems if each not in closed
    }
    closed_differences = set(differences_in(closed))
    differences = tuple(each for each in job.differences if each not in closed_differences)
    tables = tuple(each for each in job.run.bad_tables if each.subject not in subjects)
    return replace(
        job,
        state="running" if job.state == "differs" and not differences else job.state,
        problems=tuple(each for each in job.problems if each not in closed),
        differences=differences,
        warnings=tuple(each for each in job.warnings if each not in closed_details),
        run=replace(job.run, bad_tables=tables, dismissals_end=dismissals.end),
    )
