"""A cluster with clicks, and the jobs that compute figures from them, on two machines."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

import raftlog
from raftlog.clients.children.processes import raftlog_command
from tests.waiting import WAIT_S, GaveUp, eventually

from ..costs import jobs_of
from ..health import Cause, Health
from ..machines import NODES, Machines
from ..programs import Program, Programs
from . import checker
from .clicks import TOPIC, Click, Clicks

ROLE: Final = "jobs"
PARTITIONS: Final = 3
# The names of the jobs.
SLOW: Final = "slow"
PAGES: Final = "pages"
LAKE: Final = "lake"
JOB_NAMES: Final = (SLOW, PAGES, LAKE)
SLOW_QUERY: Final = "select id, page, ms from clicks where ms > 900"
# A page can drop out of the top five, so rows are also deleted.
PAGES_QUERY: Final = (
    "select page, count(*) n, median(ms) m from clicks group by page order by n desc, page limit 5"
)
# The sink's minute between two commits is compressed into a second.
JOBS: Final = """
[slow]
sql = "{slow.query}"
into = "{slow.target}"

[pages]
sql = "{pages.query}"
into = "{pages.target}"
window = "1m"
key = "page"

[lake]
sink = "{pages.target}"
delta = "lake/{pages.target}"
upsert = true
interval = 1
"""


@dataclass
class Figure:
    """A query and its target. `lacks` has the clicks that are rightly not in it."""

    query: str
    target: str
    lacks: list[Click] = field(default_factory=list)
    # The windows that were cut when the query got its column `fastest`.
    kept_windows_ms: set[int] = field(default_factory=set)

    def clicks_in(self, sent: Sequence[Click]) -> list[Click]:
        ids = {click.fields["id"] for click in self.lacks}
        return [click for click in sent if click.fields["id"] not in ids]


class LiveWorld:
    """Starts the cluster, but no job. `stack` ends both."""

    def __init__(
        self, stack: contextlib.ExitStack, directory: Path, *, ports: Sequence[int], seed: int
    ) -> None:
        self.directory = directory
        self.http_port = ports[-1]
        self.random = Random(seed)
        cluster = Machines(directory, ports=ports[: 3 * NODES], python=sys.executable)
        self.cluster = stack.enter_context(cluster)
        cluster.start()
        cluster.wait_ready()
        servers = cluster.bootstrap_servers
        self.admin = stack.enter_context(
            raftlog.Admin(servers, client_config=cluster.admin_config, timeout_s=WAIT_S)
        )
        cluster.run(f"raftlog topics create {TOPIC} -p {PARTITIONS}")
        # The number of clicks depends on timing, so they have their own random numbers.
        self.clicks = Clicks(cluster.client_settings, Random(seed), timeout_s=WAIT_S)
        self.topics = checker.Topics(cluster.client_settings, timeout_s=WAIT_S)
        self.intact_from_ms = self.clicks.now_ms  # Retention has cut no later window.
        self.slow = Figure(SLOW_QUERY, "slow-clicks")
        self.pages = Figure(PAGES_QUERY, "top-pages")

        self._file = directory / "jobs.toml"
        profile = "-b", servers, f"--client-config={cluster.admin_config}"
        self.programs = Programs(directory, {}, web_port=ports[-1])
        stack.callback(self.programs.close)
        _, *arguments = raftlog_command(*profile, "jobs", "run", str(self._file))
        self.programs.commands[ROLE] = arguments
        self.health = stack.enter_context(Health(self.admin, cluster, directory))

    def start_jobs(self) -> None:
        """Start the jobs with the current queries on one machine, and then their standby."""
        self._write_file()
        self._start_machine(saying="active")
        self.start_standby()

    def reload_jobs(self) -> None:
        """Give the current queries to both machines. The filter must keep running."""
        self._write_file()
        filters = [jobs_of(runner)[SLOW] for runner in self.programs.processes()]
        self.cluster.run("raftlog jobs reload", str(self._file))
        assert all(each.is_running() for each in filters), f"the reload has restarted {SLOW}"

    def _write_file(self) -> None:
        self._file.write_text(JOBS.format(slow=self.slow, pages=self.pages))

    def change_pages_query(self) -> None:
        pages = self.pages
        pages.query = pages.query.replace(" from ", ", min(ms) fastest from ")
        cut = pages.clicks_in(self.clicks.deleted())
        pages.kept_windows_ms = {each.time_ms - each.time_ms % checker.WINDOW_MS for each in cut}

    def start_standby(self) -> None:
        self._start_machine(saying="standby")

    def _start_machine(self, *, saying: str) -> None:
        self.programs.start(ROLE)
        self.wait_for_log(self.programs.running()[-1], saying)

    def wait_for_log(self, machine: Program, word: str) -> None:
        """Wait until each job on a machine has said that it is `active`, or a `standby`."""

        def all_have_said() -> bool:
            self.programs.check_alive()
            log = machine.log.read_text(encoding="utf-8")
            return all(f"{job}: {word}" in log for job in JOB_NAMES)

        eventually(all_have_said, f"the jobs of {machine.name} to say {word!r}")

    def stop_jobs(self) -> None:
        """Stop the standby first, as `raftlog docs run-jobs` says."""
        for machine in reversed(self.programs.running()):
            self.programs.stop([machine])

    def expect_finding(self, cause: Cause, *, explaining: str = "") -> None:
        def is_named() -> bool:
            return any(
                cause.is_named_by(finding.check, finding.text) and explaining in finding.meaning
                for finding in self.health.diagnose()
            )

        eventually(is_named, f"doctor to say {cause.pattern!r}, because of {explaining!r}")

    def settle(self) -> None:
        """Wait until all results are right, and the doctor is quiet."""
        self.wait_for_results()
        try:
            eventually(lambda: not self.health.diagnose(), "doctor to be quiet")
        except GaveUp as error:
            raise GaveUp(f"{error}: {'; '.join(map(str, self.health.diagnose()))}") from None
        self.health.set_causes()

    def wait_for_results(self) -> None:
        slow_clicks = self.slow.clicks_in(self.clicks.sent)
        slow = checker.answer(self.slow.query, [click.fields for click in slow_clicks])
        timed = [(each.time_ms, each.fields) for each in self.pages.clicks_in(self.clicks.sent)]
        pages = checker.answer_by_window(self.pages.query, timed)
        pages = pages.without_last_column_in(self.pages.kept_windows_ms)
        table = self.directory / LAKE / self.pages.target

        def differences() -> Iterator[str]:
            self.programs.check_alive()
            if problem := pages.difference(checker.table_rows(table)):
                yield f"the table of {LAKE} {problem}"
            if problem := pages.difference(self.topics.latest_rows(self.pages.target)):
                yield f"{self.pages.target} {problem}"
            if problem := slow.difference(self.topics.rows(self.slow.target)):
                yield f"{self.slow.target} {problem}"

        try:
            eventually(lambda: not any(differences()), "the results")
        except GaveUp as error:
            findings = [f"doctor says: {finding}" for finding in self.health.diagnose()]
            raise GaveUp("\n          ".join([str(error), *differences(), *findings])) from None
