"""Detects when an aged cluster has reached a state, at little CPU cost to its nodes."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from clusters.local_cluster import METADATA, POLL_S, LocalCluster, Node, NodeEnded

from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient

TIMEOUT_S: Final = 300.0
# A pause is this many times as long as the CPU time of the question before it.
PAUSE_FACTOR: Final = 20


class Probe:
    """The questions of one thread.

    It keeps its connections, and asks for no key again that was available.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._clients: dict[int, WireClient] = {}
        self._available: set[tuple[str, int]] = set()

    def wait(self, condition: Callable[[Probe], bool], what: str) -> None:
        """Return as soon as the condition is true.

        Raises ClientError after TIMEOUT_S, and if a node has ended.
        """
        deadline_s = time.monotonic() + TIMEOUT_S
        problem = ""
        try:
            while time.monotonic() < deadline_s:
                used_s = time.thread_time()
                for node in self._cluster.nodes.values():
                    if (
                        node.process is not None
                        and (status := node.process.poll()) is not None
                        and status >= 0
                    ):
                        raise NodeEnded(
                            f"node {node.node_id} exited with status {status}; "
                            f"its log is {node.log}"
                        )
                try:
                    if condition(self):
                        return
                except ClientError as error:
                    problem = f"; the last error was: {error}"
                    self._close()
                time.sleep(min(max(POLL_S, PAUSE_FACTOR * (time.thread_time() - used_s)), 0.25))
        finally:
            self._close()
        raise ClientError(f"gave up after waiting {TIMEOUT_S:.0f} s for: {what}{problem}")

    def _close(self) -> None:
        while self._clients:
            self._clients.popitem()[1].close()

    def _client(self, node: Node) -> WireClient:
        if node.node_id not in self._clients:
            self._clients[node.node_id] = self._cluster.client(node)
            # A coordinator that is loading answers after up to 5 s.
            self._clients[node.node_id].timeout_s = 30.0
        return self._clients[node.node_id]

    def _running(self) -> dict[int, Node]:
        return {node.node_id: node for node in self._cluster.nodes.values() if node.running}

    def _metadata(self, node: Node, *topics: str) -> Any:
        return self._client(node).request(
            METADATA,
            {"topics": [{"name": topic} for topic in topics], "allow_auto_topic_creation": False},
        )

    def is_ready(self) -> bool:
        """True if every node knows all brokers as unfenced."""
        return all(
            len(self._metadata(node).brokers) == len(self._cluster.nodes)
            for node in self._cluster.nodes.values()
        )

    def _partitions(self, topic: str) -> list[Any]:
        return list(
            self._metadata(next(iter(self._running().values())), topic).topics[0].partitions
        )

    def all_partitions(self, topics: tuple[str, ...], condition: Callable[[Any], bool]) -> bool:
        """True if all partitions meet a condition. The largest topic should be the last one."""
        return all(
            (partitions := self._partitions(topic)) and all(map(condition, partitions))
            for topic in topics
        )

    def is_available(self, topic: str, keys: Mapping[int, str], *, is_preferred: bool) -> bool:
        """True if the coordinators have answered for these groups or transactional ids.

        The groups or ids are given by their partition.

        With `is_preferred`, only the answers of preferred leaders count.
        """
        leaders = {
            one.partition_index: one.leader_id
            for one in self._partitions(topic)
            if not is_preferred or one.leader_id == one.replica_nodes[0]
        }
        for node in self._running().values():
            missing = {
                key: number
                for number, key in keys.items()
                if leaders.get(number) == node.node_id and (topic, number) not in self._available
            }
            if missing:
                self._available.update(
                    (topic, missing[key]) for key in self._known(node, topic, list(missing))
                )
        return all((topic, number) in self._available for number in keys)

    def _known(self, node: Node, topic: str, keys: list[str]) -> list[str]:
        """Return the keys whose state the node has."""
        if topic == GROUP_METADATA_TOPIC:
            groups = [{"group_id": key, "topics": None} for key in keys]
            answer = self._client(node).request(
                ApiKey.OFFSET_FETCH, {"groups": groups}, version_min=8, version_max=9
            )
            return [
                group.group_id for group in answer.groups if group.error_code == 0 and group.topics
            ]
        answer = self._client(node).request(
            ApiKey.DESCRIBE_TRANSACTIONS, {"transactional_ids": keys}
        )
        return [one.transactional_id for one in answer.transaction_states if one.error_code == 0]
