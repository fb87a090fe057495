"""A whole cluster inside the process of a test, with real files and real loopback sockets.

All nodes run on one event loop in a separate thread, so the test can use blocking clients. The
test's thread reaches the nodes through `Cluster.call` and `Cluster.run`.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
import uuid
from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypedDict, Unpack

from raftlog.base.config.types import text_of
from raftlog.base.ids import NO_NODE, NodeId, Offset, TopicPartition, format_uuid
from raftlog.base.system import descriptors
from raftlog.clients.connection.default_cluster import kit_servers
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.server.node import Node
from raftlog.node.storage.disk.files import OsFiles
from raftlog.testing import applying, report, resetting
from raftlog.testing.clock import ClusterClock
from raftlog.testing.faults.faults import FAILING_SYNC, FULL, Fault, Faults
from raftlog.testing.faults.requests import Selection
from raftlog.testing.host import forks, scratch, threads
from raftlog.testing.host.loops import new_event_loop, silence
from raftlog.testing.host.ports import HOST, ReservedPorts
from raftlog.testing.host.scratch import ScratchFiles
from raftlog.testing.inspection import Inspector, Record
from raftlog.testing.nodes import READY_TIMEOUT_MS, NodeStarter
from raftlog.testing.registry import ClusterRegistry
from raftlog.testing.topics import create_topic

if TYPE_CHECKING:
    from raftlog.testing.snapshots.snapshot import Snapshot
    from raftlog.testing.transcripts.transcript import Transcript

# For each call into the cluster's thread, so that a test can't hang forever.
CALL_TIMEOUT_MS: Final = 180_000
DESCRIBE_TIMEOUT_S: Final = 5
POLL_MS: Final = 5
# All nodes and clients share the limit of this process, which is 256 on macOS.
OPEN_FILES_WANTED: Final = 10_240
NOT_STARTED: Final = (
    "the cluster is not started: write `with Cluster() as cluster:`, or call `start`"
)


class ClusterOptions(TypedDict, total=False):
    """The keyword arguments of `Cluster`, for functions that pass them on."""

    port: int
    directory: str | None
    racks: Sequence[str]
    start_time: datetime | None
    apply: str | os.PathLike[str] | None


# The clusters of this process, the newest last. Reports of failed tests describe them.
running_clusters: Final[list[Cluster]] = []


class Cluster:
    """A cluster of `nodes` brokers. Use it as a context manager, or call `start` and `close`.

    Each method returns when its work is done. `start` raises RaftlogError if the cluster is not
    ready in time. Any method raises TimeoutError if it takes too long.
    """

    def __init__(
        self,
        nodes: int = 3,
        settings: Mapping[str, Any] | None = None,
        *,
        port: int = 0,
        directory: str | None = None,
        racks: Sequence[str] = (),
        start_time: datetime | None = None,
        apply: str | os.PathLike[str] | None = None,
    ) -> None:
        """Describe a cluster. No node runs until `start` is called or a `with` block begins.

        Args:
            nodes: The number of nodes.
            settings: Settings for all nodes, with Kafka's names.
            port: The first node's port for clients. 0 chooses a free port, as for all other nodes.
            directory: Where to keep the data. By default it is temporary, and `close` deletes it.
            racks: The racks that the nodes are spread over.
            start_time: Where the cluster's clock begins. By default, at the machine's time.
            apply: A file of `raftlog apply`. The cluster has its topics after `start`, and again
                after each `reset`.

        Raises:
            ClientError: The file can't be read, or has a mistake.
            ValueError: `nodes` is less than 1.
            TypeError: `start_time` is not a datetime.
        """
        if nodes < 1:
            raise ValueError(f"a cluster needs at least one node, not {nodes}")
        self._file = None if apply is None else applying.read(apply)
        self.node_ids: list[NodeId] = list(range(1, nodes + 1))
        self.cluster_id = format_uuid(uuid.uuid4())
        self._first_port = port
        self._network = ReservedPorts()
        self.directory, self._delete_data = (
            scratch.new_directory()
            if directory is None
            else (os.path.abspath(directory), lambda: None)
        )
        # A placeholder. `start` creates the real thread, because a fork may come in between.
        self._thread: threading.Thread | threads.RealThread = threading.Thread()
        self._undo: list[Callable[[], object]] = []
        self.clock = ClusterClock(self, start_time)
        self._faults = Faults(self, self.clock.of_nodes)
        self._starter = NodeStarter(
            self.node_ids,
            settings or {},
            racks,
            cluster_id=self.cluster_id,
            directory=self.directory,
            clock=self.clock.of_nodes,
            files=ScratchFiles() if directory is None else OsFiles(),
            network=self._network,
            faults=self._faults,
        )
        self._ports = self._starter.ports
        self._nodes = self._starter.running
        self._inspector = Inspector(self._nodes)
        self._registry = ClusterRegistry(self)
        self._closed = False
        self._process_id = os.getpid()
        atexit.register(self.close)

    @classmethod
    def restore(
        cls,
        snapshot: Snapshot,
        nodes: int = 3,
        settings: Mapping[str, Any] | None = None,
        **options: Unpack[ClusterOptions],
    ) -> Self:
        """Start a cluster with the topics of a snapshot.

        As in Kafka, records older than the topic's `retention.ms` are soon deleted. To keep them,
        pass `start_time=snapshot.time`.

        Args:
            snapshot: The topics and committed offsets to begin with.
            nodes, settings, options: The arguments of `Cluster`.
        """
        cluster = cls(nodes, settings, **options)
        file, cluster._file = cluster._file, None  # The snapshot may have the same topics.
        cluster.start()
        try:
            cluster.load(snapshot)
            cluster._file = file
            cluster._apply_file()
        except BaseException:
            cluster.close()
            raise
        return cluster

    def __enter__(self) -> Self:
        if not self._thread.is_alive():
            self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if isinstance(error, Exception):
            error.add_note(self.describe())
        self.close()

    @property
    def bootstrap_servers(self) -> str:
        """The value for a client's `bootstrap.servers`."""
        if not self._ports:
            raise RuntimeError(NOT_STARTED)
        return ",".join(f"{HOST}:{broker_port}" for broker_port, _ in self._ports.values())

    @property
    def running(self) -> list[NodeId]:
        """The ids of the running nodes."""
        return sorted(self._nodes)

    @property
    def schema_registry_url(self) -> str:
        """The value for a client's `schema.registry.url`.

        The registry starts when this is read for the first time.

        It needs the packages of the extra `registry`.
        """
        return self._registry.url()

    def start(self) -> None:
        """Start all nodes and wait until they are ready.

        Raises:
            RaftlogError: A port is in use, or the nodes were not ready in time.
            RuntimeError: The cluster was started before.
        """
        if self._ports:
            raise RuntimeError("a cluster can be started only once")
        descriptors.raise_limit(OPEN_FILES_WANTED)
        try:
            # Reserve all ports first: the settings of each node name the ports of the voters.
            for node_id in self.node_ids:
                self._ports[node_id] = (
                    self._network.hold(self._first_port if node_id == 1 else 0),
                    self._network.hold(0),
                )
            self._process_id = os.getpid()
            self._loop = new_event_loop()
            self._thread = threads.new_thread(self._loop.run_forever, "raftlog-cluster")
            self._thread.start()
            running_clusters.append(self)
            kit_servers.add(self.bootstrap_servers)
            self.call(self._starter.start(self.node_ids))
            self._apply_file()
        except BaseException:
            self.close()
            raise

    def _apply_file(self) -> None:
        if self._file is not None:
            applying.apply(self._file, self.bootstrap_servers, self.directory)
            self.call(applying.until_known(self.running_nodes))
            self.run(self._faults.requests.recorder.clear)

    def close(self) -> None:
        """Stop all nodes at once, and delete the data unless `directory` was given."""
        # A forked child must not stop the nodes of its parent.
        if self._closed or self._process_id != os.getpid():
            return
        self._closed = True
        atexit.unregister(self.close)
        try:
            if self._thread.is_alive():
                running_clusters.remove(self)
                kit_servers.discard(self.bootstrap_servers)
                with contextlib.suppress(Exception):
                    self._end_faults()
                with silence(self._loop):
                    with contextlib.suppress(Exception):
                        self._registry.close()
                    with contextlib.suppress(Exception):
                        self.call(self._starter.kill_all())
                    self._loop.call_soon_threadsafe(self._loop.stop)
                    self._thread.join(CALL_TIMEOUT_MS / 1000)
                self._loop.close()
            self._network.close()
        finally:
            self._delete_data()

    def reset(self) -> None:
        """Empty the cluster for the next test, in milliseconds. Connections stay open.

        Faults end, and nodes that are down start again. Open transactions are aborted. Then topics,
        groups, changed configs, ACLs and quotas are removed. Users stay, and so do transactional
        ids, so that connected producers can continue.

        Let each test close its consumers or `unsubscribe` them. A consumer that stays subscribed
        continues at its old offset, and may miss records of the next test.
        """
        self._end_faults()
        self.restart(*(node_id for node_id in self.node_ids if node_id not in self._nodes))
        self.call(resetting.reset(self.running_nodes))
        self.run(self._faults.requests.recorder.clear)
        self._apply_file()

    def snapshot(self, *topics: str) -> Snapshot:
        """Copy topics with their records, configs and committed offsets, but no share groups.

        Args:
            topics: Names, or patterns like `audit-*`. By default, all topics.

        Raises:
            RaftlogError: A name or pattern matches no topic.
        """
        from raftlog.testing.snapshots.snapshot import Snapshot

        return Snapshot.of_running(self, topics or ("*",), self.clock.now())

    def load(self, snapshot: Snapshot) -> None:
        """Add the topics of a snapshot to this cluster, for example after `reset`.

        Raises:
            ApiError: One of the topics exists already.
        """
        from raftlog.testing.snapshots.restoring import restore

        self.call(restore(self.running_nodes, snapshot.content))

    def on_reset(self, undo: Callable[[], object]) -> None:
        """Register a function for the next `reset` or `close`. The newest is called first.

        Args:
            undo: The function. It must do no harm if there is nothing left to undo.
        """
        self._undo.append(undo)

    def _end_faults(self) -> None:
        while self._undo:
            self._undo.pop()()

    def kill(self, node_id: NodeId) -> Fault:
        """Kill a node, as `kill -9` does. Ending the returned fault starts the node again.

        Raises:
            ValueError: The node is not running.
        """
        self.call(self._starter.kill(node_id))
        return Fault(lambda: self.restart(*{node_id}.difference(self._nodes)))

    def stop(self, node_id: NodeId) -> None:
        """Shut down a node. Other nodes take over its partitions first.

        Raises:
            ValueError: The node is not running.
        """
        self.call(self._starter.stop(node_id))

    def restart(self, *node_ids: NodeId) -> None:
        """Start killed or stopped nodes with their old data and ports, and wait until ready.

        Raises:
            ValueError: A node is unknown, or is running.
            RaftlogError: The nodes were not ready in time.
        """
        self.call(self._starter.start(node_ids))

    # Faults. Each lasts until the end of its `with` block, a call of its `end`, or the end of the
    # test.

    def fail(self, api: str, *, error: str | int, **selection: Unpack[Selection]) -> Fault:
        """Answer requests with an error. They do not take effect.

        `cluster.fail("Produce", topic="orders", error="NOT_ENOUGH_REPLICAS", times=2)`

        Args:
            api: Kafka's name of the API.
            error: Kafka's name or number of the error.
            selection: Which requests fail. See `Selection`.

        Raises:
            ValueError: The API or the error is unknown, or the selection does not fit the API.
            TypeError: A keyword is not a field of `Selection`.
        """
        return self._faults.fail(api, error, selection)

    def delay(self, api: str, *, seconds: float, **selection: Unpack[Selection]) -> Fault:
        """Delay requests. Later requests on the same connection wait as well.

        Args:
            api, selection: Which requests are delayed, as for `fail`.
            seconds: The delay. It ends early when the fault ends.
        """
        return self._faults.delay(api, seconds, selection)

    def lose_response(self, api: str, **selection: Unpack[Selection]) -> Fault:
        """Let requests take effect, but close the connection instead of sending the response.

        Args:
            api, selection: Which requests lose their response, as for `fail`.
        """
        return self._faults.lose_response(api, selection)

    def disconnect(self, api: str, **selection: Unpack[Selection]) -> Fault:
        """Close the connections on which these requests arrive. They do not take effect.

        Args:
            api, selection: Which requests close their connection, as for `fail`.
        """
        return self._faults.disconnect(api, selection)

    def pause(self, *node_ids: NodeId) -> Fault:
        """Suspend nodes, as `kill -STOP` does.

        Their connections stay open, but clients and other nodes receive nothing from them. Other
        nodes take over after `broker.session.timeout.ms`. Clients notice after their own request
        timeout.

        Raises:
            ValueError: A node is unknown.
        """
        return self._faults.pause(node_ids)

    def cut_off(self, *node_ids: NodeId) -> Fault:
        """Cut the network between these nodes and all others. Clients still reach both sides.

        After `broker.session.timeout.ms`, the nodes without a controller send their clients away.

        Raises:
            ValueError: A node is unknown.
        """
        return self._faults.cut_off(node_ids)

    def fill_disk(self, node_id: NodeId) -> Fault:
        """Make all writes of a node fail, as on a full disk.

        The node stops at its next write, as Kafka's brokers do after their last disk has failed.
        You can `restart` it when the fault has ended.

        Raises:
            ValueError: The node is unknown.
        """
        return self._faults.break_disk(node_id, FULL)

    def fail_fsync(self, node_id: NodeId) -> Fault:
        """Make every fsync of a node fail. The node then stops, as with `fill_disk`.

        Raises:
            ValueError: The node is unknown.
        """
        return self._faults.break_disk(node_id, FAILING_SYNC)

    def rebalance(self, group: str) -> None:
        """Begin a rebalance of a consumer group.

        Its members learn of it with their next heartbeat, so set `heartbeat.interval.ms` to a
        small value.

        Raises:
            ValueError: The group has no members, or groups of its type do not rebalance.
        """
        self._faults.rebalance(group)

    def transcript(self) -> Transcript:
        """Return what clients have sent and received since the start or the last `reset`."""
        from raftlog.testing.transcripts.transcript import Transcript

        exchanges, forgotten = self.run(self._faults.requests.recorder.exchanges)
        return Transcript(exchanges, forgotten=forgotten)

    def leader_of(self, topic: str, partition: int = 0) -> NodeId:
        """Return the node that leads a partition, NO_NODE if there is none."""

        def find() -> NodeId:
            found = self.newest_image().partition(TopicPartition(topic, partition))
            return NO_NODE if found is None else found.leader

        return self.run(find)

    def in_sync_replicas(self, topic: str, partition: int = 0) -> tuple[NodeId, ...]:
        """Return the nodes in the ISR of a partition."""

        def find() -> tuple[NodeId, ...]:
            found = self.newest_image().partition(TopicPartition(topic, partition))
            return () if found is None else tuple(found.isr)

        return self.run(find)

    def active_controller(self) -> NodeId:
        """Return the active controller, NO_NODE if there is none."""

        def find() -> NodeId:
            return next(
                (node_id for node_id, node in self._nodes.items() if node.is_active_controller),
                NO_NODE,
            )

        return self.run(find)

    def wait_until(
        self,
        condition: Callable[[], object],
        *,
        timeout: float = READY_TIMEOUT_MS / 1000,
    ) -> None:
        """Wait until `condition()` is true.

        Args:
            condition: Called every few milliseconds. It may call any method of this cluster.
            timeout: How long to wait, in seconds.

        Raises:
            TimeoutError: The condition did not become true in time.
        """
        deadline = threading.Event()
        timer = threading.Timer(timeout, deadline.set)
        timer.start()
        try:
            while not condition():
                if deadline.wait(POLL_MS / 1000):
                    raise TimeoutError(f"the condition was not true within {timeout:g} s")
        finally:
            timer.cancel()

    def records(
        self, topic: str, *, count: int = 0, timeout: float = 30, uncommitted: bool = False
    ) -> list[Record]:
        """Return a topic's records, by partition and offset, as `read_committed` consumers do.

            assert [record.value for record in cluster.records("orders", count=2)] == [b"1", b"2"]

        Args:
            topic: The name of the topic.
            count: Wait until the topic exists and has at least this many records.
            timeout: How long to wait for `count` records, in seconds.
            uncommitted: Include the records of open and aborted transactions.

        Raises:
            TimeoutError: The topic did not get `count` records in time.
            UnknownTopicOrPartition: The topic does not exist, and `count` is 0.
        """
        if not count:
            return self.call(self._inspector.records(topic, uncommitted=uncommitted))
        waiting = self._inspector.wait_for_records(
            topic, count, timeout=timeout, uncommitted=uncommitted
        )
        return self.call(waiting, timeout=timeout + CALL_TIMEOUT_MS / 1000)

    def committed(self, group: str) -> dict[tuple[str, int], Offset]:
        """Return the offsets that a group has committed, such as `{("orders", 0): 5}`.

        Raises:
            GroupIdNotFound: The group does not exist.
        """
        return dict(self.call(self._inspector.committed(group)).items())

    def records_in_flight(self, topic: str, *, group: str | None = None) -> list[Record]:
        """Return the records that share consumers have acquired and not yet acknowledged.

        They are sorted by partition and offset.

        Args:
            topic: The name of the topic.
            group: Only the records of this share group.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        return self.call(self._inspector.records_in_flight(topic, group))

    def lag(self, group: str) -> int:
        """Return how many records of its topics a group has not consumed yet.

        Raises:
            GroupIdNotFound: The group does not exist.
        """
        return self.call(self._inspector.lag(group))

    def wait_until_consumed(self, group: str, *, timeout: float = 30) -> None:
        """Wait until a group has committed the offsets of all records in its topics.

        Args:
            group: The group. It need not exist yet: your program may still be starting.
            timeout: How long to wait, in seconds.

        Raises:
            TimeoutError: The group did not catch up in time.
        """
        self.call(
            self._inspector.wait_until_consumed(group, timeout=timeout),
            timeout=timeout + CALL_TIMEOUT_MS / 1000,
        )

    def describe(self) -> str:
        """Return the last records of the topics and the state of the groups.

        Reports of failed tests include this.
        """
        try:
            return self.call(report.describe(self._nodes), timeout=DESCRIBE_TIMEOUT_S)
        except Exception as error:  # Raising would hide the reason why the test has failed.
            return f"the state of the cluster is not known: {error or type(error).__name__}"

    def last_requests(self) -> str:
        """Return the last lines of the transcript. Reports of failed tests include this."""
        try:
            return self.transcript().end()
        except Exception as error:  # As above.
            return f"the last requests are not known: {type(error).__name__} {error}"

    def create_topic(
        self,
        name: str,
        *,
        partitions: int = 1,
        replicas: int | None = None,
        config: Mapping[str, Any] | None = None,
    ) -> None:
        """Create a topic and wait until every reachable node knows it.

        Args:
            name: The name of the topic.
            partitions: The number of partitions.
            replicas: The replication factor. By default 3, or the number of nodes if that is less.
            config: Topic configs, with Kafka's names.

        Raises:
            ApiError: The controller refused the topic, for example because it exists.
        """
        topic = {
            "name": name,
            "num_partitions": partitions,
            "replication_factor": replicas or min(3, len(self.node_ids)),
            "assignments": [],
            "configs": [
                {"name": key, "value": text_of(value)} for key, value in (config or {}).items()
            ],
        }
        self.call(create_topic(topic, self._faults.reachable_nodes, self._faults.requests.recorder))
        TopicChanges.note()

    @property
    def running_nodes(self) -> list[Node]:
        """The objects of all running nodes. Use them only in the cluster's thread."""
        return list(self._nodes.values())

    def node(self, node_id: NodeId) -> Node:
        """Return the object of a running node.

        Use it only in a function that is passed to `run`.
        """
        return self._nodes[node_id]

    def run[Result](self, function: Callable[[], Result]) -> Result:
        """Call `function` in the cluster's thread, and return its result."""

        async def call() -> Result:
            return function()

        return self.call(call())

    def call[Result](
        self, work: Coroutine[Any, Any, Result], *, timeout: float = CALL_TIMEOUT_MS / 1000
    ) -> Result:
        """Run a coroutine in the cluster's thread, and return its result.

        Args:
            work: The coroutine.
            timeout: How long to wait, in seconds.

        Raises:
            TimeoutError: The coroutine did not finish in time.
            RuntimeError: The cluster is not running, or the caller is a forked child process.
        """
        if self._process_id != os.getpid():
            work.close()
            raise RuntimeError(forks.IN_PARENT)
        if not self._thread.is_alive():
            work.close()
            raise RuntimeError("the cluster is closed" if self._closed else NOT_STARTED)
        return threads.call(self._loop, work, timeout)

    def leave_to_parent(self) -> None:
        """In a forked child process, release the inherited files and sockets of the cluster."""
        ports = {port for both in self._ports.values() for port in both}
        forks.release_copies(self.directory, ports, self._network.socket_type)

    def node_at(self, port: int) -> NodeId | None:
        """Return the node that listens on a port."""
        return next((node_id for node_id, ports in self._ports.items() if port in ports), None)

    def newest_image(self) -> MetadataImage:
        """Return the newest metadata that any running node has."""
        return self._inspector.image


def _leave_clusters_to_parent() -> None:
    while running_clusters:
        running_clusters.pop().leave_to_parent()


descriptors.after_fork(_leave_clusters_to_parent)
