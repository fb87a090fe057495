"""A simulated cluster whose disks fail, and whose machines lose power.

It also tells how whole it is, and what has gone wrong.
"""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.broker.repair.history import SCRUB_FILE
from raftlog.node.core.metadata.features import MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection_budget import ConnectionBudget
from raftlog.node.quorum.membership import missing
from raftlog.node.server.clock.saved_time import CLOCK_FILE
from raftlog.node.server.node import Node
from raftlog.node.storage.side_files.write_times import WRITE_TIMES_FILE
from raftlog.testing.simulation.cluster import LOOK_EVERY_S, SimulatedCluster
from tests.simulation.cluster.logged import BROKEN, DEAD_DISK
from tests.simulation.cluster.windows import WindowsMounts

METADATA_DIRECTORY: Final = "/__cluster_metadata-0/"
FAIL_LINE_CHARACTERS_MAX: Final = 400
# A node continues if it can't write these files, and replaces them whole the next time.
HINT_FILES: Final = (missing.FILE, CLOCK_FILE, SCRUB_FILE, WRITE_TIMES_FILE)


@dataclass(slots=True)
class DiskFault:
    """Makes `operation` ("write" or "sync") fail with `reason`.

    `process` is the start task of the last process that met it. `paths` has the files on which it
    has failed in that process, other than HINT_FILES.
    """

    operation: str
    reason: str
    paths: list[str] = dataclasses.field(default_factory=list)
    process: asyncio.Task[None] | None = None

    @property
    def struck(self) -> bool:
        return bool(self.paths)

    def strike(self, process: asyncio.Task[None] | None, path: str) -> None:
        if process is not self.process:
            self.process = process
            self.paths.clear()
        self.paths.append(path)


@dataclass(slots=True)
class CrashPoint:
    """Kills the node before the `countdown`-th operation that `counts(operation, path)` accepts.

    Sets `crashed` then.
    """

    counts: Callable[[str, str], bool]
    countdown: int
    lost: Callable[[str], bool] | None  # The files that lose unsynced data; None: no file does.
    crashed: asyncio.Future[None]


def second_disk(node_id: int) -> str:
    """Return the node's second log directory."""
    return f"/second-{node_id}"


def of_metadata(path: str) -> bool:
    return METADATA_DIRECTORY in path


def of_all(_path: str) -> bool:
    return True


def writes_of_metadata(operation: str, path: str) -> bool:
    return operation in ("write", "sync") and of_metadata(path)


def swaps() -> Callable[[str, str], bool]:
    """Return a filter for the file operations that replace old segments with compacted ones.

    It matches from the next replacement on.
    """
    swapping: list[str] = []

    def counts(operation: str, path: str) -> bool:
        if not swapping and operation == "rename" and path.endswith(".log.swap"):
            swapping.append(path.rpartition("/")[0])
        return (
            bool(swapping)
            and operation in ("rename", "remove", "sync_directory")
            and path.startswith(swapping[0])
        )

    return counts


class FragileCluster(SimulatedCluster):
    """`failures` are the problems that no fault explains."""

    def __init__(
        self,
        *,
        drifts: tuple[float, ...] = (),
        has_second_disks: bool = False,
        windows: bool = False,
        machines: int = 0,
        **shape: Any,
    ) -> None:
        """With `has_second_disks`, each node has a second log directory, without the metadata log.

        For `windows`, see windows.py.

        With `machines`, the nodes take turns on so many machines, and have no racks.
        """
        super().__init__(**shape)
        # A client has asked to delete the records below these offsets, and does not repeat that.
        self.requested_starts: dict[TopicPartition, int] = {}
        self._machines = machines
        self._has_second_disks = has_second_disks
        # One of the node's log directories, which can't be used. The others work.
        self.failed_directories: dict[int, str] = {}
        for node_id, drift in zip(self.node_ids, drifts, strict=False):
            self.clocks[node_id].drift = drift
        if windows:
            self.disks.update({node_id: self._windows_disk(node_id) for node_id in self.node_ids})
        for node_id, disk in self.disks.items():
            disk.on_operation = partial(self._look, node_id)
        self.disk_faults: dict[int, DiskFault | CrashPoint] = {}
        self.connections_max: int | None = None  # For each node that starts from now on.
        # Fields of Settings, for the next starts of single nodes.
        self.own_settings: dict[int, dict[str, Any]] = {}
        self.failures: list[str] = []
        self.on_image: Callable[[int, MetadataImage], None] = lambda _node_id, _image: None
        self._has_new_image = asyncio.Event()
        self._ends: list[asyncio.Task[None]] = []
        self.loop.set_exception_handler(self._on_exception)

    def _windows_disk(self, node_id: int) -> WindowsMounts:
        rng = random.Random(f"{self.seed} scanner {node_id}")
        return WindowsMounts(
            rng=rng,
            now_s=self.loop.time,
            on_wait=partial(self._waited, node_id),
            wall_ms=self.clocks[node_id].wall_ms,
        )

    def _waited(self, node_id: int, operation: str, path: str) -> None:
        """A node may block while it starts, and where Raft must have written before it speaks."""
        if self.is_ready(node_id) and not of_metadata(path):
            self.failures.append(
                f"event loop held: at {self.loop.time():.3f} s node {node_id} waits for the "
                f"scanner to {operation} {path}"
            )

    def start(self, node_id: int) -> None:
        if isinstance(disk := self.disks[node_id], WindowsMounts):
            disk.end_process()
        super().start(node_id)

    def _new_node(self, node_id: int, environment: Environment) -> Node:
        if self.connections_max is not None:
            environment = dataclasses.replace(
                environment, connection_slots=ConnectionBudget(self.connections_max)
            )
        return super()._new_node(node_id, environment)

    # --- what is there ----------------------------------------------------------------------------

    def node_at(self, port: int) -> int:
        return next(node_id for node_id, ports in self._ports.items() if ports[0] == port)

    def machine_of(self, node_id: int) -> int:
        """Return the first node of a node's machine."""
        return (node_id - 1) % self._machines + 1 if self._machines else node_id

    def is_whole(self) -> bool:
        """True if all nodes run, are registered, and every ISR is complete."""
        image = self.newest
        return all(map(self.is_ready, self.node_ids)) and all(
            len(partition.isr) == len(partition.replicas)
            and all(self.is_current(node_id) for node_id in partition.replicas)
            for topic in image.topics.values()
            for partition in topic.partitions.values()
        )

    def is_expendable(self, node_id: int) -> bool:
        """True if other running nodes have this node's committed records, in each partition.

        With `min.insync.replicas` of at least 2 this may be an eligible leader replica: the ISR can
        have shrunk to this node. With 1 the node may have committed records alone.
        """
        image = self.newest
        for name, topic in image.topics.items():
            config = image.topic_configs(name).get(MIN_ISR_CONFIG) or image.broker_configs(
                node_id
            ).get(MIN_ISR_CONFIG, "1")
            for partition in topic.partitions.values():
                holders = {*partition.isr, *(partition.elr if int(config) > 1 else ())}
                if node_id in holders and not any(
                    self.is_ready(holder) and self.is_current(holder)
                    for holder in holders - {node_id}
                ):
                    return False
            if int(config) == 1 and not self._is_isr_settled():
                return False
        return True

    def _is_isr_settled(self) -> bool:
        """True if no leader is waiting for an ISR change.

        Such a change may be committed at any time.
        """
        brokers = [node.broker for _, node in sorted(self.nodes.items()) if node.broker is not None]
        return not any(
            hosted.leading is not None and hosted.leading.pending is not None
            for broker in brokers
            for hosted in broker.replicas._hosted
        )

    def is_current(self, node_id: int) -> bool:
        """True if the newest image has the registration of the running process."""
        node = self.nodes.get(node_id)
        broker = self.newest.brokers.get(node_id)
        lifecycle = None if node is None or node.broker is None else node.broker.lifecycle
        return (
            broker is not None and lifecycle is not None and lifecycle.broker_epoch == broker.epoch
        )

    def leads_in_failed_directory(self, node_id: int) -> bool:
        """True if the node is the leader of a partition whose log is in a failed directory.

        Only a replica that is used notices that.
        """
        node = self.nodes.get(node_id)
        if node is None or node.broker is None:
            return False
        offline = node.broker.replicas._hosted.offline
        return any(
            partition.leader == node_id
            for name in offline
            if (partition := self.newest.partition(name)) is not None
        )

    def outlives(self, disk: DiskFault) -> bool:
        """True if the process that met the fault still runs. Its successor need not stop."""
        return disk.process in self._starting.values()

    def continues_without(self, node_id: int, paths: list[str]) -> bool:
        """True if the node has taken the disks of all these files offline, and may run without.

        It needs one disk. A voter needs the first one, which has the metadata log.
        """
        logs = self.nodes[node_id].logs if self.is_ready(node_id) else None
        if logs is None:
            return False
        needed = logs.directories[:1] if node_id in self.voters else logs.directories
        has_needed_disk = any(directory.failure is None for directory in needed)
        offline = tuple(f"{directory.path}/" for directory in logs.offline)
        return has_needed_disk and all(f"{path}/".startswith(offline) for path in paths)

    def active_controller_port(self) -> int | None:
        """Return the port of the active controller's controller listener.

        A node that only believes to be active is skipped: it may not know the newest image yet.
        """
        knowing = (
            node_id
            for node_id, node in sorted(self.nodes.items())
            if node.is_active_controller and node.image.offset >= self.newest.offset
        )
        active = next(knowing, None)
        return None if active is None else self._ports[active][1]

    def active_controller(self) -> int | None:
        return next(
            (node_id for node_id, node in sorted(self.nodes.items()) if node.is_active_controller),
            None,
        )

    async def wait_until_whole(self) -> None:
        while not self.is_whole():  # noqa: ASYNC110 - no single event tells that the cluster is whole
            await asyncio.sleep(LOOK_EVERY_S)

    def _image_seen(self, node_id: int, image: MetadataImage) -> None:
        self.on_image(node_id, image)
        super()._image_seen(node_id, image)
        self._has_new_image.set()

    # --- failures ---------------------------------------------------------------------------------

    async def _ended(self, node_id: int, node: Node, reason: str, *, is_started: bool) -> None:
        """Stop a node that can't continue, as `server.run` does.

        This is a problem unless the simulation made its disk fail.
        """
        await super()._ended(node_id, node, reason, is_started=is_started)
        disk = self.disk_faults.get(node_id)
        if not isinstance(disk, DiskFault) or not disk.struck:
            self.failures.append(f"node failed: {node_id} at {self.loop.time():.3f} s: {reason}")
            return
        if "\n" in reason or disk.reason not in reason or len(reason) > FAIL_LINE_CHARACTERS_MAX:
            self.failures.append(
                f"unclear error: node {node_id} does not report the disk error in one line: "
                f"{reason!r}"
            )
        await self._exit(node_id, node, is_started=is_started)

    async def _exit(self, node_id: int, node: Node, *, is_started: bool) -> None:
        """End the process of a node that has failed."""
        if is_started:
            await node.stop()
        if self.nodes.get(node_id) is node:
            life = self._lives.pop(node_id)
            self.network.drop_node(node_id)
            life.die()
            del self.nodes[node_id], self._starting[node_id]

    async def kill(
        self, node_id: int, *, power_loss: bool = False, forgets_metadata: bool = False
    ) -> None:
        """Kill the process.

        With `power_loss` the disk also loses unsynced data, and peers are not notified.
        """
        if node_id in self._starting:
            if power_loss:
                lost = of_all
            elif forgets_metadata:
                lost = of_metadata
            else:
                lost = None
            node = self._crash(node_id, lost=lost)
            if node is not None:
                await node.kill()

    async def cut_power(self) -> None:
        """Cut the power of one machine with all nodes. Dead nodes lose their page cache, too."""
        for node_id in set(self.node_ids).difference(self.running):
            self.disks[node_id].crash(random.Random(f"cut {self.seed} {self._owner(node_id)}"))
        nodes = [self._crash(node_id, lost=of_all) for node_id in self.running]
        await asyncio.gather(*(node.kill() for node in nodes if node is not None))

    async def wait_for_election(self) -> None:
        """Return as soon as any node sees a new leader epoch of a partition."""

        def epochs() -> int:
            topics = self.newest.topics.values()
            return sum(each.leader_epoch for topic in topics for each in topic.partitions.values())

        before = epochs()
        while epochs() <= before:
            await self.wait_for_image()

    async def wait_for_image(self) -> None:
        self._has_new_image.clear()
        await self._has_new_image.wait()

    def _crash(self, node_id: int, *, lost: Callable[[str], bool] | None) -> Node | None:
        self.disk_faults.pop(node_id, None)
        node = self._cut_off(node_id, silently=lost is of_all)
        if lost is not None:
            self.disks[node_id].crash(
                random.Random(f"crash {self.seed} {self._owner(node_id)}"), lost=lost
            )
        return node

    def crash_at(
        self,
        node_id: int,
        counts: Callable[[str, str], bool],
        *,
        operations: int,
        lost: Callable[[str], bool] | None,
    ) -> asyncio.Future[None]:
        """Kill the node before the n-th matching file operation from now on.

        The future is done when that has happened. See CrashPoint.
        """
        crashed: asyncio.Future[None] = self.loop.create_future()
        if node_id not in self.disk_faults:
            self.disk_faults[node_id] = CrashPoint(counts, operations, lost, crashed)
        return crashed

    def _look(self, node_id: int, operation: str, path: str) -> None:
        disk = self.disk_faults.get(node_id)
        if isinstance(disk, CrashPoint):
            self._count_down(node_id, disk, operation, path)
        elif disk is not None and operation == disk.operation:
            if not path.removesuffix(".tmp").endswith(HINT_FILES):
                disk.strike(self._starting.get(node_id), path)
            raise StorageError(f"can't {operation} {path}: {disk.reason}")
        if node_id in self.failed_directories and path.startswith(
            self.failed_directories[node_id] + "/"
        ):
            raise StorageError(f"can't {operation} {path}: {BROKEN}")

    def _settings_of(self, node_id: int) -> Settings:
        settings = dataclasses.replace(
            super()._settings_of(node_id), **self.own_settings.get(node_id, {})
        )
        if self._machines:
            settings = dataclasses.replace(
                settings, broker_machine=f"machine-{self.machine_of(node_id)}", broker_rack=None
            )
        return (
            dataclasses.replace(settings, log_dirs=(*settings.log_dirs, second_disk(node_id)))
            if self._has_second_disks
            else settings
        )

    def _count_down(self, node_id: int, point: CrashPoint, operation: str, path: str) -> None:
        if node_id not in self._starting or not point.counts(operation, path):
            return
        point.countdown -= 1
        if point.countdown > 0:
            return
        self.note(f"node {node_id} crashes before it can {operation} {path}")
        node = self._crash(node_id, lost=point.lost)
        point.crashed.set_result(None)
        if node is not None:
            self._ends.append(self.loop.create_task(node.kill(), context=contextvars.Context()))
        raise StorageError(f"this node was killed: {path}")

    def _on_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if any(expected in str(error) for expected in DEAD_DISK):
            return
        self.failures.append(
            f"unhandled error: at {self.loop.time():.3f} s: {context['message']}: "
            f"{error!r} {context.get('task', '')}"
        )
