"""Measure how long the event loop is held when 1,000 consumers join one group at once.

Each consumer has its own connection.
"""

from __future__ import annotations

import argparse
import asyncio
import struct
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from clusters.local_cluster import HOST, Node, cpu_s, running_cluster, wait_until

from benchmarks.cluster import Measure, measure_and_print
from benchmarks.holds import TARGET, Holds, WatchedCluster
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.consumer_protocol import encode_assignment
from raftlog.base.protocol.messages import Fields, decode_response, encode_request
from raftlog.base.system import descriptors
from raftlog.clients.connection.wire import check

TOPIC: Final = "joined"
CONSUMERS: Final = 1000  # The topic has as many partitions.
TIMEOUT_MS: Final = 300_000
# Version 0, one topic, no user data.
SUBSCRIPTION: Final = struct.pack(f">hih{len(TOPIC)}si", 0, 1, len(TOPIC), TOPIC.encode(), -1)
SETTINGS: Final = {
    "offsets.topic.num.partitions": "1",
    "group.initial.rebalance.delay.ms": "1000",
    "group.consumer.session.timeout.ms": "60000",
}


class Connection:
    """The connection of one consumer."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer

    async def ask(self, api_key: int, version: int, fields: Mapping[str, Any]) -> Fields:
        """Send a request, and repeat it while the coordinator is busy."""
        frame = encode_request(api_key, version, 1, "bench", fields)
        while True:
            self.writer.write(struct.pack(">i", len(frame)) + frame)
            size = int.from_bytes(await self._reader.readexactly(4))
            answer = decode_response(api_key, version, await self._reader.readexactly(size))[1]
            if answer.error_code != ErrorCode.coordinator_not_available:
                return answer


async def classic(connections: Sequence[Connection], group_id: str) -> None:
    """Get a member id, join and sync, until one generation has all consumers."""

    async def member(connection: Connection) -> None:
        member_id = ""
        while True:
            who = {
                "group_id": group_id,
                "member_id": member_id,
                "group_instance_id": None,
                "protocol_type": "consumer",
            }
            join = {
                "session_timeout": 60_000,
                "rebalance_timeout": TIMEOUT_MS,
                "protocols": [{"name": "range", "metadata": SUBSCRIPTION}],
            }
            joined = await connection.ask(ApiKey.JOIN_GROUP, 9, who | join)
            member_id = joined.member_id
            if joined.error_code == ErrorCode.member_id_required:
                continue
            check(joined.error_code)
            if 0 < len(joined.members) < len(connections):
                continue  # The leader joins again, which ends this generation.
            assignments = [
                {
                    "member_id": one.member_id,
                    "assignment": encode_assignment({TOPIC: [number]}, version=0),
                }
                for number, one in enumerate(joined.members)
            ]
            sync = {
                "generation_id": joined.generation_id,
                "protocol_name": "range",
                "assignments": assignments,
            }
            synced = await connection.ask(ApiKey.SYNC_GROUP, 5, who | sync)
            if synced.error_code != ErrorCode.rebalance_in_progress:
                return check(synced.error_code)

    await asyncio.gather(*map(member, connections))


async def consumer(connections: Sequence[Connection], group_id: str) -> None:
    """Join, then send heartbeats all together, until each consumer has one partition."""
    epochs = [0] * len(connections)
    owned: list[list[dict[str, Any]]] = [[] for _ in connections]

    async def heartbeat(number: int) -> None:
        fields = {
            "group_id": group_id,
            "member_id": f"member-{number}",
            "member_epoch": epochs[number],
            "topic_partitions": owned[number],
        }
        first = (
            {}
            if epochs[number]
            else {"rebalance_timeout": TIMEOUT_MS, "subscribed_topic_names": [TOPIC]}
        )
        answer = await connections[number].ask(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, fields | first)
        check(answer.error_code, answer.error_message)
        epochs[number] = answer.member_epoch
        if answer.assignment is not None:
            owned[number] = [
                {"topic_id": one.topic_id, "partitions": one.partitions}
                for one in answer.assignment.topic_partitions
            ]

    while any(sum(len(topic["partitions"]) for topic in topics) != 1 for topics in owned):
        await asyncio.gather(*map(heartbeat, range(len(connections))))


PROTOCOLS: Final = {"classic": classic, "consumer": consumer}


async def join_all(
    node: Node,
    count: int,
    protocol: Callable[[Sequence[Connection], str], Awaitable[None]],
    group_id: str,
) -> None:
    connections = [
        Connection(*await asyncio.open_connection(HOST, node.port)) for _ in range(count)
    ]
    try:
        await asyncio.wait_for(protocol(connections, group_id), TIMEOUT_MS / 1000)
    finally:
        for connection in connections:
            connection.writer.close()
            await connection.writer.wait_closed()


def _is_idle(pid: int) -> bool:
    used_s = cpu_s(pid)
    time.sleep(0.5)
    return cpu_s(pid) - used_s < 0.015


def joins(runs: int, count: int = CONSUMERS) -> Iterator[Measure]:
    descriptors.raise_limit()
    with (
        running_cluster(1, WatchedCluster, settings=SETTINGS) as cluster,
        cluster.client() as client,
    ):
        node = cluster.nodes[1]
        client.timeout_s = TIMEOUT_MS / 1000
        assert node.process is not None
        topic = {"name": TOPIC, "num_partitions": count, "replication_factor": 1}
        check(
            client.request(ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": TIMEOUT_MS})
            .topics[0]
            .error_code
        )
        wait_until(
            lambda: (
                not client.request(ApiKey.FIND_COORDINATOR, {"key": "g"}, version_max=3).error_code
            ),
            what="a coordinator",
            timeout_s=60,
        )
        pid = node.process.pid
        wait_until(lambda: _is_idle(pid), what="the node to create its partitions", timeout_s=60)
        for name, protocol in PROTOCOLS.items():
            held = Measure(
                f"{count:,} consumers join, {name} protocol: longest hold of the event loop",
                "ms",
                TARGET,
            )
            took = Measure("  until all have their partition", "s")
            cpu = Measure("  CPU time of the node", "s")
            for run in range(runs):
                holds = Holds(cluster)
                started_s = time.monotonic()
                used_s = cpu_s(pid)
                asyncio.run(join_all(node, count, protocol, f"{name}-{run}"))
                took.samples.append(time.monotonic() - started_s)
                cpu.samples.append(cpu_s(pid) - used_s)
                held.samples.append(holds.longest_ms())
            yield from (held, took, cpu)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench joins", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="groups for each protocol (default 3)")
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    return measure_and_print(
        "joins",
        lambda measures: measures.extend(joins(max(1, options.runs))),
        OSError,
        EOFError,
        as_json=options.json,
    )


if __name__ == "__main__":
    sys.exit(main())
