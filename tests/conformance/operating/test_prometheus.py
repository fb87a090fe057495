"""A real Prometheus reads the metrics of a cluster over TLS with a login.

It then answers the queries of the Grafana dashboard.
"""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from command_line import output
from matrix.outcome import wait_for
from operating.prometheus_programs import ask, running_prometheus

from raftlog.ops.local.monitoring.grafana import dashboard_json
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.security import authority
from raftlog.ops.local.security.protection import Protection
from raftlog.testing import Cluster
from tests.waiting import eventually

METRICS_SETTINGS = ("ssl.keystore.location", "listener.name.metrics.plain.sasl.jaas.config")

pytestmark = [pytest.mark.failover, pytest.mark.long]


@pytest.fixture
def cluster(raftlog_cluster_factory: Callable[..., Cluster], tmp_path: Path) -> Cluster:
    """A cluster with the configuration that --secure writes for Prometheus.

    It is protected only where it serves metrics.
    """
    address = f"127.0.0.1:{free_ports(1)[0]}"
    protection = Protection(tmp_path / "security")
    config = protection.write_prometheus_files([address], cluster_id="main")
    config.write_text(config.read_text().replace("15s", "200ms"))
    (tmp_path / "archive").mkdir()
    protection.issue(tmp_path / "node.pem", ())
    protected = protection.node_settings(tmp_path / "node.pem")
    settings = {
        "metrics.listener": address,
        "archive.url": str(tmp_path / "archive"),
        "listener.security.protocol.map": "METRICS:SASL_SSL",
        **{name: protected[name] for name in METRICS_SETTINGS},
    }
    cluster = raftlog_cluster_factory(nodes=1, settings=settings)
    cluster.create_topic("orders", partitions=2)
    output(cluster, "produce", "orders", stdin="a\nb\nc\nd\n")
    output(cluster, "consume", "orders", "--group", "billing", "--count", "3")
    return cluster


@pytest.fixture
def prometheus(cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    """The address of a Prometheus that reads the node's metrics."""
    with running_prometheus(tmp_path / "security" / "prometheus.yml") as address:
        yield address


def test_the_queries_of_the_dashboard(prometheus: str) -> None:
    queries = {}
    for panel in dashboard_json()["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$__rate_interval", "1m")
            queries[target["legendFormat"]] = query.replace("$cluster", "main")
            assert "$cluster" in query
            if "raftlog_" in query:
                # Nodes do not serve these metrics, so only the query's syntax is checked.
                ask(prometheus, query)
                continue
            chosen = query.replace("$cluster", "main")
            wait_for(lambda query=chosen: bool(ask(prometheus, query)), f"an answer to {query}")
            assert ask(prometheus, query.replace("$cluster", "another")) == []
    # After a scrape that has timed out, there is no series until the next one.
    (lag,) = eventually(lambda: ask(prometheus, queries["{{group}} {{topic}}"]))
    assert lag["metric"] == {"cluster": "main", "group": "billing", "topic": "orders"}
    assert lag["value"][1] == "1"


def test_the_expiry_follows_a_renewed_certificate(
    prometheus: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expiry = 'kafka_server_certificate_expiry_timestamp_seconds{listener="METRICS"}'
    days_left = f"round(({expiry} - time()) / 86400)"
    eventually(lambda: ask(prometheus, f"{days_left} == {authority.VALID_DAYS}"))
    monkeypatch.setattr(authority, "VALID_DAYS", 20)
    Protection(tmp_path / "security").issue(tmp_path / "node.pem", ())
    eventually(lambda: ask(prometheus, f"{days_left} == 20"))
    eventually(lambda: ask(prometheus, 'ALERTS{alertname="CertificateExpiresSoon"}'))


def test_an_alert_for_a_node_that_is_down(cluster: Cluster, prometheus: str) -> None:
    def alerts() -> dict[str, str]:
        with urllib.request.urlopen(f"{prometheus}/api/v1/rules") as response:
            (group,) = json.load(response)["data"]["groups"]
        assert not [rule for rule in group["rules"] if rule["health"] == "err"]
        return {rule["name"]: rule["state"] for rule in group["rules"]}

    wait_for(lambda: ask(prometheus, "up == 1"), "metrics")
    # The disk of the test machine may be nearly full, and a scrape may time out under load.
    eventually(
        lambda: all(state == "inactive" or "Disk" in name for name, state in alerts().items())
    )
    cluster.kill(1)
    wait_for(lambda: alerts()["NodeDown"] == "pending", "an alert")
