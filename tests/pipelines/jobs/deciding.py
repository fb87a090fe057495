"""Runs single attempts of a job, as its runner does after a request."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftlog_cli.commands.jobs.tasks import task_of
from raftlog_cli.common_options import Given

from raftlog.pipelines.job_state.questions import ids_in
from raftlog.pipelines.jobs.runtime.health import Health
from raftlog.pipelines.jobs.runtime.job_file import Job, Value
from raftlog.pipelines.jobs.runtime.work import Decisions, PossibleLoss, WorkReport

ATTEMPT_S_MAX = 120


def ids_of(report: WorkReport) -> frozenset[str]:
    return ids_in(report.problems, "loss") | ids_in(report.problems, "change")


class Attempts:
    """The job `copy`. The first key is its kind."""

    def __init__(self, servers: str, **keys: str | bool) -> None:
        self.name = "copy"
        self.keys = keys
        self._given = Given(servers, timeout_s=30)

    def run(
        self,
        *accepted: WorkReport,
        repairs: bool = False,
        until: Callable[[WorkReport], bool] | None = None,
    ) -> WorkReport:
        """Accept what these reports show, and return the last report."""
        values: dict[str, Value] = {
            key: value if isinstance(value, bool) else [value] for key, value in self.keys.items()
        }
        values["until-end"] = until is None
        task = self.task = task_of(Job(self.name, next(iter(values)), values), self._given)
        assert task.open_with is not None
        health = Health(now_s=0)
        deadline_s = time.monotonic() + ATTEMPT_S_MAX

        def is_stopped() -> bool:
            assert time.monotonic() < deadline_s, health.report(now_s=0)
            return until is not None and until(health.report(now_s=0))

        ids = frozenset(each for report in accepted for each in ids_of(report))
        try:
            with task.open_with(Decisions(ids, repairs)) as work:
                work(is_stopped, lambda report: health.note_report(report, now_s=0))
        except PossibleLoss as error:
            health.note_loss(error)
        return health.report(now_s=0)
