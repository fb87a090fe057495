"""Compare the working tree with a commit by the instructions that a broker executes per request.

Needs valgrind.

The counts differ by a few percent from run to run, also on a busy machine. The kernel's work is not
counted. The broker has no controller, because the regular work of a node would be counted as well.
"""

from __future__ import annotations

import argparse
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from clusters.local_cluster import Node, wait_until
from raftlog_cli.terminal.output import print_table

from benchmarks.requests import Client, Requests, batch_records, exchange
from raftlog.clients.connection.errors import ClientError

TREE: Final = Path(__file__).resolve().parents[2]
# The harness is that of the tree that is measured, so it fits the package. Older commits have it
# in the second folder.
HARNESSES: Final = ("tests/node/broker", "tests/unit/broker")
SEGMENT_SETTING: Final = "log.segment.bytes=1073741824"  # The default. The harness has 1 MiB.
WARM_UP_ROUNDS: Final = 5
START_TIMEOUT_S: Final = 300.0
TOTALS: Final = re.compile(r"^(?:totals|summary): (\d+)", re.MULTILINE)
BROKER: Final = """
import asyncio, pathlib, sys, uvloop
from replica_harness import brokers
async def main():
    settings = dict(each.split("=", 1) for each in sys.argv[2:])
    async with brokers(pathlib.Path(sys.argv[1]), 1, settings) as (controller, (broker,)):
        controller.create_topic("small", (1,))
        await broker.manager.wait_until_created()
        pathlib.Path(sys.argv[1], "port.new").write_text(str(broker.listener.port))
        pathlib.Path(sys.argv[1], "port.new").rename(pathlib.Path(sys.argv[1], "port"))
        await asyncio.Event().wait()
asyncio.Runner(loop_factory=uvloop.new_event_loop).run(main())
"""


class CountedBroker:
    """A broker whose instructions are counted. It runs the package in `tree`."""

    def __init__(self, tree: Path, directory: Path, settings: Sequence[str] = ()) -> None:
        directory.mkdir()
        self._directory = directory
        self._producer_ids = itertools.count(1_000_000)
        path = os.pathsep.join((str(tree), *(str(tree / each) for each in HARNESSES)))
        command = [
            "valgrind",
            "--tool=callgrind",
            "--instr-atstart=no",
            f"--callgrind-out-file={directory}/counts",
        ]
        with (directory / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [
                    *command,
                    sys.executable,
                    "-P",
                    "-c",
                    BROKER,
                    str(directory),
                    SEGMENT_SETTING,
                    *settings,
                ],
                env={**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0"},
                stdout=log,
                stderr=log,
            )

    def port(self) -> int:
        """Wait until the broker listens. Raises ClientError."""
        path = self._directory / "port"
        wait_until(
            lambda: path.exists() or self.process.poll() is not None,
            what="a broker to start",
            timeout_s=START_TIMEOUT_S,
        )
        if not path.exists():
            raise ClientError(
                f"the broker has ended: {(self._directory / 'log').read_text()[-1000:]}"
            )
        return int(path.read_text())

    def clients(self, count: int, *, is_idempotent: bool, **options: int) -> list[Client]:
        node = Node(1, self.port(), self._directory)
        return [
            Client(node, Requests(next(self._producer_ids) if is_idempotent else -1, **options))
            for _ in range(count)
        ]

    def counted(self, action: Callable[[], int]) -> float:
        """Return the instructions per request of `action`, which returns its number of requests."""
        self._control("-i", "on")  # Without counting, a broker starts ten times as fast.
        self._control("-z")
        requests = action()
        before = set(self._directory.glob("counts*"))
        self._control("-d")
        path = wait_until(
            lambda: set(self._directory.glob("counts*")) - before,
            what="the counts",
            timeout_s=START_TIMEOUT_S,
        ).pop()
        found = wait_until(
            lambda: TOTALS.search(path.read_text()),
            what="the sum of the counts",
            timeout_s=START_TIMEOUT_S,
        )
        return int(found[1]) / requests

    def _control(self, *arguments: str) -> None:
        subprocess.run(
            ["callgrind_control", *arguments, str(self.process.pid)],
            check=True,
            capture_output=True,
        )


def produce(
    connections: int, in_flight: int, rounds: int, *, is_idempotent: bool = True, **options: int
) -> Callable[[CountedBroker], float]:
    """Return a workload of small produce requests."""

    def run(broker: CountedBroker) -> float:
        clients = broker.clients(connections, is_idempotent=is_idempotent, **options)
        exchange(clients, in_flight=in_flight, count=WARM_UP_ROUNDS * connections * in_flight)
        counted = broker.counted(
            lambda: exchange(clients, in_flight=in_flight, count=rounds * connections * in_flight)
        )
        for client in clients:
            client.socket.close()
        return counted

    return run


WORKLOADS: Final[Mapping[str, Callable[[CountedBroker], float]]] = {
    "produce, 1 connection": produce(1, 1, 200),
    "produce, 1 connection, 5 in flight": produce(1, 5, 100),
    "produce, 10 connections": produce(10, 1, 50),
    "produce, 100 connections": produce(100, 1, 10),
    "produce, 100 connections, 5 in flight": produce(100, 5, 3),
    "produce, acks=1, no idempotence, 10 connections": produce(
        10, 1, 50, acks=1, is_idempotent=False
    ),
    "produce, batches of 16 KiB": produce(1, 1, 100, records=batch_records()),
    "produce, batches of 1 MB": produce(1, 1, 10, records=9000),
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench quick", description=__doc__)
    parser.add_argument(
        "commit",
        nargs="?",
        default="HEAD",
        help="what to compare the working tree with (default: the last commit)",
    )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a setting for the working tree's broker",
    )
    options = parser.parse_args()
    if shutil.which("valgrind") is None:
        parser.error("this benchmark needs valgrind, which counts the instructions")
    with tempfile.TemporaryDirectory(prefix="raftlog-quick-") as name:
        former = Path(name, "tree")
        former.mkdir()
        archive = subprocess.run(
            ["git", "archive", options.commit, "raftlog", ":(glob)tests/**/broker/*.py"],
            cwd=TREE,
            capture_output=True,
            check=False,
        )
        if archive.returncode:
            print(f"bench: {archive.stderr.decode().strip()}", file=sys.stderr)
            return 1
        subprocess.run(["tar", "-x", "-C", str(former)], input=archive.stdout, check=True)
        subprocess.run([sys.executable, "-m", "compileall", "-q", str(former)], check=True)
        brokers = [
            CountedBroker(former, Path(name, "before")),
            CountedBroker(TREE, Path(name, "after"), options.set),
        ]
        try:
            with ThreadPoolExecutor(2) as pool:
                before, after = pool.map(
                    lambda broker: [workload(broker) for workload in WORKLOADS.values()], brokers
                )
        except (ClientError, FileNotFoundError) as error:
            print(f"bench: {error}", file=sys.stderr)
            return 1
        finally:
            for broker in brokers:
                broker.process.kill()
                broker.process.wait()
    rows = [
        [what, f"{old:,.0f}", f"{new:,.0f}", f"{new / old:.2f}"]
        for what, old, new in zip(WORKLOADS, before, after, strict=True)
    ]
    print_table(["instructions per request", options.commit, "working tree", "ratio"], rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())
