"""Run `raftlog chaos` against Apache Kafka. See `scripts/chaos-kafka --help`."""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KAFKA, KafkaCluster, Skipped

FAULT_EVERY_S: Final = 20.0
DOWN_S: Final = 6.0
NODE_COUNTS: Final = (1, 3)
SETTINGS: Final = {  # The same settings as the nodes of a chaos run.
    "offsets.topic.num.partitions": "6",
    "transaction.state.log.num.partitions": "6",
    "group.initial.rebalance.delay.ms": "0",
    "broker.heartbeat.interval.ms": "500",
    "broker.session.timeout.ms": "3000",
    "replica.lag.time.max.ms": "4000",
    "log.segment.bytes": "1048576",
}


def kill_in_turn(nodes: KafkaCluster, over: threading.Event) -> None:
    """Kill one node after the other and restart each, until `over` is set."""
    while True:
        for number in nodes.nodes:
            if over.wait(FAULT_EVERY_S):
                return
            print(f"kill -9 of Kafka node {number}", flush=True)
            nodes.kill(number)
            over.wait(DOWN_S)
            nodes.start(number)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/chaos-kafka", description="Run `raftlog chaos run` against Apache Kafka."
    )
    parser.add_argument(
        "--nodes", type=int, default=3, choices=NODE_COUNTS, help="number of nodes (default 3)"
    )
    parser.add_argument(
        "--minutes", type=float, default=1.0, metavar="M", help="duration (default 1)"
    )
    parser.add_argument(
        "--rate", type=float, default=200.0, metavar="R", help="writes per second (default 200)"
    )
    parser.add_argument(
        "--kill", action="store_true", help="kill one node after the other (kill -9)"
    )
    parser.add_argument(
        "--copies",
        action="store_true",
        help="copy the topic in transactions, and kill the clients from time to time",
    )
    parser.add_argument("--report", metavar="FILE", help="write an HTML report")
    parser.add_argument(
        "--history",
        metavar="FILE",
        help="write the clients' history to this file, for `raftlog chaos check`",
    )
    arguments = parser.parse_args()
    if arguments.kill and arguments.nodes == 1:
        parser.error("--kill needs 3 nodes")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="raftlog-chaos-kafka-") as name:
        try:
            KafkaCluster.fetch(Path(name))
        except Skipped as reason:
            print(f"skipped: {reason}")
            return 0
        print(f"Apache Kafka {KAFKA}: {arguments.nodes} nodes", flush=True)
        with KafkaCluster(
            arguments.nodes,
            settings={**SETTINGS, "min.insync.replicas": str(max(1, arguments.nodes - 1))},
        ) as nodes:
            try:
                return run(nodes, arguments)
            except KeyboardInterrupt:
                return 130


def run(nodes: KafkaCluster, arguments: argparse.Namespace) -> int:
    """Run the chaos clients against the nodes. Return the exit status."""
    nodes.start()
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "chaos",
        "run",
        "--bootstrap-server",
        nodes.bootstrap_servers,
    ]
    command += ["--minutes", str(arguments.minutes), "--rate", str(arguments.rate)]
    for option in ("report", "history"):
        if getattr(arguments, option) is not None:
            command += [f"--{option}", getattr(arguments, option)]
    command += ["--copies"] if arguments.copies else []
    over = threading.Event()
    killer = threading.Thread(target=kill_in_turn, args=(nodes, over))
    chaos = subprocess.Popen(command)
    if arguments.kill:
        # All nodes must be running for the final reads.
        threading.Timer(60 * arguments.minutes, over.set).start()
        killer.start()
    try:
        return chaos.wait()
    finally:
        over.set()
        if arguments.kill:
            killer.join()
        if chaos.poll() is None:
            chaos.terminate()
            chaos.wait()


if __name__ == "__main__":
    sys.exit(main())
