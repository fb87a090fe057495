"""The part of `raftlog status` that shows the jobs of the cluster, and those of its file."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.ops.doctor.diagnosis import jobs_and_diagnosis
from raftlog.ops.doctor.findings import Finding
from raftlog.ops.local.up.local_jobs import JOBS_FILE, JOBS_LOG
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.jobs.runtime.job_file import mistakes_in, names_in

from ...terminal.output import print_text
from ..jobs.display import job_document, print_findings, print_jobs


@dataclass
class JobsView:
    directory: Path
    declared: list[str] = field(default_factory=list)
    mistakes: list[str] = field(default_factory=list)
    jobs: list[JobStatus] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    unreported: list[str] = field(default_factory=list)
    unchecked: str | None = None  # Why the jobs or the findings may be incomplete.

    @property
    def can_all_start(self) -> bool:
        """False if a job of this directory's file can't start. Other problems do not count."""
        own = (job for job in self.jobs if job.name in self.declared)
        codes = {problem.code for job in own for problem in job.problems}
        return not self.mistakes and Cause.CANNOT_START not in codes

    def document(self) -> dict[str, Any]:
        return {
            "jobs": [job_document(job, self._findings_of(job)) for job in self.jobs],
            "findings": [asdict(each) for each in self.findings],
            "notes": self.notes,
            "job_mistakes": self.mistakes,
            "jobs_without_report": self.unreported,
            "jobs_not_checked": self.unchecked,
        }

    def show(self) -> None:
        if self.jobs:
            print_text()
            print_jobs(self.jobs)
        for mistake in self.mistakes:
            print_text(f"\nPROBLEM: {mistake}")
        print_findings(self.findings)
        for note in self.notes:
            print_text(f"\n{note}")
        if self.unreported:
            reload = shell_command("raftlog", "jobs", "reload", "--dir", self.directory)
            print_text(
                f"\nThese jobs of {JOBS_FILE} have no report: {', '.join(self.unreported)}. "
                f"A new job starts with `{reload}`. See {self.directory / JOBS_LOG}."
            )
        if self.unchecked and (self.declared or self.jobs):
            print_text(f"\nnot all jobs were checked: {self.unchecked}")

    def _findings_of(self, job: JobStatus) -> list[Finding]:
        return [each for each in self.findings if f"job {job.name}" in each.subjects]


def jobs_view(directory: Path, session: Session | None) -> JobsView:
    """Read the file of jobs, and ask the cluster. `session` is None if that is not ready."""
    view = JobsView(directory)
    file = directory / JOBS_FILE
    if file.exists():
        view.declared = names_in(file)
        view.mistakes = mistakes_in(file)
    if session is None:
        view.unchecked = "the cluster is not ready"
        return view
    try:
        view.jobs, diagnosis = jobs_and_diagnosis(session)
    except ClientError as error:
        view.unchecked = str(error)
        return view
    view.findings = list(diagnosis)
    view.notes = list(diagnosis.notes)
    view.unchecked = next((each.reason for each in diagnosis.skipped), None)
    reported = {job.name for job in view.jobs if job.reported_ms}
    view.unreported = [name for name in view.declared if name not in reported]
    return view
