"""Pause, restart, reload and accepted losses, for each kind of job and each kind of runner."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest
from clusters.postgres_server import VERSIONS, PostgresServer, installations

from tests.contract.planted import Bug
from tests.contract.readers import READERS
from tests.contract.table import EXACT
from tests.contract.world import World
from tests.pipelines.jobs.capture.fixtures import installed
from tests.waiting import WAIT_S

from . import events
from .pipeline import Pipeline

type Event = Callable[[Pipeline], None]
type Opener = Callable[..., Pipeline]

KINDS: Final = ("filter", "delta_append", "mirror_same", "capture")
APPLICATIONS: Final = ("group", "queue", "later", "ordered")  # These readers are not jobs.
VARIANTS: Final = tuple(row for row in READERS if row not in KINDS + APPLICATIONS)
CHEAPEST: Final = ("mirror_same",)

REMEDIES: Final = (events.pause, events.restart, events.reload)
DEPLOYMENTS: Final = (events.pause_and_deployment, events.removal_and_return)
LOSSES: Final = (events.loss, events.loss)  # They come last, because their gaps stay reported.

LONG: Final = pytest.mark.long
SOAK: Final = pytest.mark.soak


@pytest.fixture
def open_pipeline(tmp_path: Path) -> Iterator[Opener]:
    @functools.cache
    def postgres() -> PostgresServer:
        version = installed(max(installations(), default=VERSIONS[-1]))
        return stack.enter_context(PostgresServer(version, {"max_slot_wal_keep_size": "1GB"}))

    def open_with(rows: Sequence[str], variables: Mapping[str, str] = {}) -> Pipeline:
        cells = dict.fromkeys(rows, EXACT)
        world = World(stack, tmp_path, cells, postgres=postgres, idle=defaultdict(list))
        pipeline = Pipeline(world, variables)
        stack.callback(lambda: print(pipeline.logs()))
        return pipeline

    with ExitStack() as stack:
        yield open_with


def live_through(pipeline: Pipeline, chosen: Sequence[Event], *, runner_count: int = 1) -> None:
    for _ in range(runner_count):
        pipeline.start_runner()
    pipeline.require_flowing()
    pipeline.require_state("running")
    for event in chosen:
        event(pipeline)
        if event not in LOSSES:
            pipeline.require_state("running")
            pipeline.require_quiet()
    assert "Traceback" not in pipeline.logs()


@pytest.mark.parametrize(
    ("rows", "runner_count", "chosen"),
    [
        pytest.param(KINDS, 1, (*REMEDIES, events.loss), id="kinds", marks=LONG),
        pytest.param(KINDS, 1, DEPLOYMENTS, id="deployments", marks=SOAK),
        pytest.param(KINDS, 2, REMEDIES + DEPLOYMENTS + LOSSES, id="standbys", marks=SOAK),
        pytest.param(CHEAPEST, 2, (events.pause_and_deployment,), id="takeover", marks=LONG),
        pytest.param(VARIANTS, 1, (*REMEDIES, events.loss), id="variants", marks=SOAK),
    ],
)
def test_jobs_obey_and_stay_exact(
    rows: Sequence[str], runner_count: int, chosen: Sequence[Event], open_pipeline: Opener
) -> None:
    live_through(open_pipeline(rows), chosen, runner_count=runner_count)


@LONG
def test_a_pause_that_stops_nothing_is_noticed(open_pipeline: Opener, tmp_path: Path) -> None:
    bug = Bug("raftlog.pipelines.jobs.runtime.runner:_Instance._stop_on")
    pipeline = open_pipeline(CHEAPEST, bug.environment(tmp_path / "bug"))
    pipeline.still_s = WAIT_S
    with pytest.raises(AssertionError, match="still works"):
        live_through(pipeline, [events.pause])
