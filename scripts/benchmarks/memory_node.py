"""The nodes of `scripts/bench memory`: their limit, their listeners, and what is measured."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psutil
from clusters.local_cluster import HOST, Node, memory_bytes, peak_memory_bytes, wait_until
from clusters.memory_limit import memory_limit

from benchmarks.client import SAMPLE_TIMEOUT_S, admin_of
from benchmarks.holds import Holds, WatchedCluster
from benchmarks.measures import MEBIBYTE
from raftlog.clients.children.processes import kill_processes
from raftlog.ops.local.files.node_files import AUTHORITY_FILE, CERTIFICATE_FILE
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.security.authority import Authority

TOPIC: Final = "events"
PARTITIONS: Final = 100
PORT_COUNT: Final = 11  # Three for each of three nodes, a second listener, and its delayed link.
RETURNED_BYTES: Final = 20 * 2**20  # A node with no more above idle has returned its memory.
SAMPLE_S: Final = 0.02


@dataclass(frozen=True, kw_only=True)
class Plan:
    """How the rows are run."""

    limit_bytes: int | None
    seconds: float  # After this time, a client that has made progress stops.
    settle_s: float  # From the clients' departure to the last reading of the memory.
    first_port: int | None = None
    tree: Path | None = None  # The packages of another commit.
    budget_bytes: int | None = None  # With None, the nodes derive their budget from their memory.


@dataclass(kw_only=True)
class Result:
    """The figures of one row. The lists have an item for each node."""

    peak_mib: list[float] = field(default_factory=list)
    kept_mib: list[float] = field(default_factory=list)  # Above idle. Empty if a node has ended.
    mb_per_s: list[float] = field(default_factory=list)  # For each kind of measured client.
    errors: list[str] = field(default_factory=list)
    starved_count: int = 0
    ended: str = ""  # How a node has ended, if one has.
    hold_ms: float = 0
    held_by: str = ""


class LimitedCluster(WatchedCluster):
    """Nodes with a memory limit each. The first one leads all partitions of TOPIC."""

    def __init__(
        self,
        plan: Plan,
        count: int = 1,
        *,
        listener: str | None = None,
        settings: Mapping[str, str] | None = None,
        **options: Any,
    ) -> None:
        """`listener` is "SSL" or "FAR": the one that the measured clients use.

        Clients reach "FAR" through `link_port`, at which the caller must run a delayed link.
        """
        first = plan.first_port
        ports = free_ports(PORT_COUNT) if first is None else range(first, first + PORT_COUNT)
        self.plan = plan
        self.result = Result()
        self.has_tls = listener == "SSL"
        self.second_port, self.link_port = ports[-2:]
        self.client_port = {None: ports[0], "SSL": ports[-2], "FAR": ports[-1]}[listener]
        self._limits = ExitStack()
        self._idle_bytes: list[int] = []

        more = dict(settings or {})
        if plan.budget_bytes is not None:
            more.setdefault("queued.max.request.bytes", str(plan.budget_bytes))
        if listener:
            more["listeners"] = f"{{listeners}},{listener}://{HOST}:{self.second_port}"
            more["advertised.listeners"] = (
                f"PLAINTEXT://{HOST}:{ports[0]},{listener}://{HOST}:{self.client_port}"
            )
            more["listener.security.protocol.map"] = (
                "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,FAR:PLAINTEXT,SSL:SSL"
            )
        super().__init__(count, settings=more, ports=ports, **options)

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        if self.has_tls:
            authority = Authority.create("benchmark")
            certificate = self.directory / CERTIFICATE_FILE
            certificate.write_text(authority.issue("node", (HOST,)))
            self.authority_file.write_text(authority.certificate)
            keystore = {"ssl.keystore.type": "PEM", "ssl.keystore.location": str(certificate)}
            settings = {**settings, **keystore}
        super().prepare(node, settings, cluster_id=cluster_id)

    @property
    def authority_file(self) -> Path:
        return self.directory / AUTHORITY_FILE

    def command(self, node: Node) -> list[str]:
        command = super().command(node)
        if self.plan.tree:
            command = ["env", f"PYTHONPATH={self.plan.tree}", *command]
        if self.plan.limit_bytes:
            command = self._limits.enter_context(memory_limit(self.plan.limit_bytes)) + command
        return command

    def stop(self) -> None:
        kill_processes([node.process for node in self.nodes.values()])  # No flush is needed.
        self._limits.close()

    def start_idle(self, configs: Mapping[str, str]) -> None:
        """Start the nodes, create TOPIC with these configs, and note the idle memory."""
        self.start()
        self.wait_ready()
        with admin_of(self) as admin:
            admin.create_topic(TOPIC, assignment=[list(self.nodes)] * PARTITIONS, configs=configs)
            wait_until(
                lambda: admin.describe_offsets(TOPIC), what="leaders", timeout_s=SAMPLE_TIMEOUT_S
            )
        self._idle_bytes = [memory_bytes(pid) for pid in self._pids()]

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Note the nodes' memory and holds while the clients in the block come and go."""
        holds = Holds(self)
        pids = self._pids()
        peaks = self.result.peak_mib = [0.0] * len(pids)
        is_over = threading.Event()

        def read_peaks() -> None:
            for index, pid in enumerate(pids):
                with suppress(OSError, IndexError):  # The process has ended.
                    peaks[index] = peak_memory_bytes(pid) / MEBIBYTE

        def sample() -> None:
            # The peak of a process is lost when it is killed.
            while not is_over.wait(SAMPLE_S):
                read_peaks()

        sampler = threading.Thread(target=sample)
        sampler.start()
        try:
            yield
            if self.are_all_running():
                self._wait_until_returned(pids)
        finally:
            is_over.set()
            sampler.join()
        read_peaks()
        self.result.hold_ms, self.result.held_by = holds.longest()
        self._note_the_end()

    def _wait_until_returned(self, pids: Sequence[int]) -> None:
        """Wait until all nodes are near their idle memory, but no longer than the plan allows."""
        end_s = time.monotonic() + self.plan.settle_s
        while time.monotonic() < end_s and any(
            memory_bytes(pid) - idle_bytes > RETURNED_BYTES
            for pid, idle_bytes in zip(pids, self._idle_bytes, strict=True)
        ):
            time.sleep(0.5)

    def are_all_running(self) -> bool:
        return all(node.running for node in self.nodes.values())

    def _note_the_end(self) -> None:
        for node in self.nodes.values():
            if node.process and (status := node.process.poll()) is not None:
                how = "was killed" if status == -signal.SIGKILL else f"exited with status {status}"
                self.result.ended = f"node {node.node_id} {how}"
                return
        with suppress(psutil.Error):
            self.result.kept_mib = [
                (memory_bytes(pid) - idle_bytes) / MEBIBYTE
                for pid, idle_bytes in zip(self._pids(), self._idle_bytes, strict=True)
            ]

    def _pids(self) -> list[int]:
        return [node.process.pid for node in self.nodes.values() if node.process]
