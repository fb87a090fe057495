"""The node of the sweep: what it stores, and how one request to it is measured."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from uuid import UUID

import psutil
from clusters.local_cluster import HOST, LocalCluster, wait_until

from benchmarks.holds import Holds, WatchedCluster
from benchmarks.sizing_load import exact_cpu_s
from raftlog.base.config.node import STANDARD_AUTHORIZER
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.messages import Fields
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.local.ports import free_ports

TIMEOUT_MS: Final = 600_000
NODE_ID: Final = 1
# The node is idle if it uses less than this share of a core for QUIET_S.
QUIET_SHARE: Final = 0.1
QUIET_S: Final = 0.1
_GROUP_TYPES: Final = ("consumer", "share", "streams")
SETTINGS: Final = {
    # The client is no super user, so the authorizer decides about each topic and group.
    "authorizer.class.name": STANDARD_AUTHORIZER,
    "allow.everyone.if.no.acl.found": "true",
    # Each join is followed by its assignment, so that the join's row has that cost.
    "group.initial.rebalance.delay.ms": "0",
    "group.streams.initial.rebalance.delay.ms": "0",
    **{f"group.{kind}.assignment.interval.ms": "0" for kind in _GROUP_TYPES},
    # The members and the broker that the sweep imitates send no heartbeats between its steps.
    "broker.session.timeout.ms": str(TIMEOUT_MS),
    **{
        f"group.{kind}.{limit}session.timeout.ms": str(TIMEOUT_MS)
        for kind in _GROUP_TYPES
        for limit in ("", "max.")
    },
}


class Size(NamedTuple):
    """How much the node stores."""

    topics: int = 2_000
    partitions: int = 10_000
    groups: int = 2_000
    producers: int = 50_000

    def scaled(self, factor: float) -> Size:
        return Size(*(max(2, round(count * factor)) for count in self))

    def partition_counts(self, prefix: str) -> dict[str, int]:
        """Return the topics with their numbers of partitions.

        The first one has three tenths of all partitions, because a request for one wide topic can
        take another path than a request for many small ones.
        """
        wide = self.partitions * 3 // 10
        each, larger_count = divmod(self.partitions - wide, self.topics - 1)
        counts = [wide, *(each + (number < larger_count) for number in range(self.topics - 1))]
        return {f"{prefix}-{number:05}": count for number, count in enumerate(counts)}


class Topic(NamedTuple):
    name: str
    topic_id: UUID
    partitions: range


@dataclass(frozen=True, slots=True)
class Cost:
    """The CPU time of one request, with the work that the node does after the response."""

    api: ApiKey
    what: str
    total_ms: float
    hold_ms: float  # The longest hold of the event loop.
    held_by: str


class SweptNode:
    """One node that is broker and controller, with a client for each of its listeners."""

    def __init__(
        self, cluster: LocalCluster, size: Size, *, controller_port: int, is_timed: bool
    ) -> None:
        """Without `is_timed`, requests follow each other at once, and their costs mean nothing."""
        node = cluster.nodes[NODE_ID]
        assert node.process is not None
        self.size = size
        self.topics: list[Topic] = []
        self.groups = [f"group-{number:05}" for number in range(size.groups)]
        self.costs: list[Cost] = []
        self.broker = WireClient(HOST, node.port, timeout_s=TIMEOUT_MS / 1000)
        self.controller = WireClient(HOST, controller_port, timeout_s=TIMEOUT_MS / 1000)
        self._cluster = cluster
        self._pid = node.process.pid
        self._is_timed = is_timed

    def advertised(self) -> set[int]:
        """Return the keys of the APIs that either listener advertises."""
        return {*self.broker.supported_versions(), *self.controller.supported_versions()}

    def ask(
        self,
        api: ApiKey,
        fields: Mapping[str, Any],
        *,
        expected: Collection[ErrorCode] = (),
        version: int | None = None,
    ) -> Fields:
        """Send a request. Raises ClientError if the response has an error that is not `expected`.

        A refused request would be cheap, and so would hide a hold.
        """
        if self.broker.supports(api):
            response = self.broker.request(api, fields, version_max=version)
        elif self.controller.supports(api):
            response = self.controller.request(api, fields, version_max=version)
        else:  # Telemetry is advertised only while a subscription asks for it.
            response = self.broker.request_unadvertised(api, 0, fields)
        unexpected = set(_errors_in(response)) - {ErrorCode.none, *expected}
        if unexpected:
            names = ", ".join(sorted(code.name.upper() for code in unexpected))
            raise ClientError(f"{api_name(api)} was answered with {names}")
        return response

    def insist(
        self, api: ApiKey, fields: Mapping[str, Any], *, expected: Collection[ErrorCode] = ()
    ) -> Fields:
        """Repeat `ask` until it succeeds, as a client does while a coordinator is loading."""
        return wait_until(
            lambda: self.ask(api, fields, expected=expected), what=api_name(api), timeout_s=120
        )

    def measure(
        self,
        api: ApiKey,
        what: str,
        fields: Mapping[str, Any],
        *,
        expected: Collection[ErrorCode] = (),
        version: int | None = None,
    ) -> Fields:
        """Do what `ask` does, and note the cost."""
        with self.measuring(api, what):
            return self.ask(api, fields, expected=expected, version=version)

    @contextlib.contextmanager
    def measuring(self, api: ApiKey, what: str) -> Iterator[None]:
        """Note the cost of all requests in the block, as one row."""
        self._wait_until_idle()
        holds = Holds(self._cluster)
        began_s = exact_cpu_s(self._pid)
        yield
        total_ms = 1000 * (self._wait_until_idle() - began_s)
        self.costs.append(Cost(api, what, total_ms, *holds.longest()))

    def _wait_until_idle(self) -> float:
        """Return the node's CPU time once it is idle, with the little work that came last."""
        process = psutil.Process(self._pid)
        while True:
            used_s = exact_cpu_s(self._pid)
            if not self._is_timed:
                return used_s
            time.sleep(QUIET_S)
            is_quiet = exact_cpu_s(self._pid) - used_s < QUIET_SHARE * QUIET_S
            # On a busy machine, a node that has work may get little CPU time.
            if is_quiet and process.status() != psutil.STATUS_RUNNING:
                return exact_cpu_s(self._pid)

    def each_partition(
        self,
        entry: Callable[[int], Any] = lambda index: index,
        *,
        array: str = "partitions",
        key: str = "name",
    ) -> list[dict[str, Any]]:
        """Return all topics for a request. Each has the `entry` of each partition in its `array`.

        `key` is the field that identifies a topic: "topic_id", or one that has its name.
        """
        return [
            {
                key: topic.topic_id if key == "topic_id" else topic.name,
                array: [entry(index) for index in topic.partitions],
            }
            for topic in self.topics
        ]

    @property
    def names(self) -> list[str]:
        return [topic.name for topic in self.topics]


@contextlib.contextmanager
def swept_node(size: Size, *, is_timed: bool = True) -> Iterator[SweptNode]:
    """Start an empty node."""
    ports = free_ports(3)
    _, controller_port, _ = ports
    with WatchedCluster(1, settings=SETTINGS, metrics=True, ports=ports) as cluster:
        cluster.start()
        cluster.wait_ready()
        node = SweptNode(cluster, size, controller_port=controller_port, is_timed=is_timed)
        with node.broker, node.controller:
            yield node
        cluster.kill(NODE_ID)  # A clean stop would flush thousands of logs.


def _errors_in(structure: Fields) -> Iterator[ErrorCode]:
    for value in vars(structure).values():
        for item in value if isinstance(value, tuple) else (value,):
            if isinstance(item, ErrorCode):
                yield item
            elif isinstance(item, Fields):
                yield from _errors_in(item)
