"""`raftlog sql --into` and `--follow`: a query that keeps running."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Final
from zoneinfo import available_timezones

from raftlog.base.extras import needed_for
from raftlog.base.system.pipes import check_reader
from raftlog.base.text.numbers import parse_size
from raftlog.base.text.times import parse_duration
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.errors import InvalidArgument, as_invalid_argument
from raftlog.clients.records.text.csv_output import CellGuard
from raftlog.pipelines.jobs.query.options import (
    MEMORY_BYTES_DEFAULT,
    UTC,
    WINDOW_START,
    Options,
    errors_topic_of,
)
from raftlog.pipelines.jobs.runtime.logged import WarningLog
from raftlog.pipelines.jobs.runtime.work import OnReport, Task, Work, work_id_of

from ...command import CommandSession
from ...exits import EXIT_INTERRUPTED
from ...terminal.output import print_error
from ...terminal.readers import only_printing

WINDOW_MS_MIN: Final = 10


def parse_window(text: str | None) -> int | None:
    with as_invalid_argument("--window:"):
        size_ms = None if text is None else parse_duration(text)
    if size_ms is not None and size_ms < WINDOW_MS_MIN:
        raise InvalidArgument(f"--window must be at least {WINDOW_MS_MIN}ms")
    return size_ms


def parse_memory(text: str | None) -> int:
    with as_invalid_argument("--memory:"):
        return MEMORY_BYTES_DEFAULT if text is None else parse_size(text)


def parse_zone(text: str | None) -> str | None:
    """Return the official spelling. `localtime` would be another zone on a standby."""
    if text is None:
        return None
    for name in {UTC, *available_timezones()} - {"localtime"}:
        if name.lower() == text.lower():
            return name
    raise InvalidArgument(
        f"--time-zone: this machine knows no zone {text!r}; give a name such as Europe/Berlin. "
        "If it knows none, install the package tzdata"
    )


def parse_key(texts: Sequence[str], *, has_windows: bool) -> tuple[str, ...]:
    """The key of a window's row begins with its start anyway."""
    names = dict.fromkeys(name.strip() for text in texts for name in text.split(","))
    return tuple(name for name in names if not (has_windows and name == WINDOW_START))


def continuous_task(
    session: CommandSession, options: Options, form: str, *, is_exact: bool = False
) -> Task:
    guard = CellGuard(is_exact)
    return Task(
        session,
        open=lambda: _opened(session, options, form, guard),
        open_with=lambda decisions: _opened(
            session, replace(options, decisions=decisions), form, guard
        ),
        check=lambda: _check(session, options),
        query=options.text,
        default_name=options.target,
        targets=(options.target, errors_topic_of(options.target)) if options.target else (),
        work_id=work_id_of(options.target),
        interval_s=options.interval_s,
        renew_position=lambda _links: _renew_position(session, options),
    )


def _renew_position(session: CommandSession, options: Options) -> None:
    from raftlog.pipelines.jobs.query.paused import renew_position

    if options.target is not None:
        renew_position(session, options.target)


@contextmanager
def _opened(
    session: CommandSession, options: Options, form: str, guard: CellGuard
) -> Iterator[Work]:
    with needed_for("raftlog sql", extra="tables"):
        from raftlog.pipelines.jobs.query.named_topics import with_full_names
        from raftlog.pipelines.jobs.query.steps import ContinuousQuery, Signals
        from raftlog.pipelines.jobs.query.target import Target
        from raftlog.pipelines.tables.client import TableClient

        from .follow_output import Screen

    def work(is_stopped: Callable[[], bool], report: OnReport) -> int:
        log = WarningLog(print_error)
        signals = Signals(log.warn)
        full = with_full_names(options, client.topic_names())
        if options.target is None:
            query = ContinuousQuery(client, full, Screen(form, guard), signals)
            # A progress bar would disturb the rows. And a quiet topic must not outlast `| head`.
            with only_printing():
                is_complete = query.run(is_stopped, lambda _report: check_reader())
            guard.report(print_error)
        else:
            target = Target(client, full, signals, print_error)
            report = log.added_to(report)
            is_complete = ContinuousQuery(client, full, target, signals).run(is_stopped, report)
        return EXIT_INTERRUPTED if options.until_end and not is_complete else 0

    with connect(TableClient, session) as client:
        yield work


def _check(session: CommandSession, options: Options) -> list[str]:
    with needed_for("raftlog sql", extra="tables"):
        from raftlog.pipelines.jobs.query.checks import problems_of
        from raftlog.pipelines.tables.client import TableClient

    with connect(TableClient, session) as client:
        return problems_of(client, options)
