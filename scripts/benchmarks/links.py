"""Measure what a broken link costs clients, on raftlog and on Apache Kafka.

Each fault gets a new cluster of three nodes in network namespaces. Nodes and clients have default
settings, and the clients reach all nodes. They run at the same time, each with its own topic: it
writes ten records a second to each leader, and reads them in a group. The affected node is not the
active controller. It leads a third of the partitions, and coordinates all groups and transactions.

A pause is the longest time from sending a record until it was acknowledged, or read. Needs Linux
and root, and for Java and Apache Kafka a JDK and Maven.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import math
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from clusters.kafka_cluster import JVM, KafkaCluster, Skipped
from clusters.local_cluster import remove_later, wait_until
from clusters.separate_machines import (
    ALL_KINDS,
    NODE_IDS,
    TO_BROKER_PORT,
    SeparateKafkaMachines,
    SeparateMachines,
    Switch,
)
from confluent_kafka import Consumer, KafkaError, TopicPartition

from benchmarks import links_clients
from benchmarks.links_history import History, Result
from raftlog.client.errors import ClientError
from raftlog.local.processes import kill_processes, start_process
from raftlog.protocol.apis import ApiKey

SYSTEMS: Final = {"raftlog": SeparateMachines, "kafka": SeparateKafkaMachines}
USUAL_CLIENTS: Final = ("confluent-kafka", "java", "aiokafka", "kafka-python")
SETUP_S_MAX: Final = 180
RECOVERY_S_MAX: Final = 60  # A client that has not continued by then counts as stuck.
LOOK_EVERY_S: Final = 0.5
# The key types of FindCoordinator.
GROUP: Final = 0
TRANSACTION: Final = 1


class Fault(NamedTuple):
    """The links between the affected node and these others lose all packets."""

    title: str
    others: tuple[str, ...]  # "controller" for the active one, and "third".
    closes_only_port: bool = False
    seconds_max: float = math.inf


BOTH: Final = ("controller", "third")
FAULTS: Final = {
    "controller": Fault("a node loses its link to the active controller", ("controller",)),
    "isolated": Fault("a node is cut off from both others, but not from clients", BOTH),
    "brokers": Fault("the link between the two other nodes breaks", ("third",)),
    "port": Fault("a firewall closes one broker's port to its followers", BOTH, True),
    "return": Fault("a follower returns after {seconds:g} s", BOTH, seconds_max=15),
}


class Trial:
    """One fault on a running cluster, with all clients."""

    def __init__(
        self, cluster: SeparateMachines, switch: Switch, options: argparse.Namespace
    ) -> None:
        self._cluster = cluster
        self._switch = switch
        self._options = options
        self._controller = cluster.controller()
        self._affected, self._third = (each for each in NODE_IDS if each != self._controller)
        per_leader = math.ceil(options.partitions / len(options.clients) / len(NODE_IDS))
        self._partitions = max(per_leader, 1) * len(NODE_IDS)  # Of each topic.
        self._logs = {client: cluster.directory / f"{client}.log" for client in options.clients}

    def run(self, fault: Fault) -> dict[str, Result]:
        """Return the result of each client. Raises ClientError."""
        for client in self._logs:
            self._create_topic(client)
        commands = {client: self._command(client) for client in self._logs}
        processes = [start_process(commands[client], log) for client, log in self._logs.items()]
        try:
            self._wait_until_steady()
            self._break(fault)
            broken_s = time.time()
            time.sleep(min(self._options.seconds, fault.seconds_max))
            self._switch.heal()
            repaired_s = time.time()
            time.sleep(self._options.after)
            end_s = time.time()
            self._wait_for_records(RECOVERY_S_MAX)
        finally:
            kill_processes(processes)
        return {
            client: self._history(client).result(
                self._stored(client), broken_s=broken_s, repaired_s=repaired_s, end_s=end_s
            )
            for client in self._logs
        }

    def _create_topic(self, name: str) -> None:
        """Create a topic whose partitions are led by the nodes in turn."""
        orders = [[*NODE_IDS[first:], *NODE_IDS[:first]] for first in range(len(NODE_IDS))]
        assignments = [
            {"partition_index": index, "broker_ids": orders[index % len(orders)]}
            for index in range(self._partitions)
        ]
        topic = {
            "name": name,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": assignments,
            "configs": [],
        }

        def create() -> bool:
            with self._cluster.client() as client:
                client.request(ApiKey.CREATE_TOPICS, {"topics": [topic]})
            return bool(self._cluster.leaders(name))

        wait_until(create, what=f"the topic {name}", timeout_s=SETUP_S_MAX)

    def _command(self, client: str) -> list[str]:
        program = [sys.executable, "-P", links_clients.__file__, client]
        if client == "java":
            source = Path(__file__).with_name("LinksClient.java")
            program = [*JVM, "-cp", KafkaCluster.jars, str(source)]
        task = links_clients.Task(
            servers=self._cluster.bootstrap_servers,
            topic=client,
            partitions=self._partitions,
            group=self._affected_key(client, GROUP),
            transactional_id=(
                self._affected_key(client, TRANSACTION) if self._options.transactions else ""
            ),
            authority=self._cluster.authority,
        )
        return [*program, *map(str, task)]

    def _affected_key(self, prefix: str, key_type: int) -> str:
        """Return a group or a transactional id that the affected node coordinates."""
        keys = (f"{prefix}-{number}" for number in itertools.count())

        def try_next() -> str:
            fields = {"key_type": key_type, "coordinator_keys": [next(keys)]}
            with self._cluster.client() as client:
                (found,) = client.request(ApiKey.FIND_COORDINATOR, fields).coordinators
            return found.key if found.node_id == self._affected else ""

        return wait_until(try_next, what="a coordinator", timeout_s=SETUP_S_MAX)

    def _wait_until_steady(self) -> None:
        # Twice, because the first records may have waited for the start.
        for _ in range(2):
            if silent := self._wait_for_records(SETUP_S_MAX):
                raise ClientError(f"{', '.join(silent)} did not begin to write and read")
        is_intact = self._cluster.controller() == self._controller and all(
            self._affected in self._cluster.leaders(topic).values()
            and not self._cluster.under_replicated(topic)
            for topic in self._logs
        )
        if not is_intact:
            raise ClientError("the cluster had a failover before the fault; is this machine busy?")

    def _wait_for_records(self, timeout_s: float) -> list[str]:
        """Wait until each client has written and read new records. Return those that have not."""
        since_s = time.time()
        silent = list(self._logs)
        while silent and time.time() < since_s + timeout_s:
            time.sleep(LOOK_EVERY_S)
            silent = [each for each in silent if not self._history(each).flows(since_s=since_s)]
        return silent

    def _break(self, fault: Fault) -> None:
        roles = {"controller": self._controller, "third": self._third}
        inward = [(roles[other], self._affected) for other in fault.others]
        outward = [(target, source) for source, target in inward]
        if fault.closes_only_port:
            self._switch.cut(inward, kinds=[TO_BROKER_PORT])
        else:
            self._switch.cut(inward + outward, kinds=ALL_KINDS)
        _say(f"the fault begins at node {self._affected}; the controller is {self._controller}")

    def _history(self, client: str) -> History:
        return History(self._logs[client].read_text(encoding="utf-8", errors="replace"))

    def _stored(self, topic: str) -> list[int]:
        """Return all committed records of a topic."""
        cluster = self._cluster
        settings = links_clients.librdkafka_settings(cluster.bootstrap_servers, cluster.authority)
        settings |= {"group.id": "check", "enable.auto.commit": False, "enable.partition.eof": True}
        unread = set(range(self._partitions))
        stored = []

        def read_more() -> bool:
            for message in consumer.consume(10_000, 0.1):
                error = message.error()
                if error is None:
                    stored.append(int(message.value() or b""))
                elif error.code() == KafkaError._PARTITION_EOF:
                    unread.discard(message.partition() or 0)
            return not unread

        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(topic, index, 0) for index in unread])
            wait_until(read_more, what=f"the end of {topic}", timeout_s=SETUP_S_MAX)
        return stored


def measure(
    system: str, fault: str, directory: Path, options: argparse.Namespace
) -> dict[str, Result]:
    """Run a trial on a new cluster. Raises ClientError."""
    directory.mkdir()
    with (
        contextlib.closing(Switch()) as switch,
        SYSTEMS[system](switch, directory, has_tls=options.tls) as cluster,
    ):
        cluster.start()
        cluster.wait_ready()
        return Trial(cluster, switch, options).run(FAULTS[fault])


def tables(results: Mapping[str, Mapping[str, Mapping[str, Result]]], seconds: float) -> str:
    """Return a table of all results, and one of the slowest clients, in Markdown.

    The keys of `results` are the fault, the system and the client.
    """
    details = []
    summary = []
    for name, by_system in results.items():
        length_s = min(seconds, FAULTS[name].seconds_max)
        cells = [FAULTS[name].title.format(seconds=length_s)]
        for system, by_client in by_system.items():
            for client, result in by_client.items():
                pauses = _pauses([result], length_s)
                details.append([name, system, client, *pauses, result.lost, result.doubled])
            worst = _pauses(list(by_client.values()), length_s) if by_client else ["failed"]
            cells.append(" / ".join(worst))
        summary.append(cells)
    figures = ["writes pause", "reads pause", "after the repair", "lost", "doubled"]
    systems = [SYSTEMS[system].name for system in next(iter(results.values()))]
    return "\n\n".join(
        [
            _markdown(["fault", "system", "client", *figures], details),
            f"The slowest client in a fault of {seconds:g} s: writes / reads / after the repair.",
            _markdown(["fault", *systems], summary),
        ]
    )


def _pauses(results: Sequence[Result], length_s: float) -> list[str]:
    write_s = max(result.write_pause_s for result in results)
    read_s = max(result.read_pause_s for result in results)
    after_s = max(result.pause_after_repair_s for result in results)
    # The first record of a fault is sent a little after its beginning.
    whole_s = length_s - 2 * links_clients.ROUND_PAUSE_S
    during = ["throughout" if each >= whole_s else f"{each:.1f} s" for each in (write_s, read_s)]
    return [*during, "stuck" if math.isinf(after_s) else f"{after_s:.1f} s"]


def _markdown(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def _say(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench links",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    for option, choices, default in (
        ("--faults", list(FAULTS), list(FAULTS)),
        ("--systems", list(SYSTEMS), list(SYSTEMS)),
        ("--clients", ["java", *links_clients.PYTHON_CLIENTS], list(USUAL_CLIENTS)),
    ):
        explanation = f"default: {' '.join(default)}"
        parser.add_argument(option, nargs="+", choices=choices, default=default, help=explanation)
    parser.add_argument("--seconds", type=float, default=60, help="of each fault (default 60)")
    parser.add_argument(
        "--after", type=float, default=15, help="seconds to watch after the repair (default 15)"
    )
    parser.add_argument("--tls", action="store_true", help="encrypt all connections")
    parser.add_argument("--transactions", action="store_true", help="write in transactions")
    parser.add_argument(
        "--partitions", type=int, default=0, help="of all topics together (default: 3 in each)"
    )
    parser.add_argument("--keep", action="store_true", help="keep the logs of nodes and clients")
    options = parser.parse_args()
    if options.seconds < 1 or options.after < 0:
        parser.error("--seconds must be at least 1, and --after at least 0")
    return options


def main() -> int:
    options = _parse_options()
    directory = Path(tempfile.mkdtemp(prefix="raftlog-links-"))
    if "kafka" in options.systems or "java" in options.clients:
        try:
            KafkaCluster.fetch(directory)
        except Skipped as reason:
            _say(f"{reason}; choose --systems raftlog, and --clients without java")
            return 1
    results: dict[str, dict[str, dict[str, Result]]] = {fault: {} for fault in options.faults}
    has_failed = False
    for fault, system in itertools.product(results, dict.fromkeys(options.systems)):
        _say(f"{fault} on {system} …")
        try:
            found = measure(system, fault, directory / f"{system}-{fault}", options)
        except ClientError as error:
            _say(str(error))
            found = {}
            has_failed = True
        results[fault][system] = found
    print(tables(results, options.seconds))
    if options.keep or has_failed:
        _say(f"the logs are in {directory}")
    else:
        remove_later(directory)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
