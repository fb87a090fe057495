"""The Containerfile, the compose file, and the StatefulSet of the manual of 0.7.0.

They run with their own commands and variables.
"""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from containers import (
    COMPOSE_FILE,
    CONTAINERFILE,
    Container,
    Engine,
    compose_container,
    compose_services,
    pod,
    what_is_missing,
)

from raftlog.base.config.variables import variable_of
from raftlog.ops.local.security.protection import PLAIN_MODULE, Protection
from tests.manual_pages import ROOT
from tests.waiting import WAIT_S

pytestmark = pytest.mark.long
RAFTLOG = ("raftlog", "--timeout", str(round(WAIT_S)))
WAITING = "waiting for its volume"


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    if (missing := what_is_missing()) is not None:
        pytest.skip(missing)
    started = Engine(tmp_path)
    yield started
    started.close()


def hours_ago(hours: int) -> str:
    return f"{datetime.now(UTC) - timedelta(hours=hours):%Y-%m-%dT%H:%M:%SZ}"


class Orders:
    """A topic, and the records that were acknowledged."""

    def __init__(self, container: Container) -> None:
        container.execute(*RAFTLOG, "topics", "create", "orders", "--partitions", "3")
        self._acknowledged: list[str] = []

    def write(self, container: Container) -> None:
        values = [f"order-{len(self._acknowledged) + number}" for number in range(30)]
        container.execute(
            *RAFTLOG,
            "produce",
            "orders",
            "--key-field",
            "id",
            stdin="".join(f'{{"id": "{value}"}}\n' for value in values),
        )
        self._acknowledged += values

    def check(self, container: Container) -> None:
        lines = container.execute(*RAFTLOG, "consume", "orders").splitlines()
        assert sorted(json.loads(line)["id"] for line in lines) == sorted(self._acknowledged)


def until_ready(engine: Engine, *containers: Container) -> None:
    engine.publish(*containers)
    for container in containers:
        container.wait_until_ready()


def check_waits(container: Container, reason: str) -> None:
    container.wait_for_log(reason)
    assert (container.probe("livenessProbe"), container.probe("readinessProbe")) == (
        (200, WAITING),
        (503, WAITING),
    )
    assert [path.name for path in container.volume.iterdir()] == ["lost+found"]


def test_the_life_of_a_stateful_set(engine: Engine) -> None:
    now = hours_ago(0)
    pods = [engine.start(pod(number, bootstrapped_at=now)) for number in range(3)]
    check_waits(pods[0], "only when all controllers answer that they have no data")
    check_waits(pods[2], "node 0 has not founded the cluster yet")
    until_ready(engine, *pods)
    orders = Orders(pods[0])
    orders.write(pods[0])

    # A rolling restart. Each name still resolves to the old address at first.
    for number in (2, 1, 0):
        assert pods[number].stop() == 0
        orders.write(pods[number - 1])
        pods[number] = engine.start(pod(number, bootstrapped_at=now))
        pods[number].wait_for_log("starts, with its data in")
        until_ready(engine, pods[number])

    added = engine.start(pod(3, bootstrapped_at=now))
    until_ready(engine, added)
    assert "node 3 is new in cluster" in added.log
    added.stop()
    added = engine.start(pod(3, bootstrapped_at=now), volume="second-of-3")
    check_waits(added, "knows node 3")
    added.stop()

    # The first node loses its volume while it may still bootstrap a cluster.
    pods[0].stop(signal.SIGKILL)
    pods[0] = engine.start(pod(0, bootstrapped_at=now), volume="second-of-0")
    engine.publish(pods[0])
    check_waits(pods[0], "If that is lost, run this here: raftlog disk accept /var/lib/raftlog")
    pods[0].execute("raftlog", "disk", "accept", "/var/lib/raftlog")
    until_ready(engine, pods[0])
    orders.write(pods[0])

    for each in pods:  # No volume is mounted, and the variable is still there.
        each.stop(signal.SIGKILL)
    empty = [
        engine.start(pod(number, bootstrapped_at=hours_ago(2)), volume=f"unmounted-{number}")
        for number in range(3)
    ]
    engine.publish(*empty)
    for each in empty:
        check_waits(each, "If the cluster has had data, mount its volumes")
    for each in empty:
        assert each.stop() == 0
    pods = [
        engine.start(pod(number, bootstrapped_at=hours_ago(2)), volume=each.volume.name)
        for number, each in enumerate(pods)
    ]
    until_ready(engine, *pods)
    orders.write(pods[1])
    orders.check(pods[2])


def test_compose_until_two_volumes_are_lost(engine: Engine) -> None:
    first = compose_services({"RAFTLOG_NEW_CLUSTER_AT": hours_ago(0)})
    later = compose_services({})
    nodes = [engine.start(compose_container(*item)) for item in first.items()]
    until_ready(engine, *nodes)
    nodes[0].execute(*first["raftlog-0"]["healthcheck"]["test"][1:])
    orders = Orders(nodes[0])
    orders.write(nodes[0])

    for node in nodes[:2]:
        node.stop(signal.SIGKILL)
    nodes[:2] = [
        engine.start(compose_container(name, later[name]), volume=f"second-of-{name}")
        for name in list(later)[:2]
    ]
    engine.publish(*nodes)
    for node in nodes[:2]:
        check_waits(node, "knows node")
    assert nodes[2].end_process() == 0
    nodes[2].execute("raftlog", "quorum", "recover", "/var/lib/raftlog", "--yes")
    nodes[2].restart()
    for node in nodes[:2]:
        node.execute("raftlog", "disk", "accept", "/var/lib/raftlog")
    until_ready(engine, *nodes)
    orders.write(nodes[1])
    orders.check(nodes[0])


def test_nodes_with_certificates_ask_each_other(engine: Engine) -> None:
    secrets = Protection(engine.directory / "security")
    secrets.issue(
        certificate := engine.directory / "node.pem",
        [pod(number, bootstrapped_at=None).dns_name for number in range(4)],
    )
    login = f'{PLAIN_MODULE} required username="node" password="secret" user_node="secret";'
    settings = secrets.node_settings(certificate) | dict.fromkeys(
        ("sasl.enabled.mechanisms", "sasl.mechanism.inter.broker.protocol"), "PLAIN"
    )
    settings |= {
        "sasl.jaas.config": login,
        "listener.name.sasl_ssl.plain.sasl.jaas.config": login,
        "allow.insecure.listeners": "false",
    }

    def start(number: int, volume: str | None = None) -> Container:
        spec = pod(number, bootstrapped_at=hours_ago(0))
        variables = {
            name: text.replace("PLAINTEXT:", "SASL_SSL:") for name, text in spec.variables.items()
        }
        return engine.start(
            replace(
                spec,
                variables=variables | {variable_of(name): text for name, text in settings.items()},
            ),
            volume=volume,
        )

    pods = [start(number) for number in range(4)]
    until_ready(engine, *pods)
    pods[3].stop()
    check_waits(start(3, "second-of-3"), "knows node 3")


def test_the_containerfile_copies_what_exists() -> None:
    sources = [
        word
        for line in CONTAINERFILE.splitlines()
        if line.startswith("COPY ") and "--from=" not in line
        for word in line.split()[1:-1]
    ]
    assert sources
    assert all((ROOT / source).exists() for source in sources)


@pytest.mark.skipif(
    shutil.which("docker-compose") is None,
    reason="docker-compose is not installed, so the compose file is not validated",
)
def test_docker_compose_accepts_the_file(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(COMPOSE_FILE)
    command = ["docker-compose", "config", "--format", "json"]
    read = json.loads(
        subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stdout
    )["services"]
    assert {name: service["environment"] for name, service in read.items()} == {
        name: service["environment"] for name, service in compose_services({}).items()
    }
