"""`awork`, and what a handler finds around it: the loop, the context, the span and its types."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from inspect import signature
from pathlib import Path
from typing import Any
from uuid import uuid4

import anyio
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

import raftlog
from raftlog.testing import Cluster
from tests.waiting import WAIT_S

USER: ContextVar[str] = ContextVar("user", default="nobody")

TYPED = """
from datetime import date
from raftlog import JobRecord
def bare(job: JobRecord) -> None: job.data.anything
def right(job: JobRecord[date]) -> int: return job.data.year
def misspelt(job: JobRecord[date]) -> None: job.data.yaer
def tombstone(job: JobRecord[date | None]) -> None: job.data.year
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


def queue_of(cluster: Cluster, records: Any) -> dict[str, Any]:
    """Fill a new topic, and return the arguments of its worker."""
    name = uuid4().hex
    cluster.create_topic(name)
    with raftlog.Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.produce(name, records)
    return {"topic": name, "group": name, "bootstrap_servers": cluster.bootstrap_servers}


def test_awork_has_the_arguments_and_the_errors_of_work() -> None:
    def defaults(function: Any) -> list[object]:
        return [(name, each.default) for name, each in signature(function).parameters.items()]

    assert defaults(raftlog.awork) == defaults(raftlog.work)
    with pytest.raises(raftlog.InvalidArgument, match="threads"):
        asyncio.run(raftlog.awork("jobs", print, group="jobs", threads=0))


@pytest.mark.parametrize("kind", ["coroutine", "lambda", "registry"])
def test_each_record_runs_in_the_callers_loop_and_a_copy_of_its_context(cluster, kind) -> None:
    queue = queue_of(cluster, ["0", "1", "2"]) | {"ordered": True, "until_empty": True}
    seen = []

    async def handle(job: raftlog.JobRecord) -> None:
        seen.append((job.offset, USER.get(), asyncio.get_running_loop()))
        USER.set("job")

    async def main() -> None:
        USER.set("caller")
        handler = (lambda job: handle(job=job)) if kind == "lambda" else handle
        registry = "local" if kind == "registry" else None
        await raftlog.awork(handler=handler, registry=registry, **queue)
        assert seen == [(offset, "caller", asyncio.get_running_loop()) for offset in range(3)]

    asyncio.run(main())


def test_anyio_cancels_a_stopping_worker_only_once(cluster: Cluster) -> None:
    queue = queue_of(cluster, ["a"])
    cancellations = []

    async def main() -> None:
        caller = asyncio.current_task()
        assert caller is not None

        async def handle(_: object) -> None:
            scope.cancel()
            for _ in range(20):
                await asyncio.sleep(0)
            cancellations.append(caller.cancelling())

        with anyio.CancelScope() as scope:
            await raftlog.awork(handler=handle, **queue)
        assert scope.cancelled_caught

    asyncio.run(main())
    assert cancellations == [1]


def test_the_loop_of_work_outlasts_a_job_that_shuts_it_down(cluster: Cluster) -> None:
    seen = []

    async def handle(job: raftlog.JobRecord) -> None:
        seen.append((job.offset, job.attempt))
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        asyncio.get_running_loop().stop()

    raftlog.work(handler=handle, until_empty=True, **queue_of(cluster, ["a", "b"]))
    assert seen == [(0, 1), (1, 1)]


def test_one_thread_gives_each_record_an_empty_context(cluster: Cluster) -> None:
    seen = set()

    def handle(_: object) -> None:
        seen.add((USER.get(), threading.get_ident()))
        USER.set("job")

    raftlog.work(handler=handle, until_empty=True, **queue_of(cluster, ["a"] * 20))
    assert [user for user, _ in seen] == ["nobody"]


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_waiting_coroutines_hold_no_threads(cluster: Cluster, is_wrapped: bool) -> None:
    queue = queue_of(cluster, ["a"] * 200)
    together = asyncio.Barrier(200)
    before = threading.active_count()
    counts = []

    async def handle(job: object) -> None:
        await together.wait()
        counts.append(threading.active_count())

    handler = (lambda job: handle(job=job)) if is_wrapped else handle
    raftlog.work(handler=handler, threads=200, until_empty=True, **queue)
    assert max(counts) < before + 50


@pytest.mark.parametrize("ordered", [False, True])
def test_cancelling_finishes_the_running_job_and_starts_no_other(cluster, ordered) -> None:
    queue = queue_of(cluster, ["a", "b"])
    done = []

    async def main() -> None:
        async def handle(job: raftlog.JobRecord) -> None:
            for _ in range(2):
                worker.cancel()
                await asyncio.sleep(0.15)
            done.append(job.value)

        worker = asyncio.create_task(raftlog.awork(handler=handle, ordered=ordered, **queue))
        await worker

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert done == [b"a"]
    assert cluster.lag(queue["group"]) == 1


def test_a_program_that_ends_without_stopping_its_worker_loses_no_job(cluster: Cluster) -> None:
    queue = queue_of(cluster, ["a"])
    started = asyncio.Event()

    async def handle(_: object) -> None:
        started.set()
        await asyncio.Event().wait()

    async def main() -> asyncio.Task[None]:
        worker = asyncio.create_task(raftlog.awork(handler=handle, **queue))
        await started.wait()
        return worker

    assert asyncio.run(main()).cancelled()
    assert cluster.lag(queue["group"]) == 1


@pytest.mark.parametrize("is_async", [False, True])
def test_a_span_continues_the_trace_of_its_record(cluster, monkeypatch, is_async) -> None:
    parents = [f"00-{7:032x}-{8:016x}-01", b"\xff", None]
    records = [raftlog.Record("a", headers={"traceparent": each}) for each in parents]
    queue = queue_of(cluster, records) | {"ordered": True, "until_empty": True}
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    spans = []

    def handle(job: raftlog.JobRecord) -> None:
        spans.append(trace.get_current_span())
        if job.offset == 1:
            raise raftlog.Reject

    async def handle_async(job: raftlog.JobRecord) -> None:
        handle(job)

    with provider.get_tracer("test").start_as_current_span("start-up"):
        asyncio.run(raftlog.awork(handler=handle_async if is_async else handle, **queue))
    assert spans[0].context.trace_id == 7
    assert [span.parent and span.parent.span_id for span in spans] == [8, None, None]
    assert [span.status.is_ok for span in spans] == [True, False, True]
    assert all(span.end_time for span in spans)


@pytest.mark.long
def test_mypy_knows_the_data_of_a_job(tmp_path: Path) -> None:
    package = Path(raftlog.__file__).parent
    (tmp_path / "typed.py").write_text(TYPED, encoding="utf-8")
    files = ["typed.py", package / "__init__.py", package / "clients" / "records" / "record.py"]
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=skip", *files]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    errors = [line for line in ended.stdout.splitlines() if line.startswith("typed.py")]
    assert [line.split()[-1] for line in errors] == ["[attr-defined]", "[union-attr]"], ended
