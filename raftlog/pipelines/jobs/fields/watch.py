"""Watches the fields that a job uses of one topic. It never makes the job fail."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.declared_types import ITEM, Place, text_of_place
from raftlog.pipelines.job_state.open_gaps import LAST_MS, as_gap
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.formats.places import Places, simple_types
from raftlog.pipelines.tables.formats.types import UNKNOWN, Type
from raftlog.pipelines.tables.scan import Scanner, Topic, count_of

from .holes import Hole, Probes
from .rule import (
    SHORT_RUN,
    VALUE_BYTES_MAX,
    Absence,
    absence_of,
    other_names_of,
    outermost,
    outline_of,
    partial_absence_of,
)
from .sample import Runs, Sample

PAUSE_S_MIN: Final = 5.0  # Between two samples.
PAUSE_FACTOR: Final = 30  # The pause is at least so many times as long as the last sample took.
SAMPLE_S_MAX: Final = 15.0
FIELDS_SHOWN_MAX: Final = 5
HOLES_EXAMINED_MAX: Final = 3  # In one check.
NAME_CHARACTERS_MAX: Final = 100


class Missing(NamedTuple):
    problem: Problem
    ends: Mapping[int, int]  # The field has returned if a record from these offsets on has it.


class SampleEvents(Events):
    """Lets the job report and stop during a sample, and limits its time."""

    def __init__(self, of_job: Events) -> None:
        self._of_job = of_job
        self._end_s = time.monotonic() + SAMPLE_S_MAX

    def polling(self) -> None:
        self._of_job.polling()
        if time.monotonic() > self._end_s:
            raise ClientError("the sample takes too long")

    def warn(self, problem: str) -> None:
        """Say nothing, because the job's own reader reports the problems of the topic."""


class FieldWatch:
    """Call `note` with the records that the job reads, and `check` when it has caught up."""

    def __init__(self, client: TableClient, events: Events, *, lasts_s: float = math.inf) -> None:
        """A gap is reported only up to `lasts_s` after its first record. The runtime keeps it."""
        self._client = client
        self._events = events
        self._lasts_s = lasts_s
        self._last_values: dict[int, bytes | None] = {}  # By partition, since the last check.
        self._probes = Probes()
        self._checked: Topic | None = None
        self._due_s = 0.0
        self._runs: Runs = {}
        self._missing: dict[Place, Missing] = {}
        self._returned: deque[Problem] = deque(maxlen=FIELDS_SHOWN_MAX)
        self._renamed: dict[Place, Problem] = {}
        self._printed: list[Problem] = []

    @property
    def problems(self) -> list[Problem]:
        past = (*self._returned, *self._renamed.values())
        return self._missing_problems() + list(filter(self._is_recent, past))

    def _missing_problems(self) -> list[Problem]:
        found = (self._missing[place].problem for place in outermost(self._missing))
        return list(filter(self._is_recent, found))[:FIELDS_SHOWN_MAX]

    def _is_recent(self, problem: Problem) -> bool:
        return time.time() - (problem.since_ms or 0) / 1000 < self._lasts_s

    def note(self, raw: pa.RecordBatch) -> None:
        """Keep the last value of each partition. If these are complete, no sample is needed."""
        self._probes.note(raw)
        partitions = raw["partition"].to_numpy()
        indexes = np.flatnonzero(np.diff(partitions, append=-1))
        lasts = dict(zip(partitions[indexes].tolist(), indexes.tolist(), strict=True))
        for number, index in lasts.items():
            value = raw["value"][index].as_py()
            self._last_values[number] = value if value and len(value) <= VALUE_BYTES_MAX else None

    def note_renaming(self, topic: str, old: Place, new: Place, detail: str) -> None:
        """Report that a schema has renamed a field. The caller prints the detail."""
        figures = {"field": _names([old]), "new_fields": _names([new])}
        now_ms = int(time.time() * 1000)
        problem = Problem(Cause.FIELD_MISSING, topic, detail, figures, now_ms)
        self._renamed.setdefault(old, as_gap(problem, old))

    def check(
        self,
        topic: Topic,
        ends: Mapping[int, int],
        find_used: Callable[[], Places],
        *,
        may_wait: bool = True,
    ) -> None:
        """Judge the records before `ends`, and print each new problem.

        With `may_wait`, this is left to a later call if the last sample was a moment ago.
        """
        if self._checked is not None and self._checked.id != topic.id:
            self._checked = None
            self._missing = {}
            self._runs = {}
        offsets = {
            number: range(kept.start, min(kept.stop, ends.get(number, 0)))
            for number, kept in topic.offsets.items()
        }
        read = topic._replace(offsets=offsets)
        is_early = may_wait and time.monotonic() < self._due_s
        count_min = 1 if self._missing else 2 * SHORT_RUN
        if is_early or read == self._checked or count_of(offsets) < count_min:
            return

        began_s = time.monotonic()
        with suppress(ClientError):  # A later check tries again.
            used = find_used()
            holes = self._probes.take_holes(used.difference(self._missing))
            self._update(read, used)
            self._checked = read
            self._look_back(read, holes)
        now_s = time.monotonic()
        self._due_s = now_s + max(PAUSE_S_MIN, PAUSE_FACTOR * (now_s - began_s))

        problems = self._missing_problems()
        for problem in problems:
            if problem not in self._printed:
                self._events.warn(LogOnly(problem.detail))
        self._printed = problems

    def _update(self, read: Topic, used: Places) -> None:
        lasts = [outline_of(value) for value in self._last_values.values()]
        self._last_values = {}
        if not used or (lasts and all(each and used <= each.places for each in lasts)):
            self._close(list(self._missing), read, used)
            return
        with closing(Scanner(self._client.session(), read, SampleEvents(self._events))) as scanner:
            sample = Sample(scanner, read.offsets, self._runs)
            try:
                self._examine(sample, read, used)
            finally:
                self._runs = sample.runs  # After an error, the next sample continues with these.

    def _look_back(self, read: Topic, holes: Sequence[Hole]) -> None:
        """Judge each hole as if its last record were the newest one."""
        places = outermost(each.place for each in holes)
        firsts = {each.place: each for each in reversed(holes) if each.place in places}
        for hole in list(firsts.values())[:HOLES_EXAMINED_MAX]:
            start = read.offsets.get(hole.partition, range(0)).start
            if hole.last < start:
                continue
            events = SampleEvents(self._events)
            with closing(Scanner(self._client.session(), read, events)) as scanner:
                sample = Sample(scanner, {hole.partition: range(start, hole.last + 1)}, {})
                sample.read_newest()
                for place, absence in _absences(sample, frozenset([hole.place])):
                    problem = _with_end(_problem_of(read.name, place, absence), read, hole.end + 1)
                    self._returned.append(problem)
                    self._events.warn(LogOnly(problem.detail))

    def _close(self, places: Sequence[Place], read: Topic, used: Places) -> None:
        """Note that these fields are no longer missing. Those that are still used have returned."""
        shown = outermost(self._missing)
        for place in places:
            problem = self._missing.pop(place).problem
            if place in used and place in shown:
                end = read.offsets[int(problem.figures["partition"])].stop
                self._returned.append(_with_end(problem, read, end))

    def _examine(self, sample: Sample, read: Topic, used: Places) -> None:
        sample.read_newest()
        newest = sample.history()
        closed = []
        for place, missing in self._missing.items():
            later = (each for each in newest if each.offset >= missing.ends.get(each.partition, 0))
            if place not in used or any(place in each.outline.places for each in later):
                closed.append(place)
        self._close(closed, read, used)

        arriving = {place for each in newest[-SHORT_RUN:] for place in each.outline.places}
        suspects = used.difference(arriving, self._missing)
        if newest and suspects:
            ends = {number: each.stop for number, each in read.offsets.items()}
            for place, absence in _absences(sample, suspects):
                self._missing[place] = Missing(_problem_of(read.name, place, absence), ends)
        shapes = {each.outline.places for each in newest}
        irregular = used - used.intersection(*shapes)
        for place in sorted(irregular.difference(self._missing, self._renamed)):
            if other_names_of(place, newest):
                self._examine_renaming(sample, read.name, place)

    def _examine_renaming(self, sample: Sample, topic: str, place: Place) -> None:
        """Open a gap if only some producers have renamed this field."""
        sample.read_earlier()
        absence = partial_absence_of(place, sample.history())
        if absence is None:
            return
        first = absence.first
        detail = (
            f"some records have {_names(absence.new_places)} instead of the field "
            f"{_names([place])}, so it is null in them, at least since {topic}-{first.partition} "
            f"at offset {first.offset}"
        )
        problem = replace(_problem_of(topic, place, absence), detail=detail)
        # A later sample may find another first record, so the id must not depend on that.
        self._renamed[place] = as_gap(problem, place)
        self._events.warn(LogOnly(detail))


def places_of(kind: Type) -> Places:
    """Return the fields of a struct at all depths, without those that have had no value."""
    leaves = (place for place, each in simple_types(kind) if each != UNKNOWN)
    return frozenset(
        leaf[: index + 1] for leaf in leaves for index, step in enumerate(leaf) if step != ITEM
    )


def _absences(sample: Sample, suspects: Places) -> Iterator[tuple[Place, Absence]]:
    sample.read_earlier()
    history = sample.history()
    for place in sorted(suspects):
        if absence_of(place, history) is None:
            continue
        sample.read_end_of(place)
        if absence := absence_of(place, sample.history()):
            yield place, absence


def _problem_of(topic: str, place: Place, absence: Absence) -> Problem:
    first = absence.first
    field = _names([place])
    new_fields = _names(absence.new_places)
    detail = (
        f"the field {field} has stopped arriving, so it is null since {topic}-{first.partition} "
        f"at offset {first.offset}"
    )
    if new_fields:
        detail += f"; new in these records: {new_fields}"
    figures: dict[str, int | str] = {
        "field": field,
        "partition": first.partition,
        "offset": first.offset,
        "new_fields": new_fields,
    }
    # A producer may give its records no time, or one in the future.
    now_ms = int(time.time() * 1000)
    since_ms = first.timestamp_ms if 0 < first.timestamp_ms < now_ms else now_ms
    problem = Problem(Cause.FIELD_MISSING, topic, detail, figures, since_ms)
    return as_gap(problem, place, first.partition, first.offset)


def _with_end(problem: Problem, read: Topic, end: int) -> Problem:
    """Return the gap of a field that has returned somewhere before the offset `end`."""
    partition = problem.figures["partition"]
    figures = {**problem.figures, "end_offset": end, LAST_MS: int(time.time() * 1000)}
    detail = (
        f"the field {figures['field']} was missing in {read.name}-{partition} from offset "
        f"{figures['offset']}, and has returned before offset {end}"
    )
    if len(read.offsets) > 1:
        detail += "; other partitions may lack it for the same time"
    if new_fields := figures["new_fields"]:
        detail += f"; new in these records: {new_fields}"
    return replace(problem, detail=detail, figures=figures)


def _names(places: Sequence[Place]) -> str:
    return ", ".join(
        text_of_place(each)[:NAME_CHARACTERS_MAX] for each in places[:FIELDS_SHOWN_MAX]
    )
