"""Two sites with one node each, and the link over which the second one reaches the first."""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final

import psutil
from clusters.local_cluster import HOST

import raftlog
from raftlog.clients.children.processes import raftlog_command, start_process
from tests.waiting import WAIT_S, GaveUp, eventually

from ..costs import amounts_of
from ..health import Cause, Health
from ..machines import SETTINGS, ShopCluster
from .link import Link
from .office import PARTITIONS, Office

JOB: Final = "mirror"
HELD_MAX: Final = {"MiB": 200, "descriptors": 50, "threads": 30}  # By the mirror's process.


class Site:
    """A cluster of one node, and its doctor. `stack` ends both."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        directory: Path,
        *,
        ports: Sequence[int],
        settings: Mapping[str, str],
    ) -> None:
        cluster = ShopCluster(1, directory=directory, ports=ports, settings=SETTINGS | settings)
        stack.enter_context(cluster)
        cluster.start()
        cluster.wait_ready()
        self.directory = directory
        self.servers = cluster.bootstrap_servers
        self.run = cluster.run
        self.admin = stack.enter_context(raftlog.Admin(self.servers, timeout_s=WAIT_S))
        self.health = stack.enter_context(Health(self.admin, cluster, directory))


class SitesWorld:
    """`main` has an archive. The mirror is a job at `standby`, and reports there."""

    def __init__(
        self, stack: contextlib.ExitStack, directory: Path, *, ports: Sequence[int], seed: int
    ) -> None:
        self.directory = directory
        self.archive = directory / "archive"
        self.random = Random(seed)
        link_port, far_port, *self.spare_ports = ports[6:]
        self.link = stack.enter_context(contextlib.closing(Link(port=link_port, far_port=far_port)))
        flushing = {"log.flush.interval.messages": "1"}  # The default of `up` on one machine.
        linked = {
            "listeners": f"{{listeners}},LINK://{HOST}:{far_port}",
            "advertised.listeners": f"PLAINTEXT://{HOST}:{ports[0]},LINK://{self.link.address}",
            "listener.security.protocol.map": (
                "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,LINK:PLAINTEXT"
            ),
            "archive.url": str(self.archive),
        }
        self.archive.mkdir(parents=True)
        self.main = Site(stack, directory / "main", ports=ports[:3], settings=flushing | linked)
        self.standby = Site(stack, directory / "standby", ports=ports[3:6], settings=flushing)
        self._job_numbers = itertools.count(1)

    def operate(self, *arguments: object) -> str:
        """Run a command that names its clusters itself, and must succeed. Return all it prints."""
        command = raftlog_command("--timeout", str(WAIT_S), *map(str, arguments))
        done = subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_S)
        output = done.stdout + done.stderr
        assert done.returncode == 0, f"`raftlog {arguments[0]}` has failed: {output}"
        return output

    def open_office(self, name: str, servers: str | None = None) -> Office:
        """Create the topics of an application, by default at the first site, and let it work."""
        office = Office(name, servers or self.main.servers, timeout_s=WAIT_S)
        topics = office.orders, office.invoices
        self.operate("-b", office.servers, "topics", "create", *topics, "-p", PARTITIONS)
        office.work(100)
        return office

    @contextlib.contextmanager
    def mirroring(self, office: Office, options: Mapping[str, Any]) -> Iterator[None]:
        """Mirror an office's topics to the second site. `options` are keys of a job."""
        keys = {"mirror": [office.pattern], "from": self.link.address, "to": self.standby.servers}
        file = self.standby.directory / "jobs.toml"
        lines = (f"{key} = {json.dumps(value)}" for key, value in {**keys, **options}.items())
        file.write_text("\n".join([f"[{JOB}]", *lines]))
        log = self.standby.directory / f"jobs-{next(self._job_numbers)}.log"
        jobs = start_process(raftlog_command("jobs", "run", str(file)), log)
        try:
            # A new job creates its topic before its first report. Until then, doctor skips it.
            with self.standby.health.paused():
                self.wait_for_copy(office)
                eventually(self._has_reported, "the mirror's first report")
            yield
            for child in psutil.Process(jobs.pid).children():
                held = amounts_of(child)
                assert all(held[unit] <= HELD_MAX[unit] for unit in held), f"the job holds {held}"
        finally:
            with self.standby.health.paused():
                jobs.terminate()
                jobs.wait(WAIT_S)
                self.standby.run(f"raftlog jobs remove {JOB}")

    def _has_reported(self) -> bool:
        return any(job.kind == "mirror" for job in self.standby.admin.list_jobs())

    def wait_for_copy(self, office: Office) -> None:
        eventually(lambda: office.is_copied_to(self.standby.servers), "the copy")

    def expect_finding(self, cause: Cause, *, explaining: str) -> None:
        def is_named() -> bool:
            return any(
                cause.is_named_by(finding.check, finding.text) and explaining in finding.meaning
                for finding in self.standby.health.diagnose()
            )

        eventually(is_named, f"doctor to say {cause.pattern!r}, because of {explaining}")

    def settle(self) -> None:
        """Wait until both doctors are quiet."""
        for health in (self.main.health, self.standby.health):
            try:
                eventually(lambda health=health: not health.diagnose(), "doctor to be quiet")
            except GaveUp as error:
                raise GaveUp(f"{error}: {'; '.join(map(str, health.diagnose()))}") from None
            health.set_causes()
