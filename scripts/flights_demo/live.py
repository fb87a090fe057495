"""`scripts/demo --keep-running`: the pipeline continues after the checks, with a console."""

from __future__ import annotations

import contextlib
import json
import logging
import time
from typing import Final

from clusters.local_cluster import LocalCluster
from confluent_kafka import Consumer, Producer

from flights_demo import delays, flights
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.ports import free_ports

FLIGHTS_PER_S: Final = 10


def keep_running(cluster: LocalCluster, *, topic: str, group: str, logger: logging.Logger) -> None:
    """Run a producer, the query, a consumer and the console until Ctrl-C. Raises ClientError."""
    servers = cluster.bootstrap_servers
    with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):
        stack.callback(stop_processes, [delays.start_job(servers, cluster.directory)])
        address = start_console(cluster, stack)
        settings = {"bootstrap.servers": servers}
        producer = Producer(settings | {"enable.idempotence": True}, logger=logger)
        consumer = Consumer(settings | {"group.id": group}, logger=logger)
        stack.callback(consumer.close)
        consumer.subscribe([topic])

        print(f"\nThe flights are sent again, {FLIGHTS_PER_S} a second, until you press Ctrl-C.")
        print(f"For commands: export KAFKA_BOOTSTRAP_SERVERS={servers}")
        print(f"The console is at {address}", flush=True)
        while True:
            for event in flights.events():
                # With the present time, they leave the checked windows of 2013 unchanged.
                producer.produce(topic, event.value, event.key)
                producer.poll(0)
                consumer.consume(1000, timeout=0)
                time.sleep(1 / FLIGHTS_PER_S)


def start_console(cluster: LocalCluster, stack: contextlib.ExitStack) -> str:
    """Start a console that ends with the stack, and return its address. Raises ClientError."""
    (port,) = free_ports(1)
    log = cluster.directory / "console.log"
    command = raftlog_command(
        "console", "--no-open", "--json", "--port", str(port), "-b", cluster.bootstrap_servers
    )
    console = start_process(command, log, pipes_output=True)
    stack.callback(stop_processes, [console])
    assert console.stdout is not None
    line = console.stdout.readline()
    if not line:
        raise ClientError(f"the console did not start; its log is {log}")
    return str(json.loads(line)["address"])
