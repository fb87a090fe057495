"""Stream processors with state, windows and joins: their results must equal those of plain Python.

Each program is stopped after half of the flights and loses its local state, which it restores from
its changelog topics. With exactly-once processing the program is killed instead (kill -9), and
nodes are killed while it works. Flights are sent while Quix Streams starts. Faust would skip some
of them, also with Apache Kafka (`raftlog docs clients`), so the test waits until it is
ready.
The programs need other versions of the Kafka clients, and so their own environment, which
`scripts/test --all` creates.
"""

from __future__ import annotations

import contextlib
import csv
import functools
import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from clusters.local_cluster import LocalCluster, running_cluster, wait_until
from confluent_kafka import Producer
from confluent_kafka.admin import ConfigResource, NewTopic
from flights_demo.flights import Event, events, package_directory
from matrix.programs import JVM
from matrix.reference import Reference

from raftlog.clients.connection.errors import ClientError
from tests.seeds import sized
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

PROGRAMS = Path(__file__).parents[1] / "clients"
PYTHON = Path(sys.prefix) / "streams" / "bin" / "python"
FLIGHTS = 2000
PARTITIONS = 2
# clients/FlightStreams.java and Kafka's jars. scripts/conformance --all builds it.
CLASSPATH = os.environ.get("STREAMS_CLASSPATH")
READY = "ready"  # A program creates this file when it is ready.
AWAITED = ("faust",)
AT_LEAST_ONCE = "at-least-once"
EXACTLY_ONCE = "exactly-once"

IN_PYTHON = pytest.mark.skipif(
    not PYTHON.exists(), reason="scripts/test creates the environment for the stream processors"
)
IN_JAVA = pytest.mark.skipif(
    CLASSPATH is None, reason="Kafka Streams runs in scripts/conformance --all only"
)
KAFKA_STREAMS = pytest.param("kafka-streams", marks=IN_JAVA)
SETTINGS = {
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
    # Kafka Streams writes its results with the timestamps of the flights. Retention must not delete
    # them.
    "log.retention.ms": "-1",
    "broker.session.timeout.ms": "3000",
    "broker.heartbeat.interval.ms": "500",
}


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """Three nodes with a topic of airlines and one of flights, both empty."""
    with running_cluster(3, settings=SETTINGS) as cluster:
        for created in (
            reference(cluster)
            .admin.create_topics(
                [NewTopic(name, PARTITIONS, 3) for name in ("airlines", "flights")]
            )
            .values()
        ):
            created.result(WAIT_S)
        yield cluster


@pytest.mark.long
@pytest.mark.parametrize(
    "program",
    [
        # In CI, test_exactly_once checks the same results of this program.
        pytest.param("quix", marks=[IN_PYTHON, pytest.mark.soak]),
        pytest.param("faust", marks=IN_PYTHON),
        KAFKA_STREAMS,
    ],
)
@pytest.mark.seeded
def test_state_windows_and_a_join(program: str, cluster: LocalCluster, tmp_path: Path) -> None:
    step = sized(ci=10, soak=1)  # Each half keeps a cancelled flight.
    flights = list(events(FLIGHTS))[::step]
    half = len(flights) // 2
    lives = flights[:half], flights[half:]
    for number, life in enumerate(lives):
        # A new directory each time, so that no local state is left.
        with running(program, cluster, tmp_path / f"state-{number}") as process:
            if number == 0:
                send_airlines(cluster, program)
            send(cluster, "flights", [(event.key, event.value) for event in life])
            wait_for_outputs(
                cluster,
                program,
                process,
                [flight for earlier in lives[: number + 1] for flight in earlier],
            )
    assert_results(cluster, program, flights)
    compacted = [name for name in topics(cluster) if "changelog" in name]
    assert compacted
    assert all("compact" in settings(cluster, name)["cleanup.policy"] for name in compacted)


@pytest.mark.long
@pytest.mark.parametrize("program", [pytest.param("quix", marks=IN_PYTHON), KAFKA_STREAMS])
def test_exactly_once(program: str, cluster: LocalCluster, tmp_path: Path) -> None:
    """Kill a node while the program works, and then the program (kill -9).

    A new one continues, and another node is killed.
    """
    flights = list(events(FLIGHTS))
    half = len(flights) // 2
    for number, life in enumerate((flights[:half], flights[half:])):
        with running(program, cluster, tmp_path / f"state-{number}", EXACTLY_ONCE) as process:
            if number == 0:
                send_airlines(cluster, program)
            send(cluster, "flights", [(event.key, event.value) for event in life])
            # `eventually` looks too rarely: the program must still be at work when the node is
            # killed.
            wait_until(
                partial(has_committed, cluster, program, "flights", number * half + 1),
                what="the first commit",
                timeout_s=WAIT_S,
            )
            # Not before: Quix Streams stops with an error if a leader changes while it starts.
            restart_dead_nodes(cluster)
            cluster.kill(number + 1)
            eventually(
                partial(leads_nothing, cluster, number + 1), "new leaders", ignoring=ClientError
            )
            if number == 1:
                restart_dead_nodes(cluster)
                wait_for_commit(cluster, program, "flights", len(flights))
            process.kill()
    assert_results(cluster, program, flights)


def leads_nothing(cluster: LocalCluster, node_id: int) -> bool:
    return all(node_id not in cluster.leaders(topic).values() for topic in topics(cluster))


def restart_dead_nodes(cluster: LocalCluster) -> None:
    """Start the nodes that are not running, and wait until all replicas are in sync."""
    for node_id in [node.node_id for node in cluster.nodes.values() if not node.running]:
        cluster.start(node_id)
    cluster.wait_ready()
    eventually(
        lambda: not any(map(cluster.under_replicated, topics(cluster))),
        "all replicas to be in sync",
        ignoring=ClientError,
    )


def assert_results(cluster: LocalCluster, program: str, flights: list[Event]) -> None:
    expected = [json.loads(event.value) for event in flights]
    assert last_of_each(
        cluster,
        f"{program}-totals",
        lambda carrier, _: carrier,
        "flights",
        "cancelled",
        "delay_min",
    ) == totals(expected)
    assert last_of_each(
        cluster,
        f"{program}-hours",
        lambda carrier, hour: (carrier, hour["start"]),
        "flights",
        "delay_min",
        "mean_min",
    ) == hours(expected)
    assert named(cluster, program) == names(expected)


# The expected results, in plain Python.


def totals(flights: list[dict[str, Any]]) -> dict[str, tuple[int, int, int]]:
    """Return flights, cancelled flights and minutes of delay for each carrier."""
    found: dict[str, tuple[int, int, int]] = defaultdict(lambda: (0, 0, 0))
    for flight in flights:
        count, cancelled, delay_min = found[flight["carrier"]]
        delay = flight["dep_delay"]
        found[flight["carrier"]] = (
            count + 1,
            cancelled + (delay is None),
            delay_min + (delay or 0),
        )
    return found


def hours(flights: list[dict[str, Any]]) -> dict[tuple[str, int], tuple[int, int, float]]:
    """Return flights, minutes of delay and their mean for each carrier and hour (start in ms)."""
    delays: dict[tuple[str, int], list[int]] = defaultdict(list)
    for flight in flights:
        if flight["dep_delay"] is not None:
            start_ms = int(datetime.fromisoformat(flight["time_hour"]).timestamp() * 1000)
            delays[flight["carrier"], start_ms].append(flight["dep_delay"])
    return {key: (len(found), sum(found), sum(found) / len(found)) for key, found in delays.items()}


def names(flights: list[dict[str, Any]]) -> dict[int, str]:
    """Return the airline's name for each flight."""
    known = {row["carrier"]: row["name"] for row in airlines()}
    return {flight["event"]: known[flight["carrier"]] for flight in flights}


def airlines() -> list[dict[str, str]]:
    with (package_directory() / "data" / "airlines.csv").open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


# The program's results.


def last_of_each(
    cluster: LocalCluster, topic: str, key_of: Callable[[str, Any], Any], *fields: str
) -> dict[Any, tuple[Any, ...]]:
    """Return the fields of the last record for each key."""
    return {
        key_of(key, value): tuple(value[field] for field in fields)
        for key, value in read(cluster, topic)
    }


def named(cluster: LocalCluster, program: str) -> dict[int, str]:
    """Return the airline's name for each flight. Fails if a flight is there twice."""
    outputs = read(cluster, f"{program}-named")
    assert len(outputs) == len({value["event"] for _, value in outputs})
    return {value["event"]: value["airline"] for _, value in outputs}


def wait_for_outputs(
    cluster: LocalCluster, program: str, process: subprocess.Popen[bytes], flights: list[Event]
) -> None:
    """Wait until the program has written all results for these flights.

    Fails if it stops before.
    """

    def complete() -> bool:
        assert process.poll() is None, f"the program exited with status {process.returncode}"
        return {name: ends(cluster, name) for name in wanted} == wanted

    left = sum(json.loads(event.value)["dep_delay"] is not None for event in flights)
    wanted = {
        f"{program}-totals": len(flights),
        f"{program}-hours": left,
        f"{program}-named": len(flights),
    }
    eventually(complete, f"the outputs {wanted}")
    wait_for_commit(cluster, program, "flights", len(flights))


def send_airlines(cluster: LocalCluster, program: str) -> None:
    """Send the airlines before the first flight, so that the join finds them."""
    known = airlines()
    send(
        cluster, "airlines", [(row["carrier"].encode(), json.dumps(row).encode()) for row in known]
    )
    wait_for_commit(cluster, program, "airlines", len(known))


def has_committed(cluster: LocalCluster, group: str, topic: str, records: int) -> bool:
    """True if the group has committed at least this many records of the topic."""
    return (
        sum(
            offset
            for place, offset in reference(cluster).offsets_of(group).items()
            if place.topic == topic
        )
        >= records
    )


def wait_for_commit(cluster: LocalCluster, group: str, topic: str, records: int) -> None:
    eventually(
        partial(has_committed, cluster, group, topic, records),
        f"{records} records of {topic} to be committed",
    )


@contextlib.contextmanager
def running(
    program: str, cluster: LocalCluster, state: Path, guarantee: str = AT_LEAST_ONCE
) -> Iterator[subprocess.Popen[bytes]]:
    """Run the program. Stop it with SIGTERM."""
    state.mkdir()
    log = state.with_suffix(".log")
    with log.open("wb") as file:
        process = subprocess.Popen(
            [*start_of(program), cluster.bootstrap_servers, str(state), guarantee],
            stdout=file,
            stderr=file,
            cwd=state,
        )
    try:
        if program in AWAITED:
            eventually((state / READY).exists, f"{program} to be ready")
        yield process
        process.terminate()
        process.wait(WAIT_S)
    except BaseException:
        print(log.read_text(encoding="utf-8", errors="replace")[-4000:])
        process.kill()
        process.wait()
        raise


def start_of(program: str) -> list[str]:
    """Return the command that starts the program, without its arguments."""
    if program == "kafka-streams":
        return [*JVM, "-cp", str(CLASSPATH), "FlightStreams"]
    return [str(PYTHON), str(PROGRAMS / f"{program}_flights.py")]


# Access to the cluster with confluent-kafka.


@functools.cache
def reference(cluster: LocalCluster) -> Reference:
    return Reference(cluster.bootstrap_servers)


def send(cluster: LocalCluster, topic: str, records: list[tuple[bytes, bytes]]) -> None:
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "enable.idempotence": True,
            "linger.ms": 5,
            "partitioner": "murmur2_random",
        }
    )
    for key, value in records:
        producer.produce(topic, value, key)
        producer.poll(0)
    assert producer.flush(WAIT_S) == 0


def read(cluster: LocalCluster, topic: str) -> list[tuple[str, Any]]:
    """Return key and JSON value of all records, in order within each partition."""
    return [
        (str(record.key), json.loads(str(record.value)))
        for record in reference(cluster).stored(topic)
    ]


def ends(cluster: LocalCluster, topic: str) -> int:
    """Return the number of records in a topic, 0 if it does not exist."""
    return sum(reference(cluster).ends(topic)) if topic in topics(cluster) else 0


def topics(cluster: LocalCluster) -> dict[str, Any]:
    found: dict[str, Any] = reference(cluster).metadata().topics
    return found


def settings(cluster: LocalCluster, topic: str) -> dict[str, str]:
    resource = ConfigResource("topic", topic)
    found = reference(cluster).admin.describe_configs([resource])[resource].result(WAIT_S)
    return {name: entry.value for name, entry in found.items()}
