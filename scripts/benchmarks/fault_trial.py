"""Runs one fault on a new cluster in network namespaces, while clients write and read."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import math
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from clusters.imitated_device import ImitatedDevice
from clusters.kafka_cluster import JVM, KafkaCluster
from clusters.local_cluster import wait_until
from clusters.separate_machines import BROKER_PORT, SeparateMachines, Switch
from confluent_kafka import Consumer, KafkaError, TopicPartition

from benchmarks import fault_clients
from benchmarks.fault_clients import ROUND_RECORDS
from benchmarks.fault_history import History, Period
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.history import Kind
from raftlog.clients.admin.queries.history import HistoryReader
from raftlog.clients.admin.queries.quorum import describe_quorum
from raftlog.clients.children.processes import kill_processes, start_process
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.chaos.namespaces import address_of

REPLICAS: Final = 3
SETUP_S_MAX: Final = 180
RECOVERY_S_MAX: Final = 60  # A client that has not continued by then counts as stuck.
BACKLOG_S_MAX: Final = 0.7  # Before the fault, each client has read records as new as this.
WELL_S: Final = 15  # A fault may end early once all clients have been well for this long.
LOOK_EVERY_S: Final = 0.5
IN_TRANSACTIONS: Final = "-transactions"  # This suffix makes a client write in transactions.
# The key types of FindCoordinator.
GROUP: Final = 0
TRANSACTION: Final = 1


@dataclass(slots=True)
class Scene:
    """A running cluster, with all that a fault can break."""

    cluster: SeparateMachines
    switch: Switch
    devices: dict[int, ImitatedDevice]
    controller: int  # The active one before the fault.
    affected: int
    proofs: list[str] = field(default_factory=list)

    @property
    def others(self) -> list[int]:
        return [node_id for node_id in self.cluster.nodes if node_id != self.affected]

    def client(self) -> WireClient:
        """Connect to a node that is not affected. Raises Unreachable."""
        return self.cluster.client(self.cluster.nodes[self.others[0]])

    def prove(self, has_happened: bool, measured: str) -> None:
        """Record what shows that the fault has happened. Raises ClientError if it has not."""
        if not has_happened:
            raise ClientError(f"the fault did not happen as intended: {measured}")
        self.proofs.append(measured)

    def create_topic(self, name: str, *, partitions: int, timeout_s: float) -> None:
        """Create a topic whose partitions are led by three nodes in turn. Raises ClientError.

        The affected node leads the first partition, and follows the third. With five nodes, it has
        no replica of the second.
        """
        ring = list(self.cluster.nodes)
        affected = ring.index(self.affected)
        orders = [
            [ring[(first + step) % len(ring)] for step in range(REPLICAS)]
            for first in (affected, affected + 1, affected - 1)
        ]
        assignments = [
            {"partition_index": index, "broker_ids": orders[index % len(orders)]}
            for index in range(partitions)
        ]
        topic = {
            "name": name,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": assignments,
            "configs": [],
        }

        def create() -> bool:
            with self.client() as client:
                asked = {"topics": [{"name": name}], "allow_auto_topic_creation": False}
                if client.request(ApiKey.METADATA, asked).topics[0].partitions:
                    return True
                client.request(ApiKey.CREATE_TOPICS, {"topics": [topic]})
            return False

        wait_until(create, what=f"the topic {name}", timeout_s=timeout_s)


class Fault(NamedTuple):
    """`inflict` begins the fault. Its exit repairs the fault, and proves that it has happened."""

    title: str
    inflict: Callable[[Scene], contextlib.AbstractContextManager[None]]
    has_devices: bool = False  # Each node has its own imitated device.
    is_durable: bool = False
    may_end_early: bool = False
    seconds_max: float = math.inf
    record_bytes: int = 1  # Shorter records are padded to this size.


class Observation(NamedTuple):
    """What one client has seen, and what its topic holds afterwards."""

    history: History
    stored: list[int]
    has_given_up: bool  # The client has ended with a fatal error.


class Moves(NamedTuple):
    """What has changed in a cluster."""

    fencings: int | None  # Apache Kafka does not tell them.
    elections: int  # The terms of the controllers, so an election without a winner counts, too.
    leader_changes: Counter[str]  # The leader epochs of all partitions, by topic.

    def since(self, before: Moves) -> Moves:
        fencings = None if self.fencings is None else self.fencings - (before.fencings or 0)
        leader_changes = self.leader_changes - before.leader_changes
        return Moves(fencings, self.elections - before.elections, leader_changes)


class Outcome(NamedTuple):
    period: Period
    clients: dict[str, Observation]
    moves: Moves
    proofs: list[str]

    @property
    def length_s(self) -> float:
        return self.period.repaired_s - self.period.broken_s


class _Client:
    """The process of a client, and what it has printed."""

    def __init__(self, command: list[str], log: Path) -> None:
        self.process = start_process(command, log)
        self._log = log
        self._read_bytes = 0
        self._history = History()

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    def history(self) -> History:
        # Only new lines are parsed, because the switch runs in this process, too.
        with self._log.open("rb") as file:
            file.seek(self._read_bytes)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(lines + newline)
        self._history.add((lines + newline).decode(errors="replace"))
        return self._history


class Trial:
    """One fault on a running cluster, with all clients. Each client has a topic of its name."""

    def __init__(self, scene: Scene, fault: Fault, options: argparse.Namespace) -> None:
        self._fault = fault
        self._scene = scene
        self._cluster = scene.cluster
        self._options = options
        per_leader = math.ceil(options.partitions / len(options.clients) / ROUND_RECORDS)
        self._partitions = max(per_leader, 1) * ROUND_RECORDS  # Of each topic.
        self._clients: dict[str, _Client] = {}

    def run(self) -> Outcome:
        """Return what the clients have seen. Raises ClientError."""
        scene = self._scene
        try:
            self._start_clients()
            self._wait_until_steady()
            before = self._moves()
            period = self._suffer()
            moves = self._moves().since(before)
            self._wait_for_clients(lambda each: each.flows(since_s=period.end_s), RECOVERY_S_MAX)
            ended = {name for name, client in self._clients.items() if not client.is_running}
        finally:
            kill_processes(client.process for client in self._clients.values())
        observations = {
            name: Observation(client.history(), self._stored(name), name in ended)
            for name, client in self._clients.items()
        }
        exits = [
            f"node {node.node_id} exited"
            for node in self._cluster.nodes.values()
            if not node.running
        ]
        return Outcome(period, observations, moves, scene.proofs + exits)

    def _start_clients(self) -> None:
        names = list(dict.fromkeys(self._options.clients))
        for name in names:
            self._scene.create_topic(name, partitions=self._partitions, timeout_s=SETUP_S_MAX)
        commands = {name: self._command(name) for name in names}
        for name, command in commands.items():
            self._clients[name] = _Client(command, self._cluster.directory / f"{name}.log")

    def _command(self, name: str) -> list[str]:
        library = name.removesuffix(IN_TRANSACTIONS)
        program = [sys.executable, "-P", fault_clients.__file__, library]
        if library == "java":
            source = Path(__file__).with_name("FaultClient.java")
            program = [*JVM, "-cp", KafkaCluster.jars, str(source)]
        has_transactions = self._options.transactions or name.endswith(IN_TRANSACTIONS)
        task = fault_clients.Task(
            servers=self._cluster.bootstrap_servers,
            topic=name,
            partitions=self._partitions,
            record_bytes=self._fault.record_bytes,
            group=self._coordinated_key(name, GROUP),
            transactional_id=self._coordinated_key(name, TRANSACTION) if has_transactions else "",
            authority=self._cluster.authority,
        )
        return [*program, *map(str, task)]

    def _coordinated_key(self, prefix: str, key_type: int) -> str:
        """Return a group or a transactional id with the coordinator that the options ask for."""
        scene = self._scene
        wanted = scene.affected if self._options.coordinator == "affected" else scene.others[0]
        keys = (f"{prefix}-{number}" for number in itertools.count())

        def try_next() -> str:
            fields = {"key_type": key_type, "coordinator_keys": [next(keys)]}
            with scene.client() as client:
                (found,) = client.request(ApiKey.FIND_COORDINATOR, fields).coordinators
            return found.key if found.node_id == wanted else ""

        return wait_until(try_next, what="a coordinator", timeout_s=SETUP_S_MAX)

    def _wait_until_steady(self) -> None:
        # Records queue up while the cluster warms up. That backlog must not count as a pause.
        def keeps_up(history: History) -> bool:
            return history.flows(since_s=time.time() - BACKLOG_S_MAX)

        if late := self._wait_for_clients(keeps_up, SETUP_S_MAX):
            raise ClientError(
                f"{', '.join(late)} did not keep up before the fault; is this machine busy?"
            )
        is_intact = self._cluster.controller() == self._scene.controller and all(
            self._cluster.leaders(topic)[0] == self._scene.affected
            and not self._cluster.under_replicated(topic)
            for topic in self._clients
        )
        if not is_intact:
            raise ClientError("the cluster had a failover before the fault; is this machine busy?")

    def _wait_for_clients(self, is_ready: Callable[[History], bool], timeout_s: float) -> list[str]:
        """Wait until each client was ready once, or has ended. Return those that never were."""
        deadline_s = time.time() + timeout_s
        late = dict(self._clients)
        while any(client.is_running for client in late.values()) and time.time() < deadline_s:
            time.sleep(LOOK_EVERY_S)
            late = {name: client for name, client in late.items() if not is_ready(client.history())}
        return list(late)

    def _suffer(self) -> Period:
        """Hold the fault, repair it, and watch the clients for a while longer."""
        scene = self._scene
        fault = self._fault
        say(f"the fault begins at node {scene.affected}; the controller is {scene.controller}")
        broken_s = time.time()
        deadline_s = broken_s + min(self._options.seconds, fault.seconds_max)
        may_end_early = fault.may_end_early and not self._options.whole
        with fault.inflict(scene):
            while (left_s := deadline_s - time.time()) > 0:
                if may_end_early and time.time() > broken_s + WELL_S and self._are_all_well():
                    break
                time.sleep(min(left_s, 2 * LOOK_EVERY_S))
            repaired_s = time.time()
        time.sleep(self._options.after)
        return Period(broken_s, repaired_s, end_s=time.time())

    def _are_all_well(self) -> bool:
        now_s = time.time()
        return all(
            client.history().is_well(since_s=now_s - WELL_S, now_s=now_s)
            for client in self._clients.values()
            if client.is_running
        )

    def _moves(self) -> Moves:
        """Return what has changed since the cluster began."""

        def ask() -> Moves:
            with self._scene.client() as client:
                term = describe_quorum(client).leader_epoch
                topics = client.request(ApiKey.METADATA, {"topics": None}).topics
            epochs = {
                topic.name: sum(partition.leader_epoch for partition in topic.partitions)
                for topic in topics
            }
            return Moves(self._fencings(), term, Counter(epochs))

        return wait_until(ask, what="the state of the cluster", timeout_s=SETUP_S_MAX)

    def _fencings(self) -> int | None:
        cluster = self._cluster
        if isinstance(cluster, KafkaCluster):
            return None
        tls = {"security.protocol": "SSL", "ssl.ca.location": cluster.authority}
        address = f"{address_of(self._scene.others[0])}:{BROKER_PORT}"
        with Brokers(Session(address, inline_config=tls if cluster.authority else None)) as brokers:
            return sum(event.kind == Kind.FENCED for event in HistoryReader(brokers).read())

    def _stored(self, topic: str) -> list[int]:
        """Return all committed records of a topic."""
        cluster = self._cluster
        settings = fault_clients.librdkafka_settings(cluster.bootstrap_servers, cluster.authority)
        settings |= {"group.id": "check", "enable.auto.commit": False, "enable.partition.eof": True}
        settings["log_level"] = 0  # A node that has exited refuses connections.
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
    system: type[SeparateMachines], fault: Fault, directory: Path, options: argparse.Namespace
) -> Outcome:
    """Run a trial on a new cluster. Raises ClientError."""
    directory.mkdir()
    with contextlib.ExitStack() as stack:
        switch = stack.enter_context(contextlib.closing(Switch(range(1, options.nodes + 1))))
        devices = {}
        for node_id in switch.node_ids if fault.has_devices else ():
            place = directory / f"disk-{node_id}"
            place.mkdir()
            stack.callback(shutil.rmtree, place)  # The image is large, and has no logs to keep.
            devices[node_id] = stack.enter_context(contextlib.closing(ImitatedDevice(place)))
        disks = {node_id: device.path for node_id, device in devices.items()}
        cluster = stack.enter_context(
            system(
                switch,
                directory,
                has_tls=options.tls,
                is_durable=fault.is_durable,
                disks=disks or None,
            )
        )
        cluster.start()
        cluster.wait_ready()
        controller = cluster.controller()
        follower = next(node_id for node_id in cluster.nodes if node_id != controller)
        affected = controller if options.affected == "controller" else follower
        return Trial(Scene(cluster, switch, devices, controller, affected), fault, options).run()


def both_ways(node_id: int, others: Iterable[int]) -> list[tuple[int, int]]:
    """Return the directions between a node and these others."""
    return [pair for other in others for pair in ((node_id, other), (other, node_id))]


def say(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)
