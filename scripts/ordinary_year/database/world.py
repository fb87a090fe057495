"""An application's database, a cluster, and the jobs that keep three copies of all tables."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

import psutil
import psycopg
from clusters.pooler import Pooler
from clusters.postgres_server import PostgresServer, installations

import raftlog
from raftlog.base.system.processes import Process
from raftlog.clients.children.processes import raftlog_command, start_process
from tests.waiting import WAIT_S, GaveUp, eventually

from ..costs import jobs_of
from ..health import Cause, Health
from ..machines import NODES, Machines
from . import checker
from .load import Load

SOURCE: Final = "shop"
COPY: Final = "reports"
PATTERN: Final = f"{SOURCE}.public.*"
SINKS: Final = ("delta", "iceberg", "postgres")
# A minute between two commits is compressed into two seconds.
JOBS: Final = """
[shop]
capture = "{source}"
tables = ["public.*"]
exclude-column = ["auth_user.password"]

[delta]
sink = "{pattern}"
delta = "delta"
upsert = true
interval = 2

[iceberg]
sink = "{pattern}"
iceberg = "iceberg"
upsert = true
interval = 2

[postgres]
sink = "{pattern}"
postgres = "{copy}"
upsert = true
"""
WRITES_MIN: Final = 50  # Before and after the change of an event.
# From a migration until the table has been read again, a copy does differ. The capture says why.
# The last line has the ends of its messages about repairs, from
# raftlog/pipelines/jobs/capture/verdicts.py.
DIFFERS: Final = Cause(
    "jobs",
    r"differs from its source$|can't write |open bad records? for "
    r"|(copy(ing)? it again|a new snapshot|whether that needs a snapshot|will send them)$",
)


class DatabaseWorld:
    """Starts the cluster and the database, but no job. `stack` ends all of them."""

    def __init__(
        self, stack: contextlib.ExitStack, directory: Path, *, ports: Sequence[int], seed: int
    ) -> None:
        *others, database_port, pooler_port = ports
        node_ports = others[: 3 * NODES]
        self.directory = directory
        self.random = Random(seed)
        self.cluster = stack.enter_context(
            Machines(directory, ports=node_ports, python=sys.executable)
        )
        self.cluster.start()
        self.cluster.wait_ready()
        servers = self.cluster.bootstrap_servers
        self.admin = stack.enter_context(
            raftlog.Admin(servers, client_config=self.cluster.admin_config, timeout_s=WAIT_S)
        )

        self.server = PostgresServer(max(installations()), {"max_slot_wal_keep_size": "1GB"})
        self.server.port = database_port
        stack.enter_context(self.server)
        for name in (SOURCE, COPY):
            self.server.create_database(name)
        self.source_url = self.server.url(SOURCE)
        self.pooler = None
        if Pooler.is_installed():
            self.pooler = stack.enter_context(Pooler(self.server, port=pooler_port))

        self.copies: dict[str, checker.Reader] = {
            "delta": checker.delta_reader(directory / "delta"),
            "iceberg": checker.iceberg_reader(directory / "iceberg"),
            "postgres": checker.postgres_reader(self.server.url(COPY)),
        }
        # The number of writes depends on timing, so they have their own random numbers.
        self._load = Load(self.source_url, Random(seed))
        self._jobs: Process | None = None
        stack.callback(self.stop_jobs)
        self.health = stack.enter_context(Health(self.admin, self.cluster, directory))

    def sql(self, *statements: str, database: str = SOURCE) -> list[tuple[Any, ...]]:
        """Run each statement in its own transaction, and return the rows of the last one."""
        with self.server.connect(database) as connection:
            for statement in statements:
                cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def migrate_django(self, release: str) -> list[str]:
        """Return the names of the migrations that a later release has applied."""
        program = Path(__file__).with_name("django_site.py")
        command = [sys.executable, "-P", str(program), self.source_url, release]
        done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
        assert done.returncode == 0, f"Django's migrations have failed: {done.stderr}"
        return done.stdout.split()

    def start_jobs(self) -> None:
        copy_url = (self.pooler or self.server).url(COPY)
        file = self.directory / "jobs.toml"
        file.write_text(JOBS.format(source=self.source_url, pattern=PATTERN, copy=copy_url))
        cluster = [
            "-b",
            self.cluster.bootstrap_servers,
            f"--client-config={self.cluster.admin_config}",
        ]
        command = raftlog_command(*cluster, "jobs", "run", str(file))
        # A new job creates its topic before its first report. Until then, doctor skips it.
        with self.health.paused():
            self._jobs = start_process(command, self.directory / "jobs-1.log")
            eventually(self._have_all_reported, "the first report of each job")

    def _have_all_reported(self) -> bool:
        reported = {job.name for job in self.admin.list_jobs() if job.kind in ("capture", "sink")}
        return reported >= {SOURCE, *SINKS}

    def stop_jobs(self) -> None:
        if self._jobs is not None:
            self._jobs.terminate()
            self._jobs.wait(WAIT_S)
            self._jobs = None

    def job_processes(self) -> dict[str, psutil.Process]:
        assert self._jobs is not None
        return jobs_of(psutil.Process(self._jobs.pid))

    @contextlib.contextmanager
    def under_load(self, *causes: Cause) -> Iterator[None]:
        """Let the application write. The doctor may name these causes until `settle`."""
        self.health.set_causes(*causes)
        with self._load.running():
            self.wait_for_writes()
            yield
            self.wait_for_writes()

    def wait_for_writes(self) -> None:
        wanted = self._load.write_count + WRITES_MIN
        eventually(lambda: self._load.write_count >= wanted, "the application's writes")

    def settle(self) -> None:
        """Wait until all copies equal the source, and the doctor is quiet."""
        self.wait_until_equal(self.copies)
        try:
            eventually(lambda: not self.health.diagnose(), "doctor to be quiet")
        except GaveUp as error:
            raise GaveUp(f"{error}: {'; '.join(map(str, self.health.diagnose()))}") from None
        self.health.set_causes()

    def wait_until_equal(self, copies: Mapping[str, checker.Reader]) -> None:
        awaited = checker.table_names(self.source_url)

        def are_equal() -> bool:
            assert self._jobs is None or self._jobs.poll() is None, "`raftlog jobs run` has ended"
            # Reading all tables at each look would take the processor from the jobs.
            while awaited:
                if any(checker.differences_of(awaited[-1], self.source_url, copies)):
                    return False
                awaited.pop()
            return not any(checker.differences(self.source_url, copies))

        try:
            # A sink may replace a table while the checker reads it.
            eventually(are_equal, "the copies", ignoring=psycopg.OperationalError)
        except GaveUp as error:
            differences = checker.differences(self.source_url, copies)
            findings = [f"doctor says: {finding}" for finding in self.health.diagnose()]
            raise GaveUp("\n          ".join([str(error), *differences, *findings])) from None

    def settle_and_verify(self) -> None:
        """`raftlog jobs verify` must agree with the checker."""
        self.settle()
        self.verify_all(status=0)

    def verify_all(self, *, status: int) -> list[dict[str, Any]]:
        """Verify all sinks at the same time, because each comparison mostly waits for its sink."""
        with ThreadPoolExecutor(len(SINKS)) as threads:
            return list(threads.map(partial(self.verify, status=status), SINKS))

    def verify(self, job: str, *, status: int) -> dict[str, Any]:
        """Run `raftlog jobs verify`, and return the tables that are not equal, by their names."""
        done = self.cluster.attempt("raftlog jobs verify --json", job)
        assert done.stdout, f"verify {job} has failed: {done.stderr}"
        tables = json.loads(done.stdout)["tables"]
        unequal = {
            one["source"]: one for one in tables if one["result"] not in ("equal", "skipped")
        }
        assert done.returncode == status, (
            f"verify {job} has the status {done.returncode}: {unequal}"
        )
        return unequal
