"""What the operator does to running jobs, and what must follow."""

from __future__ import annotations

import re
from datetime import timedelta

import psycopg

from raftlog import Admin
from tests.contract.readers import Capture, View
from tests.in_process import run_here
from tests.waiting import eventually

from .pipeline import Pipeline


def pause(pipeline: Pipeline) -> None:
    end_count = pipeline.logs().count(": ended\n")
    with pipeline.starting_only([]):
        _pause(pipeline)
        pipeline.require_still()
        pipeline.require_quiet()
        _resume(pipeline)
    assert pipeline.logs().count(": ended\n") == end_count, "a pause was reported as an end"


def pause_and_deployment(pipeline: Pipeline) -> None:
    """The pause holds for a standby that takes over, and for a runner that starts later."""
    _pause(pipeline)
    pipeline.stop_oldest_runner()
    pipeline.start_runner()
    pipeline.require_still()
    pipeline.require_state("paused")
    _resume(pipeline)


def restart(pipeline: Pipeline) -> None:
    for names in _halves(pipeline):
        with pipeline.starting_only(names):
            pipeline.world.write(5)
            assert pipeline.request(Admin.restart_job, names) == {"running"}
            pipeline.require_flowing()


def reload(pipeline: Pipeline) -> None:
    """A wrong file changes nothing. The corrected one restarts only the changed jobs."""
    with pipeline.starting_only([]):
        pipeline.file.write_text("\n[unfinished\n", encoding="utf-8")
        _, error = run_here("jobs", "reload", str(pipeline.file), status=2)
        assert "line 2" in error
    for names in _halves(pipeline):
        for name in names:
            pipeline.jobs[name] = {**pipeline.jobs[name], "timeout": "100"}
        with pipeline.starting_only(names * len(pipeline.runners)):
            pipeline.world.write(5)
            pipeline.reload(pipeline.jobs, restarted=names)
            pipeline.require_flowing()


def removal_and_return(pipeline: Pipeline) -> None:
    """A job that leaves the file keeps its position and its slot."""
    pipeline.reload({}, stopped=pipeline.jobs)
    pipeline.require_still()
    pipeline.reload(pipeline.jobs, started=pipeline.jobs)
    pipeline.require_flowing()


def loss(pipeline: Pipeline) -> None:
    """Each job stops at a loss, also after an accepted one. Its own advice continues it."""
    first_jobs = [next(iter(reader.jobs())) for reader in pipeline.world.readers]
    with pipeline.starting_only([]):
        pipeline.request(Admin.pause_job, first_jobs)
        _lose_records(pipeline)
        assert pipeline.request(Admin.resume_job, first_jobs) == {"stopped"}

        def stopped() -> dict[str, str]:
            jobs = pipeline.statuses()
            return {job.name: job.last_error for job in jobs if job.state == "stopped"}

        eventually(lambda: stopped().keys() == set(first_jobs), "the jobs to stop")
        pipeline.require_still()
        for name, error in stopped().items():
            advice = re.search(rf"raftlog (jobs resume {name} --accept-loss)", error)
            assert advice, f"no advice to follow: {error}"
            assert "to accept: " in pipeline.readers[name].site.run(f"{advice[1]} --yes")
        pipeline.require_flowing()
    for job in pipeline.statuses():
        if not isinstance(pipeline.readers[job.name], Capture):  # A snapshot has made it exact.
            assert job.problems, f"the gap of {job.name} is not reported"


def _lose_records(pipeline: Pipeline) -> None:
    world = pipeline.world
    world.ledger.optional |= world.write(5)
    if any(isinstance(reader, View) for reader in world.readers):
        world.ledger.optional |= world.ledger.written  # A view has only the rows of its topic.
    world.site.admin.delete_records(world.topics, before_offset="latest")
    world.time += timedelta(minutes=1)
    if any(isinstance(reader, Capture) for reader in world.readers):
        drop = "select pg_drop_replication_slot(slot_name) from pg_replication_slots"
        eventually(
            lambda: world.database.run(drop), "a free slot", ignoring=psycopg.errors.ObjectInUse
        )


def _pause(pipeline: Pipeline) -> None:
    assert pipeline.request(Admin.pause_job) == {"paused"}


def _resume(pipeline: Pipeline) -> None:
    assert pipeline.request(Admin.resume_job) == {"running"}
    pipeline.require_flowing()


def _halves(pipeline: Pipeline) -> list[list[str]]:
    """Split the jobs, so that each is once the subject of a remedy, and once its neighbour."""
    names = list(pipeline.jobs)
    return [half for half in (names[::2], names[1::2]) if half]
