"""Measure `raftlog http` beside an idle uvicorn, and beside the FastAPI recipe of release 0.5.0.

32 connections send records of 100 bytes to three durable nodes. Each waits for its answer. All
servers parse with httptools, and are measured alternately. Needs git and Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import socket
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from clusters.commit_cluster import CommitCluster
from clusters.local_cluster import (
    HOST,
    READY_TIMEOUT_S,
    LocalCluster,
    NodeEnded,
    cpu_s,
    flushing,
    peak_memory_bytes,
    running_cluster,
    wait_until,
)

from benchmarks.client import admin_of
from benchmarks.cluster import measure_and_print
from benchmarks.http_yardsticks import PATH, TOPIC
from benchmarks.measures import MEBIBYTE, Measure
from benchmarks.shared import pids_of
from raftlog import ClientError
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.ops.local.ports import free_ports

RECIPE_COMMIT: Final = "cb729b94"  # Release 0.5.0.
CONNECTIONS: Final = 32
RECORD: Final = b'{"page":"%b"}' % (b"x" * 89)
ARRAY_LENGTH: Final = 100
ARRAY: Final = b"[%b]" % b",".join([RECORD] * ARRAY_LENGTH)
NODE_PORTS: Final = 9
PORTS: Final = NODE_PORTS + 3
WARM_UP_S: Final = 0.5
CONTENT_LENGTH: Final = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


class Server(NamedTuple):
    port: int
    pid: int


class Case:
    """A server, the body of its requests, and their rows in the table."""

    def __init__(self, name: str, server: Server, body: bytes) -> None:
        self.server = server
        self.body = body
        self.server_cpu = Measure(f"{name}: server's CPU", "µs")
        self.nodes_cpu = Measure("  nodes' CPU", "µs")
        self.rate = Measure("  requests", "/s")

    def sample(self, node_pids: Sequence[int], seconds: float) -> None:
        def clocks_s() -> tuple[float, float, float]:
            return cpu_s(self.server.pid), sum(map(cpu_s, node_pids)), time.monotonic()

        asyncio.run(post_for(WARM_UP_S, self.server.port, self.body))
        before_s = clocks_s()
        count = asyncio.run(post_for(seconds, self.server.port, self.body))
        server_s, nodes_s, wall_s = (
            end - start for start, end in zip(before_s, clocks_s(), strict=True)
        )
        self.server_cpu.samples.append(1e6 * server_s / count)
        self.nodes_cpu.samples.append(1e6 * nodes_s / count)
        self.rate.samples.append(count / wall_s)

    def relative_to(self, other: Case, *, factor: int = 1) -> list[float]:
        pairs = zip(self.server_cpu.samples, other.server_cpu.samples, strict=True)
        return [factor * own_us / other_us for own_us, other_us in pairs]


async def post_for(seconds: float, port: int, body: bytes) -> int:
    """Return the number of requests. Raises ClientError unless all are answered with 200."""
    request = (
        f"POST {PATH} HTTP/1.1\r\nHost: {HOST}:{port}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    ).encode() + body
    end_s = time.monotonic() + seconds

    async def keep_posting() -> int:
        reader, writer = await asyncio.open_connection(HOST, port)
        count = 0
        while time.monotonic() < end_s:
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            (length,) = CONTENT_LENGTH.findall(head)
            answer = await reader.readexactly(int(length))
            if not head.startswith(b"HTTP/1.1 200"):
                raise ClientError(f"port {port} has answered {(head + answer).decode()!r}")
            count += 1
        writer.close()
        return count

    return sum(await asyncio.gather(*(keep_posting() for _ in range(CONNECTIONS))))


@contextmanager
def serving(
    cluster: LocalCluster, command: Sequence[str], port: int, variables: Mapping[str, str]
) -> Iterator[Server]:
    log = cluster.directory / f"server-{port}.log"
    variables = {**variables, "KAFKA_BOOTSTRAP_SERVERS": cluster.bootstrap_servers}
    process = start_process([*command, "--port", str(port)], log, variables=variables)

    def is_listening() -> bool:
        if process.poll() is not None:
            raise NodeEnded(f"a server has ended; its log is {log}")
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    try:
        wait_until(is_listening, what=f"port {port}", timeout_s=READY_TIMEOUT_S)
        yield Server(port, process.pid)
    finally:
        stop_processes([process])


def uvicorn_command(application: str) -> list[str]:
    return [
        *(sys.executable, "-P", "-m", "uvicorn"),
        *("--factory", f"benchmarks.http_yardsticks:{application}"),
        # uvicorn puts this directory first on the path. The working tree would hide the commit.
        *("--app-dir", str(Path(__file__).parents[1])),
        *("--http", "httptools", "--lifespan", "off"),
        *("--no-access-log", "--no-proxy-headers", "--no-server-header"),
    ]


def measure(options: argparse.Namespace, measures: list[Measure]) -> None:
    first = options.port
    ports = free_ports(PORTS) if first is None else range(first, first + PORTS)
    our_port, idle_port, recipe_port = ports[NODE_PORTS:]
    with ExitStack() as stack:
        durable = flushing(LocalCluster, shares=True)
        cluster = stack.enter_context(running_cluster(3, durable, ports=ports[:NODE_PORTS]))
        with admin_of(cluster) as admin:
            admin.create_topic(TOPIC, partitions=3, replication_factor=3)
        CommitCluster.check_out(options.commit, cluster.directory / "commit")
        old_code = {"PYTHONPATH": os.fspath(CommitCluster.tree)}

        def start(command: Sequence[str], port: int, variables: Mapping[str, str]) -> Server:
            return stack.enter_context(serving(cluster, command, port, variables))

        ours = start(raftlog_command("http", TOPIC), our_port, {})
        single = Case("raftlog http, 1 record", ours, RECORD)
        array = Case(f"raftlog http, {ARRAY_LENGTH} records", ours, ARRAY)
        idle = Case("idle uvicorn", start(uvicorn_command("idle"), idle_port, {}), RECORD)
        recipe = Case("recipe", start(uvicorn_command("recipe"), recipe_port, old_code), RECORD)
        cases = [idle, single, array, recipe]
        for case in cases:
            measures += [case.server_cpu, case.nodes_cpu, case.rate]
        for case in cases * options.runs:
            case.sample(pids_of(cluster), options.seconds)

        gain_of_array = single.relative_to(array, factor=ARRAY_LENGTH)
        measures += [
            Measure("1 record / idle uvicorn", "times", "≤ 3", single.relative_to(idle)),
            Measure("recipe / 1 record", "times", "≥ 10", recipe.relative_to(single)),
            Measure(f"1 record / each of {ARRAY_LENGTH}", "times", "≥ 20", gain_of_array),
            Measure("peak memory", "MiB", "< 80", [peak_memory_bytes(ours.pid) / MEBIBYTE]),
        ]


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench http", description=__doc__)
    parser.add_argument("--runs", type=int, default=5, help="samples of each row (default 5)")
    parser.add_argument("--seconds", type=float, default=2, help="for each sample (default 2)")
    parser.add_argument("--commit", default=RECIPE_COMMIT, help="the recipe's code (default 0.5.0)")
    parser.add_argument("--port", type=int, help=f"the first of {PORTS} ports (default: free ones)")
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    return measure_and_print("http", partial(measure, options), OSError, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
