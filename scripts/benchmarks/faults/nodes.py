"""The nodes of a trial: raftlog's or Apache Kafka's, on the same kind of disk."""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from clusters.imitated_device import HANG_MS, ImitatedDevice
from clusters.kafka_cluster import format_storage, server_command

from raftlog.ops.chaos.cluster import ChaosCluster
from raftlog.ops.local.files.node_files import CONFIG_FILE, cluster_settings
from raftlog.ops.local.up.supervisor import NodeProcess

BLOCK_BYTES: Final = 4096
LEFT_BYTES_MAX: Final = 1 << 20  # A disk with no more free space than this counts as full.
HUNG_AFTER_S: Final = 2.0
# The load is light, and the optimizing compiler would take the cores of other trials for minutes.
QUICK_COMPILER: Final = "-XX:TieredStopAtLevel=1"


class Foreign(NodeProcess):
    """A process whose arguments are its whole command."""

    def command(self) -> Sequence[str]:
        return self.arguments


class DeviceEvidence:
    """The counters by which a chaos run proves the faults of a disk, read from the kernel."""

    def __init__(self, device: ImitatedDevice) -> None:
        self.device = device
        self.delay_s = 0.0
        self._flushes = 0
        self._waiting_since_s = time.monotonic()
        self._held = 0

    @property
    def held_flushes(self) -> int:
        """Grows whenever the device has been busy for most of the delay, without ending a flush."""
        counters = self.device.counters()
        now_s = time.monotonic()
        if not self.delay_s or not counters.in_flight or counters.flushes != self._flushes:
            self._flushes = counters.flushes
            self._waiting_since_s = now_s
        self._held += now_s - self._waiting_since_s > min(self.delay_s / 2, HUNG_AFTER_S)
        return self._held

    held_record_flushes = held_flushes  # All files of the node are on the device.

    @property
    def shortages(self) -> int:
        return int(shutil.disk_usage(self.device.path).free <= LEFT_BYTES_MAX)


class RaftlogNodes(ChaosCluster):
    """Chaos can't inject disk faults into a JVM, so both systems use simulated devices."""

    disks: dict[int, Any]

    def __init__(self, count: int, *, wraps_disks: bool, **options: Any) -> None:
        self._has_devices = wraps_disks
        super().__init__(count, **options)

    def install(self, node_id: int, node: Path, *, client: str, cluster_id: str) -> NodeProcess:
        if self._has_devices:
            device = ImitatedDevice(node)
            self.disks[node_id] = DeviceEvidence(device)
            (device.path / "data").mkdir()
            self.data(node_id).symlink_to(device.path / "data")
        return self._install_broker(node_id, node, client=client, cluster_id=cluster_id)

    _install_broker = ChaosCluster.install

    def delay_flushes(self, node_id: int, delay_s: float) -> None:
        self.disks[node_id].delay_s = delay_s
        self.disks[node_id].device.set_delay(min(1000 * delay_s, HANG_MS))

    def take_space(self, node_id: int, *, spare_bytes: int) -> None:
        assert not spare_bytes
        _fill(self.disks[node_id].device.path / "filler")

    def relieve_disks(self) -> None:
        for node_id, disk in self.disks.items():
            self.delay_flushes(node_id, 0)
            (disk.device.path / "filler").unlink(missing_ok=True)

    def close(self) -> None:
        self.relieve_disks()  # A process that waits for a device can't even be killed.
        self.kill(self.nodes)  # Apache Kafka's last nodes would wait long for a controller.
        super().close()
        for disk in self.disks.values():
            disk.device.close()


class KafkaNodes(RaftlogNodes):
    def __init__(
        self, count: int, *, jars: str, settings: Mapping[str, str], **options: Any
    ) -> None:
        self._jars = jars
        # raftlog has these values without being told.
        needed = {**cluster_settings(count), "controller.listener.names": "CONTROLLER"}
        super().__init__(count, settings={**needed, **settings}, **options)

    def _install_broker(
        self, node_id: int, node: Path, *, client: str, cluster_id: str
    ) -> NodeProcess:
        format_storage(self._jars, node / CONFIG_FILE, cluster_id=cluster_id)
        command = server_command(self._jars, node / CONFIG_FILE, QUICK_COMPILER)
        return Foreign(node_id, client, command, node / "node.log")


def _fill(path: Path) -> None:
    """Grow a file until the file system refuses even one more block."""
    step_bytes = shutil.disk_usage(path.parent).free
    with path.open("wb") as file:
        while step_bytes >= BLOCK_BYTES:
            try:
                os.posix_fallocate(file.fileno(), path.stat().st_size, step_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                step_bytes //= 2
