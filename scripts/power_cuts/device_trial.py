"""Cuts the power of the simulated devices under a cluster. It needs no virtual machine."""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Final

import psutil
from clusters.imitated_device import ImitatedDevice
from clusters.local_cluster import HOST
from ordinary_year import power
from ordinary_year.programs import BILLING, INVOICES, WEB
from ordinary_year.shop import REPEATED_JOBS_MAX, Shop, frozen

from raftlog import ClientError
from raftlog.base.ids import new_kafka_id
from raftlog.base.protocol.apis import ApiKey
from raftlog.clients.children.processes import (
    is_running,
    raftlog_command,
    start_process,
    stop_processes,
)
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.supervisor import last_line_of
from tests.waiting import WAIT_S, eventually

NODES: Final = 3
ORDERS_BEFORE_A_CUT: Final = 20
RUSH_S: Final = (0.2, 0.7)
CUT_FLUSH_MS: Final = 5  # The last flushes are slow, so that most cuts interrupt one.
EVENT_S_MAX: Final = 0.5
# What happens just before the cuts, in turn. A node begins its journal after some flushes.
MOMENTS: Final = ("with a journal", "after a kill", "after a move", "soon after the boot")
NO_REPLAY: Final = """\
from unittest import mock
mock.patch("raftlog.node.storage.journal.replay.restore_segment").start()
mock.patch("raftlog.node.storage.directories.startup.Startup._proven_end", return_value=0).start()
"""
# The kernel reads no bytes (IOCB_CMD_PREAD) instead of flushing, and reports a success.
NO_KERNEL_FLUSH: Final = """\
from raftlog.base.system import kernel_flush
kernel_flush._IOCB_CMD_FDSYNC = 0
"""
PLANTED_BUGS: Final = {"--no-replay": NO_REPLAY, "--no-kernel-flush": NO_KERNEL_FLUSH}


class DeviceTrial:
    """A default cluster on the device, and the shop beside it. `stack` ends both."""

    device_count = 1

    def __init__(
        self, stack: contextlib.ExitStack, directory: Path, options: argparse.Namespace
    ) -> None:
        first = options.base_port or free_ports(3 * NODES + 2)[0]
        self._random = Random(options.seed)
        self._is_durable = not options.no_durable
        self._first_port = first
        self._cut_count = 0
        self._directory = directory
        self._servers = []  # The processes that a boot starts.
        self._devices = [
            self._new_device(stack, number, options.seed) for number in range(self.device_count)
        ]
        self._variables = {}
        if planted_bugs := options.planted_bugs:
            (directory / "sitecustomize.py").write_text("".join(planted_bugs))
            self._variables["PYTHONPATH"] = str(directory)
        stack.callback(lambda: stop_processes(self._servers))

        # By default, the clients would find the cluster up to 10 s after its return.
        app_config = directory / "app.conf"
        app_config.write_text("reconnect.backoff.max.ms=300\n")
        servers = ",".join(f"{HOST}:{first + number}" for number in range(NODES))
        self._shop = Shop(
            stack,
            directory,
            settings={"bootstrap.servers": servers, "reconnect.backoff.max.ms": "300"},
            app_config=app_config,
            ports=range(first + 3 * NODES, first + 3 * NODES + 2),
            seed=options.seed,
        )
        self._start_cluster()
        for role in (WEB, BILLING, INVOICES):
            self._shop.programs.start(role)
        self._keep_selling()

    def cut(self) -> str:
        """Cut the power during a rush, and check what follows. Nobody repairs anything."""
        shop = self._shop
        moment = MOMENTS[self._cut_count % len(MOMENTS)]
        self._cut_count += 1
        with shop.payments.accepting_repeats(REPEATED_JOBS_MAX):
            with shop.customers.rushing(at_least=ORDERS_BEFORE_A_CUT):
                self._wait_for(moment)
                power.kill_at_once(self._processes(), meanwhile=self._cut_power)
                shop.programs.kill(shop.programs.running(WEB))  # It would repeat its requests.
            # The consumers wait, because their next commits could hide what the cut has done.
            with frozen(shop.programs.processes()):
                for server in self._servers:
                    server.wait()
                for device in self._devices:
                    device.boot()
                journals = self._journal_count()
                self._start_cluster()
                power.check_acknowledged(shop.settings, shop.customers.acknowledged)
                power.check_position(shop.settings, INVOICES)
            shop.programs.start(WEB)
            self._keep_selling()
        return f"{len(shop.customers.acknowledged):,} acknowledged; {moment}; journals: {journals}"

    def finish(self) -> str:
        self._shop.recount()
        return "each order has its bill and exactly one invoice"

    def _new_device(self, stack: contextlib.ExitStack, number: int, seed: int) -> ImitatedDevice:
        directory = self._directory / f"device-{number + 1}"
        directory.mkdir()
        device = ImitatedDevice(directory, seed=seed + number)
        stack.callback(device.close)
        return device

    def _cut_power(self) -> None:
        for device in self._devices:
            device.cut_power()

    def _wait_for(self, moment: str) -> None:
        if self._is_durable and moment != "soon after the boot":
            eventually(self._journal_count, "a journal")
        for device in self._devices:
            device.set_delay(CUT_FLUSH_MS)
        time.sleep(self._random.uniform(*RUSH_S))
        if moment == "after a kill":
            self._random.choice(self._processes()[-NODES:]).kill()
        elif moment == "after a move":
            self._move_clicks()
        time.sleep(EVENT_S_MAX * self._random.random() ** 2)

    def _move_clicks(self) -> None:
        """Remove the leader's replica of a partition, or give the partition all replicas again."""
        admin = self._shop.admin
        state = admin.describe_topic("clicks").partitions[0]
        nodes = list(range(1, NODES + 1))
        if len(state.replicas) == NODES:
            nodes.remove(state.leader)
        topics = [{"name": "clicks", "partitions": [{"partition_index": 0, "replicas": nodes}]}]
        with WireClient(HOST, self._first_port, timeout_s=WAIT_S) as client:
            answer = client.request(ApiKey.ALTER_PARTITION_REASSIGNMENTS, {"topics": topics})
        result = answer.responses[0].partitions[0]
        assert not result.error_code, result.error_message

    def _journal_count(self) -> int:
        pattern = "shop/node-*/data/raftlog-journal/*.v*"
        return sum(len(list(device.path.glob(pattern))) for device in self._devices)

    def _processes(self) -> list[psutil.Process]:
        servers = [psutil.Process(each.pid) for each in self._servers if is_running(each)]
        return [*servers, *(child for server in servers for child in server.children())]

    def _start_cluster(self) -> None:
        home = self._devices[0].path / "shop"
        options = ["--no-console", f"--dir={home}", f"--base-port={self._first_port}"]
        command = raftlog_command("up", *options, *self._flush_options())
        self._start({self._directory / "up.log": command}, ready_text="durable:")

    def _flush_options(self) -> list[str]:
        return [] if self._is_durable else ["--no-durable"]

    def _start(self, commands: Mapping[Path, list[str]], *, ready_text: str) -> None:
        """Start the commands, each with its log. Wait until each has written `ready_text` again."""

        def is_ready() -> bool:
            for server, log in zip(self._servers, commands, strict=True):
                assert is_running(server), f"a server has ended: {last_line_of(log)}"
            # Until all nodes have registered again, the ISRs may be those from before the cut.
            if any(log.read_text().count(ready_text) == before[log] for log in commands):
                return False
            topics = self._shop.admin.list_topics(internal=True)
            return not any(topic.under_replicated for topic in topics)

        for log in commands:
            log.touch()
        before = {log: log.read_text().count(ready_text) for log in commands}
        self._servers = [
            start_process(command, log, variables=self._variables)
            for log, command in commands.items()
        ]
        eventually(is_ready, "the cluster", ignoring=ClientError)

    def _keep_selling(self) -> None:
        """Each order must get one invoice. A half transaction would break that."""
        self._shop.customers.order(5)
        self._shop.settle()


class MachinesTrial(DeviceTrial):
    """Three nodes of `quorum init`, each with its own device. All lose power at once."""

    device_count = NODES

    def _start_cluster(self) -> None:
        homes = {
            node_id: device.path / "shop" / f"node-{node_id}"
            for node_id, device in enumerate(self._devices, 1)
        }
        if not self._servers:
            self._prepare(homes)
        commands = {
            self._directory / f"node-{node_id}.log": raftlog_command("start", "-c", str(home))
            for node_id, home in homes.items()
        }
        self._start(commands, ready_text="the controller unfenced this broker")

    def _prepare(self, homes: Mapping[int, Path]) -> None:
        first = self._first_port - 1
        voters = ",".join(f"{node_id}@{HOST}:{first + NODES + node_id}" for node_id in homes)
        cluster_id = new_kafka_id()
        for node_id, home in homes.items():
            options = (
                f"--node-id={node_id}",
                f"--voters={voters}",
                f"--cluster-id={cluster_id}",
                f"--listener={HOST}:{first + node_id}",
                f"--set=metrics.listener={HOST}:{first + 2 * NODES + node_id}",
                f"--dir={home}",
            )
            command = raftlog_command("quorum", "init", *options, *self._flush_options())
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
