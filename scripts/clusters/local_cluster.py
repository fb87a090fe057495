"""A local cluster of real node processes, for the demo and the benchmarks.

Each node is prepared like `raftlog quorum init` and started with `raftlog start -c FILE`. This
module only uses their commands, protocol and files.
"""

from __future__ import annotations

import contextlib
import functools
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

import psutil

from raftlog.base.config.flushing import FLUSH, FLUSH_NEVER
from raftlog.base.ids import new_kafka_id
from raftlog.clients.admin.queries.quorum import describe_quorum
from raftlog.clients.children.processes import (
    is_running,
    kill_processes,
    raftlog_command,
    start_process,
    stop_processes,
)
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.login import ClientLogin
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    DATA_DIRECTORY,
    node_settings,
    prepare_data_directory,
    write_properties,
)
from raftlog.ops.local.ports import free_ports

HOST: Final = "127.0.0.1"
METADATA: Final = 3
REQUEST_TIMEOUT_S: Final = 5.0
READY_TIMEOUT_S: Final = 120.0
POLL_S: Final = 0.02


# Kept because Python warns when a running process object is deleted.
_removals: Final[list[subprocess.Popen[bytes]]] = []


class NodeEnded(ClientError):
    """A node stopped unexpectedly."""


@dataclass(slots=True)
class Node:
    """The ports and directory of a node, and its process while it runs."""

    node_id: int
    port: int
    directory: Path
    metrics_port: int = 0
    process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"{HOST}:{self.port}"

    @property
    def config(self) -> Path:
        return self.directory / CONFIG_FILE

    @property
    def log(self) -> Path:
        return self.directory / "node.log"

    @property
    def running(self) -> bool:
        return is_running(self.process)


class LocalCluster:
    """A cluster of the nodes 1 to `count`, each of which is broker and controller.

    Use it as a context manager, which stops the nodes and removes their data.

    In the values of `settings`, {node} stands for the node's id, and {listeners} for its listeners.
    With `metrics` each node serves its metrics over HTTP. `ports` has three ports for each node;
    by default, free ones are chosen.
    """

    name: ClassVar[str] = "raftlog"
    flushes: ClassVar[bool] = False  # See `flushing`.
    shares_flushes: ClassVar[bool] = False
    login: ClientLogin | None = None  # A subclass with TLS or logins sets it.

    def __init__(
        self,
        count: int = 3,
        *,
        directory: Path | None = None,
        settings: Mapping[str, str] | None = None,
        metrics: bool = False,
        ports: Sequence[int] = (),
    ) -> None:
        self.temporary = directory is None
        self.directory = (
            Path(tempfile.mkdtemp(prefix="raftlog-")) if directory is None else directory
        )
        ports = ports or free_ports(3 * count)
        self.nodes = {
            i: Node(i, ports[i - 1], self.directory / f"node-{i}", ports[2 * count + i - 1])
            for i in range(1, count + 1)
        }
        voters = ",".join(f"{i}@{HOST}:{ports[count + i - 1]}" for i in self.nodes)
        replicas = str(min(3, count))
        more = {
            "offsets.topic.replication.factor": replicas,
            "default.replication.factor": replicas,
            FLUSH: "1" if self.flushes else str(FLUSH_NEVER),
            **({"log.flush.shared.disk": "local"} if self.shares_flushes else {}),
            **(settings or {}),
        }
        cluster_id = new_kafka_id()
        for node in self.nodes.values():
            own = {"metrics.listener": f"{HOST}:{node.metrics_port}"} if metrics else {}
            pairs = node_settings(
                node_id=node.node_id,
                voters=voters,
                listener=node.address,
                data=node.directory / DATA_DIRECTORY,
                more=own,
            )
            for name, value in more.items():
                pairs[name] = value.replace("{node}", str(node.node_id)).replace(
                    "{listeners}", pairs["listeners"]
                )
            self.prepare(node, pairs, cluster_id=cluster_id)

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        """Write the files that a node needs before its first start."""
        write_properties(node.config, settings, heading=f"Node {node.node_id}.")
        prepare_data_directory(
            node.directory / DATA_DIRECTORY, cluster_id=cluster_id, node_id=node.node_id
        )

    def command(self, node: Node) -> list[str]:
        """Return the command that runs a node."""
        return raftlog_command("start", "-c", str(node.config))

    def __enter__(self) -> LocalCluster:
        # As Ctrl-C: leaving the context stops the nodes.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.stop()
        if self.temporary and kind is None:
            remove_later(self.directory)
        elif self.temporary:
            print(f"the data and logs of the nodes are in {self.directory}", file=sys.stderr)

    @property
    def bootstrap_servers(self) -> str:
        return ",".join(node.address for node in self.nodes.values())

    def start(self, *node_ids: int) -> None:
        """Start these nodes, or all, without waiting until they are ready."""
        for node_id in node_ids or self.nodes:
            node = self.nodes[node_id]
            node.process = start_process(self.command(node), node.log)

    def kill(self, node_id: int) -> float:
        """Kill a node (kill -9). Return the monotonic time in seconds just before."""
        killed_s = time.monotonic()
        kill_processes([self.nodes[node_id].process])
        return killed_s

    def stop(self) -> None:
        """Stop all nodes cleanly. Kill those that do not stop in time."""
        stop_processes(node.process for node in self.nodes.values())

    def wait_ready(self, *, brokers: int | None = None, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until every running node knows all brokers (or `brokers` of them) as unfenced.

        Raises ClientError after `timeout_s`.
        """
        wanted = brokers if brokers is not None else len(self.nodes)

        def ready() -> bool:
            for node in self.nodes.values():
                if (
                    node.process is not None
                    and node.process.poll() is not None
                    and node.process.returncode >= 0
                ):
                    raise NodeEnded(
                        f"node {node.node_id} exited with status {node.process.returncode}; "
                        f"its log is {node.log}"
                    )
            return all(
                self._broker_count(node) >= wanted for node in self.nodes.values() if node.running
            )

        wait_until(ready, what=f"{wanted} brokers to be ready", timeout_s=timeout_s)

    def _broker_count(self, node: Node) -> int:
        without_topics = {"topics": [], "allow_auto_topic_creation": False}
        with self.client(node) as client:
            return len(client.request(METADATA, without_topics).brokers)

    def client(self, node: Node | None = None) -> WireClient:
        """Connect to this node, or to the first that responds. Raises Unreachable."""
        if node is not None:
            return WireClient(HOST, node.port, timeout_s=REQUEST_TIMEOUT_S, login=self.login)
        problem: ClientError = ClientError("no node is running")
        for candidate in self.nodes.values():
            if candidate.running:
                try:
                    return self.client(candidate)
                except ClientError as error:
                    problem = error
        raise problem

    def metadata(self, node: Node | None = None, *, topic: str | None = None) -> Any:
        """Return a node's Metadata response for one topic or all."""
        with self.client(node) as client:
            topics = None if topic is None else [{"name": topic}]
            return client.request(METADATA, {"topics": topics, "allow_auto_topic_creation": False})

    def leaders(self, topic: str) -> dict[int, int]:
        return {
            item.partition_index: item.leader_id
            for found in self.metadata(topic=topic).topics
            for item in found.partitions
        }

    def under_replicated(self, topic: str) -> int:
        """Return the number of partitions with a replica outside the ISR."""
        partitions = [
            item for found in self.metadata(topic=topic).topics for item in found.partitions
        ]
        return sum(len(item.isr_nodes) < len(item.replica_nodes) for item in partitions)

    def metrics_page(self, node_id: int) -> str:
        url = f"http://{HOST}:{self.nodes[node_id].metrics_port}/metrics"
        with urllib.request.urlopen(url, timeout=REQUEST_TIMEOUT_S) as answer:
            return answer.read().decode()

    def figure(self, node_id: int, name: str) -> float:
        """Return one metric of a node, summed over its labels.

        Raises KeyError if it does not exist. Needs `metrics=True`.
        """
        page = self.metrics_page(node_id)
        lines = [line.split() for line in page.splitlines() if not line.startswith("#")]
        values = [float(line[-1]) for line in lines if line[0].partition("{")[0] == name]
        if not values:
            raise KeyError(name)
        return sum(values)

    def controller(self) -> int:
        """Return the node id of the active controller, or -1."""
        with self.client() as client:
            leader: int = describe_quorum(client).leader_id
            return leader


def wait_until[T](condition: Callable[[], T], *, what: str, timeout_s: float) -> T:
    """Poll until the condition returns a true value, and return it.

    Errors of a cluster that does not respond yet are ignored. Raises ClientError after `timeout_s`,
    and NodeEnded at once.
    """
    deadline_s = time.monotonic() + timeout_s
    problem = ""
    while True:
        try:
            if answer := condition():
                return answer
        except NodeEnded:
            raise
        except ClientError as error:
            problem = f"; the last error was: {error}"
        if time.monotonic() > deadline_s:
            raise ClientError(f"gave up after waiting {timeout_s:.0f} s for {what}{problem}")
        time.sleep(POLL_S)


def remove_later(directory: Path) -> None:
    """Remove a directory in the background: thousands of synced files can take seconds."""
    _removals.append(subprocess.Popen(["rm", "-rf", "--", str(directory)], start_new_session=True))


def memory_bytes(pid: int) -> int:
    """Return the resident memory of a process."""
    return psutil.Process(pid).memory_info().rss


def peak_memory_bytes(pid: int) -> int:
    """Return the most resident memory that a process has had. Needs Linux."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used, user and system."""
    used = psutil.Process(pid).cpu_times()
    return used.user + used.system


@functools.cache
def flushing(kind: type[LocalCluster], *, shares: bool = False) -> type[LocalCluster]:
    """Return a kind of cluster whose nodes flush each record before they acknowledge it.

    With `shares`, only leaders do, as in a new cluster of `raftlog up`.
    """
    return type(f"Flushing{kind.__name__}", (kind,), {"flushes": True, "shares_flushes": shares})


@contextlib.contextmanager
def running_cluster(
    count: int = 3, cluster_type: type[LocalCluster] = LocalCluster, **options: Any
) -> Iterator[LocalCluster]:
    with cluster_type(count, **options) as cluster:
        cluster.start()
        cluster.wait_ready()
        yield cluster
