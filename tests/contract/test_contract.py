"""One test for each cell of table.py. To run only some: `-k "failover and queue"`."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from clusters.postgres_server import VERSIONS, PostgresServer, installations

from raftlog.pipelines.job_state.positions import Continue
from tests.pipelines.jobs.capture.fixtures import installed

from . import events, rule
from .planted import Bug
from .processes import Process
from .readers import READERS
from .table import COLUMNS, REASONS
from .world import World

pytestmark = pytest.mark.failover

type Failures = Callable[..., dict[str, Exception]]

NO_POSITION_CHECK = Bug("raftlog.pipelines.job_state.positions:check", Continue())


def marks_of(event: str, row: str) -> list[pytest.MarkDecorator]:
    if COLUMNS[event][row].endswith("*"):
        return [pytest.mark.soak]
    return [] if event == "overtaken" and row in ("group", "chain") else [pytest.mark.long]


CELLS = [
    pytest.param(event, row, marks=marks_of(event, row))
    for event, column in COLUMNS.items()
    for row, cell in column.items()
    if cell not in REASONS
]


@pytest.fixture(scope="module")
def live_through(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Failures]:
    """A function that takes readers through an event, and returns the errors by reader."""
    idle: defaultdict[str, list[Process]] = defaultdict(list)

    @functools.cache
    def postgres() -> PostgresServer:
        version = installed(max(installations(), default=VERSIONS[-1]))
        return servers.enter_context(PostgresServer(version, {"max_slot_wal_keep_size": "1GB"}))

    @functools.cache
    def run(event: str, *rows: str, **options: Any) -> dict[str, Exception]:
        if event == "upstream":
            rows += ("capture",)
        cells = {row: COLUMNS[event][row].rstrip("*") for row in rows}
        with ExitStack() as stack:
            directory = tmp_path_factory.mktemp(event)
            world = World(stack, directory, cells, postgres=postgres, idle=idle, **options)
            try:
                getattr(events, event)(world)
                rule.resume(world)
            except Exception as error:
                return dict.fromkeys(rows, error) | world.failures
            return world.failures

    with ExitStack() as servers:
        yield run
    for processes in idle.values():
        for process in processes:
            process.kill()


@pytest.mark.parametrize(("event", "row"), CELLS)
def test_cell(event: str, row: str, live_through: Failures, request: pytest.FixtureRequest) -> None:
    """The first cell of a column runs the event for all chosen cells."""
    chosen = [
        item.callspec.params
        for item in request.session.items
        if getattr(item, "function", None) is test_cell
    ]
    failures = live_through(event, *(cell["row"] for cell in chosen if cell["event"] == event))
    if row in failures:
        raise failures[row]


def test_the_table_has_each_reader() -> None:
    for column in COLUMNS.values():
        assert column.keys() == READERS.keys()


@pytest.mark.long
@pytest.mark.parametrize(
    ("event", "row", "bug", "symptom"),
    [
        ("older_files", "delta_append", NO_POSITION_CHECK, "it has not stopped"),
        ("compacted", "filter", NO_POSITION_CHECK, "it has not stopped"),
        (
            "overtaken",
            "delta_append",
            Bug("raftlog.pipelines.job_state.gaps:note_gap"),
            "doctor is silent",
        ),
        (
            "near",
            "group",
            Bug("raftlog.ops.doctor.checks.clients:check_lost_records", ()),
            "doctor does not advise",
        ),
    ],
)
def test_a_missing_check_is_noticed(
    event: str, row: str, bug: Bug, symptom: str, live_through: Failures
) -> None:
    with bug.planted():
        failures = live_through(event, row, wrap=bug.wrap)
    assert symptom in str(failures.get(row))
