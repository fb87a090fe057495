"""Compares a view with PostgreSQL's answer to its text, in rounds like those of suspects.py.

The caller gives the text. A text from the cluster would let any client that may write a job's
status run SQL with the caller's rights.

A row of an answer has no version, so it may change and change back unnoticed. Therefore a suspect
becomes a difference only if the tables have not changed at all, or if it has outlasted all rounds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.job_state.status import read_status
from raftlog.pipelines.jobs.query.named_topics import parsed, position_of
from raftlog.pipelines.jobs.query.options import group_of
from raftlog.pipelines.jobs.query.syntax import clock_among
from raftlog.pipelines.jobs.query.view import CLOCK_S
from raftlog.pipelines.jobs.runtime.removal import has_job, is_running
from raftlog.pipelines.tables.client import TableClient

from .catching_up import catch_up, why_not_working
from .comparison import Digests
from .database_table import Batch
from .results import TableResult, Verdict
from .sources import Source, Urls, find_sources
from .suspects import Row, Suspects
from .verification import NO_CAPTURE, OnProgress
from .view_answer import Column, answer_to
from .view_question import question_for
from .view_rows import CommittedView, read_view

ROUNDS_MAX: Final = 10
CLOCK_ROUNDS_MAX: Final = 3  # Each one waits until the view has been computed again.
CLOCK_MARGIN_S: Final = 15.0
LIMIT_S_MIN: Final = 60.0


class _Table(NamedTuple):
    """A table of the view, for `catch_up`."""

    brokers: Brokers
    topic: str
    source: Source
    result: TableResult

    def copy_offsets(self) -> dict[int, int]:
        commits = commits_of(self.brokers, group_of(self.result.topic)).items()
        return {key.partition: each.offset for key, each in commits if key.topic == self.topic}


def verify_view(
    brokers: Brokers, name: str, text: str, *, urls: Urls, on_progress: OnProgress
) -> TableResult:
    """Compare the view that the job `name` writes, or that has this target. Raises ClientError."""
    status = read_status(brokers, name) if has_job(brokers, name) else None
    target = status.links[0].target if status and status.kind == "sql" and status.links else name
    position = position_of(brokers, target)
    layout = position.facts.layout if position else None
    if position is None or layout is None or not layout.is_view:
        raise InvalidArgument(
            f"{name} is not a view that has written its first result; `raftlog jobs` lists the jobs"
        )
    topics = [layout.source, *position.others]
    with ExitStack() as stack:
        source = stack.enter_context(closing(_source_of(brokers, topics, urls)))
        client = stack.enter_context(connect(TableClient, brokers))
        question = question_for(client, source, text, topics, view_zone=layout.time_zone)
        uses_clock = clock_among(parsed(text, topics).nodes) is not None
        rounds = _Rounds(target, stack.enter_context(closing(Suspects())))
        tables = [_Table(brokers, topic, source, rounds.result) for topic in topics]
        limit_s = max(LIMIT_S_MIN, client.session().timeout_s)
        count = CLOCK_ROUNDS_MAX if uses_clock else ROUNDS_MAX
        last_ends = None
        lag = None
        for number in range(1, count + 1):
            on_progress(number / count, f"comparing {target}")
            view = read_view(client, target)
            ends = [client.find(topic).offsets for topic in topics]
            answer = answer_to(
                source.connection, question.text, zone=question.zone, limit_s=limit_s
            )
            is_last = number == count or lag is not None
            rounds.add(view, answer, may_decide=is_last or ends == last_ends)
            if is_last or not rounds.result.rows.undecided:
                break
            last_ends = ends
            show = partial(on_progress, number / count)
            lag = _wait_for_view(client, name, tables, show, uses_clock=uses_clock)
    reasons = list(question.warnings)
    if lag and rounds.result.result != "equal":
        reasons.append(f"the view may only be behind, because {lag}")
    return replace(rounds.result, reason="; ".join(reasons) or None)


def _wait_for_view(
    client: TableClient,
    name: str,
    tables: Sequence[_Table],
    show: Callable[[str], None],
    *,
    uses_clock: bool,
) -> str | None:
    """Wait until the view has the database's present state. Return the reason if it does not."""

    def on_wait(job: str) -> None:
        show(f"waiting for the job {job} to catch up")

    brokers = client.brokers
    behind = catch_up(brokers, client, tables, sink=name, on_wait=on_wait)
    if behind or not uses_clock:
        return next(iter(behind.values()), None)
    status = read_status(brokers, name) if is_running(brokers, name) else None
    reason = why_not_working(name, status)
    if status and not reason:
        show(f"waiting for the next minute of the view {name}")
        time.sleep(CLOCK_S + status.run.interval_s + CLOCK_MARGIN_S)
    return reason


def _source_of(brokers: Brokers, topics: Sequence[str], urls: Urls) -> Source:
    sources, problems = find_sources(brokers, urls)
    for source in sources:
        if source.tables.keys() >= set(topics):
            return source
    for topic in topics:
        if not any(topic in source.tables for source in sources):
            raise InvalidArgument(f"the view reads {topic}: {'; '.join([NO_CAPTURE, *problems])}")
    raise InvalidArgument("the view reads several captures; only a view of one can be verified")


class _Rounds:
    """`result` is the outcome of the rounds so far."""

    def __init__(self, target: str, suspects: Suspects) -> None:
        self.result = TableResult(topic=target, copy=target, result="undecided")
        self._suspects = suspects
        self._plan: object = None  # Suspects of a round with other columns or keys are void.

    def add(self, view: CommittedView, answer: Sequence[Column], *, may_decide: bool) -> None:
        target = self.result.topic
        names = view.names_for(answer)
        key = view.key_among(names)
        columns = sorted(zip(names, answer, strict=True), key=lambda pair: pair[0] not in key)
        names = [name for name, _ in columns]
        source_count = len(answer[0].values) if answer else 0
        is_total = not key and len(view.rows) == source_count == 1
        plan = names, key, is_total
        is_first = plan != self._plan
        self._plan = plan
        if is_first:
            self._suspects.forget(target)
        digests = Digests([column.type for _, column in columns], len(key), None, has_cells=True)

        def rows_of(values: list[list[Any]], versions: list[int]) -> Iterator[Row]:
            for row in digests.rows_of(Batch(values, versions)):
                yield row._replace(key="total") if is_total else row

        pairs = [view.paired(name, column) for name, column in columns]
        self._suspects.add_round(
            target,
            copy=rows_of([own for own, _ in pairs], view.offsets),
            source=rows_of([other for _, other in pairs], [0] * source_count),
            # Without a key, a wrong row that changes becomes another suspect.
            is_first=is_first or not key,
            may_decide=may_decide,
        )
        rows = self._suspects.summary(target, key=names[: len(key)], columns=names)
        verdict: Verdict = "undecided" if rows.undecided else "equal"
        if rows.missing or rows.extra or rows.changed:
            verdict = "differs"
        self.result = replace(
            self.result,
            result=verdict,
            source_rows=source_count,
            copy_rows=len(view.rows),
            rows=rows,
        )
