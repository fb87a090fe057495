"""Run the same workloads on raftlog and on Apache Kafka, and print the medians.

Both systems are warmed up, and then measured alternately. Needs java and mvn.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from clusters.commit_cluster import CommitCluster
from clusters.compiled_cluster import CompiledCluster
from clusters.kafka_cluster import KafkaCluster, Skipped
from clusters.local_cluster import LocalCluster
from confluent_kafka import KafkaException
from raftlog_cli.terminal.output import print_table

from benchmarks.aged import aged
from benchmarks.cluster import (
    authorization,
    failover,
    latency,
    produce_cpu,
    start_one,
    three_nodes,
    throughput,
)
from benchmarks.cold_reading import cold_reading
from benchmarks.comparing import Kinds, Workload
from benchmarks.durable import NotDurable, durable, with_defaults
from benchmarks.growth import emptied_broker
from benchmarks.reading import reading
from benchmarks.replication import idle_partitions, replication
from benchmarks.requests import small_requests
from benchmarks.results import Result, save, this_machine
from benchmarks.security import logins, tls
from benchmarks.shared import stop_shared
from benchmarks.sharing import sharing
from benchmarks.transactions import many_ids, transactions
from raftlog.clients.connection.errors import ClientError

# Workloads run in this order, so that those with the same clusters follow each other.
WORKLOADS: Final[dict[str, Workload]] = {
    # These start their own nodes.
    "start": with_defaults(start_one),
    "nodes": with_defaults(three_nodes),
    "transactional-ids": many_ids,
    "aged": aged,
    "requests": small_requests,
    "durable": durable,
    "idle-partitions": idle_partitions,
    # These share single nodes.
    "produce-cpu": produce_cpu,
    "authorization": authorization,
    "throughput": throughput,
    "consume": reading,
    "tls": tls,
    "logins": logins,
    "sharing": sharing,
    "cold-read": cold_reading,
    # These share clusters of three nodes.
    "replicated-requests": partial(small_requests, nodes=3),
    "replication": replication,
    "latency": latency,
    "moves": emptied_broker,
    "transactions": transactions,
    # This one replaces them with clusters that have the defaults.
    "failover": with_defaults(failover),
}


def compare(names: Sequence[str], kinds: Kinds, *, runs: int, path: Path | None) -> list[str]:
    """Print and save the result of each workload as soon as it has ended.

    Return the names of those that failed.
    """
    failed = []
    for name in names:
        print(f"measuring {name} …", file=sys.stderr, flush=True)
        began_s = time.monotonic()
        try:
            result = Result(
                this_machine(),
                dict(zip((kind.name for kind in kinds), WORKLOADS[name](runs, kinds), strict=True)),
            )
            if not result.rows(LocalCluster.name):
                raise ClientError("nothing was measured")
            for other in kinds[1:]:
                print_table(*result.table(other.name))
            if path is not None:
                save(path, {name: result})
        except Exception as error:  # The other workloads must still run.
            is_expected = isinstance(error, ClientError | KafkaException | OSError)
            print(
                f"bench: {name}: {error if is_expected else traceback.format_exc()}",
                file=sys.stderr,
            )
            failed.append(name)
        sys.stdout.flush()
        print(f"{name} took {time.monotonic() - began_s:.0f} s\n", file=sys.stderr, flush=True)
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench kafka", description=__doc__)
    parser.add_argument(
        "--only",
        action="append",
        choices=WORKLOADS,
        metavar="NAME",
        help=f"run only this workload (can be repeated): {', '.join(WORKLOADS)}",
    )
    parser.add_argument("--runs", type=int, default=5, help="samples per workload (default 5)")
    parser.add_argument(
        "--save",
        type=Path,
        metavar="FILE",
        help="add all samples to this JSON file",
    )
    parser.add_argument(
        "--commit",
        help=(
            "also measure this commit of raftlog, "
            "and mark the rows that have fallen back by more than 5 %%"
        ),
    )
    parser.add_argument("--no-kafka", action="store_true", help="leave out Apache Kafka")
    parser.add_argument(
        "--no-durable",
        action="store_true",
        help="with --only durable: also measure raftlog without flushes",
    )
    parser.add_argument(
        "--no-compiled", action="store_true", help="leave out the rows of compiled nodes"
    )
    options = parser.parse_args()
    CompiledCluster.is_measured = not options.no_compiled
    if options.no_kafka and not (options.commit or options.no_durable):
        parser.error("--no-kafka needs --commit or --no-durable")
    if options.no_durable and options.only != ["durable"]:
        parser.error("--no-durable needs --only durable")
    names = [name for name in WORKLOADS if name in (options.only or WORKLOADS)]
    kinds = [LocalCluster, NotDurable] if options.no_durable else [LocalCluster]
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # As Ctrl-C: the nodes are stopped.
    with tempfile.TemporaryDirectory(prefix="raftlog-kafka-") as directory:
        try:
            if options.save:
                # A file that can't be written must not cost the first workload.
                save(options.save, {})
            if options.commit:
                CommitCluster.check_out(options.commit, Path(directory, "commit"))
                kinds.append(CommitCluster)
            if not options.no_kafka:
                KafkaCluster.fetch(Path(directory))
                kinds.append(KafkaCluster)
            print(f"machine: {this_machine()}", flush=True)
            failed = compare(names, kinds, runs=max(1, options.runs), path=options.save)
        except Skipped as reason:
            print(f"skipped: {reason}")
            return 0
        except ClientError as error:
            print(f"bench: {error}", file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            print("bench: interrupted", file=sys.stderr)
            return 130
        finally:
            stop_shared()
    if failed:
        print(f"bench: these workloads have failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
