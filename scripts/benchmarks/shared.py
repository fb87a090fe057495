"""Running clusters that workloads share, one of each kind.

A JVM needs many seconds to start, and a minute to get warm.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import HOST, LocalCluster, wait_until

from benchmarks.client import SAMPLE_TIMEOUT_S, admin_of
from raftlog.clients.children.processes import kill_processes
from raftlog.ops.local.files.node_files import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    edit_properties,
    listeners_of,
    read_properties,
)
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.security.authority import Authority
from raftlog.ops.local.security.client_files import JAAS
from raftlog.ops.local.security.protection import MECHANISM

# By default, the records of a workload would be written to the disk during the next ones.
QUICK_DELETION: Final = {"log.segment.delete.delay.ms": "2000"}
SETTINGS: Final = {**QUICK_DELETION, "log.retention.check.interval.ms": "1000"}
ONE_NODE: Final = {
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
}
SECURE_LISTENER: Final = "SAFE"

_running: Final[list[LocalCluster]] = []
_stack: Final = ExitStack()


@contextmanager
def shared_clusters(
    kinds: Sequence[type[LocalCluster]], *, nodes: int = 1
) -> Iterator[list[LocalCluster]]:
    """Yield a running cluster of each kind, and delete its topics afterwards.

    The clusters continue to run for the next workload, unless this one fails. They end with
    `stop_shared`, or when a workload asks for other clusters. A single node has a second listener,
    with TLS and logins.
    """
    try:
        if [(type(cluster), len(cluster.nodes)) for cluster in _running] != [
            (kind, nodes) for kind in kinds
        ]:
            stop_shared()
            _start(kinds, nodes)
        yield list(_running)
        for cluster in _running:
            delete_topics(cluster)
    except BaseException:
        stop_shared()
        raise


def stop_shared() -> None:
    """End the shared clusters, and remove their data.

    A program that uses `shared_clusters` calls this at its end.
    """
    kill_processes(node.process for cluster in _running for node in cluster.nodes.values())
    _running.clear()
    _stack.close()


def pids_of(cluster: LocalCluster) -> list[int]:
    """Return the process ids of the running nodes."""
    return [
        node.process.pid
        for node in cluster.nodes.values()
        if node.process is not None and node.running
    ]


def delete_topics(cluster: LocalCluster) -> None:
    """Delete all topics but the internal ones, and wait until no node knows them.

    Raises ClientError.
    """

    def names() -> set[str]:
        return {
            topic.name
            for node in cluster.nodes.values()
            if node.running
            for topic in cluster.metadata(node).topics
            if not topic.is_internal
        }

    if found := names():
        with admin_of(cluster) as admin:
            admin.delete_topics(sorted(found))
        wait_until(lambda: not names(), what="the topics to be deleted", timeout_s=SAMPLE_TIMEOUT_S)


def _start(kinds: Sequence[type[LocalCluster]], nodes: int) -> None:
    for kind in kinds:
        cluster = _stack.enter_context(
            kind(nodes, settings=SETTINGS | (ONE_NODE if nodes == 1 else {}))
        )
        _running.append(cluster)
        if nodes == 1:
            _add_secure_listener(cluster, needs_login=True)
        cluster.start()
    for cluster in _running:
        cluster.wait_ready()


@contextmanager
def three_busy_nodes(kind: type[LocalCluster]) -> Iterator[LocalCluster]:
    """Run three nodes with metrics and a listener for TLS.

    They are killed afterwards. Their data is deleted, so a clean stop would only take time.
    """
    with kind(3, settings=QUICK_DELETION, metrics=not issubclass(kind, KafkaCluster)) as cluster:
        _add_secure_listener(cluster, needs_login=False)
        try:
            cluster.start()
            cluster.wait_ready()
            yield cluster
        finally:
            kill_processes(node.process for node in cluster.nodes.values())


def secure_servers(cluster: LocalCluster) -> str:
    """Return the addresses of the listeners with TLS."""
    return ",".join(
        listener.address
        for node in cluster.nodes.values()
        for listener in listeners_of(node.config)
        if listener.name == SECURE_LISTENER
    )


def _add_secure_listener(cluster: LocalCluster, *, needs_login: bool) -> None:
    authority = Authority.create("benchmark")
    (cluster.directory / AUTHORITY_FILE).write_text(authority.certificate)
    prefix = f"listener.name.{SECURE_LISTENER.lower()}"
    protocol = "SASL_SSL" if needs_login else "SSL"
    login = {
        f"{prefix}.sasl.enabled.mechanisms": MECHANISM,
        f"{prefix}.{MECHANISM.lower()}.sasl.jaas.config": JAAS.format(
            user="node", password="unused", options=""
        ),
    }
    for node, port in zip(cluster.nodes.values(), free_ports(len(cluster.nodes)), strict=True):
        (node.directory / CERTIFICATE_FILE).write_text(authority.issue("node", (HOST,)))
        listeners = read_properties(node.config)["listeners"]
        settings = {
            "listeners": f"{listeners},{SECURE_LISTENER}://{HOST}:{port}",
            "listener.security.protocol.map": (
                f"PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,{SECURE_LISTENER}:{protocol}"
            ),
            f"{prefix}.ssl.keystore.type": "PEM",
            f"{prefix}.ssl.keystore.location": str(node.directory / CERTIFICATE_FILE),
        }
        edit_properties(node.config, settings | login if needs_login else settings)
