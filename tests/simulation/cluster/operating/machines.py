"""A simulated cluster whose machines can be replaced, and whose disks can be taken out.

What the base classes call a node id is the number of a machine here. Machine 3 is the first one of
node 3, and 13 and 23 are later ones.
"""

from __future__ import annotations

import contextlib
import random
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Final

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.node.core.metadata.features import MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage, Partition
from raftlog.node.server.node import Node
from raftlog.node.storage.side_files import inventory
from raftlog.node.storage.side_files.checkpoints import META_PROPERTIES, MetaProperties
from raftlog.testing.simulation.cluster import CLUSTER_ID, rack_of
from raftlog.testing.simulation.virtual_time import VirtualClock
from tests.simulation.cluster.disks import CaselessMounts, Disk, Mounts
from tests.simulation.cluster.fragile import DiskFault, FragileCluster, of_all
from tests.simulation.cluster.operating.losses import Losses, Place
from tests.simulation.cluster.operating.plans import OperatorPlan
from tests.simulation.cluster.operating.segments import Content, content_of

# The log directories of each machine. A controller has its metadata log in the first one.
MOUNTS: Final = ("/a", "/b")
METADATA_LOG: Final = "__cluster_metadata-0"
GENERATION: Final = 10


def node_of(machine: int) -> int:
    return machine % GENERATION


class Machines(FragileCluster):
    """`node_ids` are the machines in service, one for each node."""

    disks: dict[int, Mounts]  # type: ignore[assignment]

    def __init__(self, plan: OperatorPlan, settings: dict[str, str]) -> None:
        super().__init__(
            nodes=plan.nodes,
            voters=plan.voters,
            seed=plan.seed,
            drifts=plan.drifts,
            settings=settings,
        )
        self._plan = plan
        self._ports = dict(self._ports)
        self.losses = Losses(self.contents, self._replicas, lambda: self.store.objects)
        self.losses.are_tiered = plan.local_bytes is not None
        self.log_dirs: dict[int, tuple[str, ...]] = {}
        # Disks that are not mounted now, by their machine and mount point.
        self.shelf: dict[tuple[int, str], Disk] = {}
        # Of disks that are mounted in another machine.
        self.owners: dict[tuple[int, str], int] = {}
        # Machines whose disks count as destroyed. A process may still run there.
        self.given_up: set[int] = set()
        # Machines whose node has a reason to refuse its start, or to stop.
        self.may_end: set[int] = set()
        # Their node learns that only when it reaches another voter, which may be much later.
        self.with_stale_metadata: set[int] = set()
        # Their disk failed when it got a new log. After a restart, that log counts as gone.
        self.failed_to_create: set[int] = set()
        self.twins: list[int] = []  # Machines that were started with the id of a node that runs.
        # Why the latest process of a machine has ended by itself.
        self.last_words: dict[int, str] = {}
        self._new: set[int] = set()  # Machines that have not opened their disks yet.
        self._pauses: Counter[str] = Counter()
        for machine in self.node_ids:
            self._equip(machine)

    # --- what is there ----------------------------------------------------------------------------

    def machine_of(self, node_id: int) -> int:
        return self.node_ids[node_id - 1]

    def is_voter(self, machine: int) -> bool:
        return node_of(machine) <= self._plan.voters

    def bootstrap_ports(self) -> list[int]:
        return [
            ports[0]
            for machine, ports in self._ports.items()
            if machine in self.node_ids or machine in self.running
        ]

    def port_of(self, machine: int) -> int:
        return self._ports[machine][0]

    def machine_at(self, port: int) -> int | None:
        return next((machine for machine, ports in self._ports.items() if ports[0] == port), None)

    def places(self, image: MetadataImage | None = None) -> dict[Place, Partition]:
        """Return the partitions of this image or the newest one, except internal topics."""
        topics = [
            topic
            for name, topic in sorted((image or self.newest).topics.items())
            if not name.startswith("__")
        ]
        return {
            Place(topic.name, number, topic.topic_id): state
            for topic in topics
            for number, state in sorted(topic.partitions.items())
        }

    def is_committed_on_lost_disks(self, place: Place, value: bytes) -> bool:
        """True if machines that were given up are enough to acknowledge this record."""
        min_isr = int(self.newest.topic_configs(place.topic).get(MIN_ISR_CONFIG, "2"))
        if min_isr == 1:
            return True
        holders = {machine for machine in self.disks if self._holds(machine, place, value)}
        return len(holders) >= min_isr and holders <= self.given_up

    def _holds(self, machine: int, place: Place, value: bytes) -> bool:
        disks = (content_of(self.disks[machine].copy(mount).files) for mount in MOUNTS)
        return any(value in disk.logs.get((place.topic, place.partition), ()) for disk in disks)

    def leaders(self) -> list[int]:
        found = [
            one.leader
            for _, topic in sorted(self.newest.topics.items())
            for _, one in sorted(topic.partitions.items())
            if one.leader > 0
        ]
        machines = [*map(self.machine_of, found), self.active_controller()]
        return [
            machine
            for machine in self.node_ids
            for _ in range(machines.count(machine))
            if machine in self.running
        ]

    def is_current(self, machine: int) -> bool:
        node = self.nodes.get(machine)
        broker = self.newest.brokers.get(node_of(machine))
        lifecycle = None if node is None or node.broker is None else node.broker.lifecycle
        return (
            broker is not None
            and lifecycle is not None
            and lifecycle.broker_epoch == broker.epoch
            and not broker.fenced
        )

    def is_whole(self) -> bool:
        partitions = (
            partition
            for topic in self.newest.topics.values()
            for partition in topic.partitions.values()
        )
        are_up = all(
            self.is_ready(machine) and self.is_current(machine) for machine in self.node_ids
        )
        return are_up and all(
            partition.leader > 0 and len(partition.isr) == len(partition.replicas)
            for partition in partitions
        )

    def has_its_vote(self, machine: int) -> bool:
        """False while a controller is not ready, or still fetches a lost metadata log."""
        if not self.is_ready(machine):
            return False
        controller = self.nodes[machine].controller
        return controller is None or not controller.quorum._identity.has_lost_log

    def contents(self) -> Iterator[tuple[int, Content]]:
        for machine, files in self.disks.items():
            for mount in () if machine in self.given_up else MOUNTS:
                yield (
                    node_of(self.owners.get((machine, mount), machine)),
                    content_of(files.copy(mount).files),
                )
        yield from (
            (node_of(machine), content_of(disk.files)) for (machine, _), disk in self.shelf.items()
        )

    def _replicas(self, topic: str, partition: int) -> tuple[int, ...]:
        known = self.newest.topics.get(topic)
        return () if known is None else known.partitions[partition].replicas

    # --- what the operator does -------------------------------------------------------------------

    def add_machine(self, node_id: int) -> int:
        """Return a new machine for this node, with empty disks and its own address."""
        machine = max(known for known in self.disks if node_of(known) == node_id) + GENERATION
        self.clocks[machine] = VirtualClock(self.loop)
        self._life_count[machine] = 0
        self._ports[machine] = (
            self.network.reserve_port(),
            self._ports[self.machine_of(node_id)][1],
        )
        self._equip(machine)
        return machine

    def _equip(self, machine: int) -> None:
        kind = CaselessMounts if self._plan.ignores_case else Mounts
        self.disks[machine] = (
            self._windows_disk(machine)
            if self._plan.windows
            else kind(wall_ms=self.clocks[machine].wall_ms)
        )
        self.disks[machine].on_operation = partial(self._look, machine)
        self.log_dirs[machine] = MOUNTS
        self._new.add(machine)

    def give_up(self, machine: int) -> None:
        self.note(f"the disks of machine {machine} are given up")
        with self.losses.destroying():
            self.given_up.add(machine)
        self.may_end.add(machine)

    def replace(self, machine: int) -> int:
        """Put a new machine in the place of one that was given up, and return it.

        A new controller takes over the address of the old one.
        """
        successor = self.add_machine(node_of(machine))
        self.note(f"machine {successor} replaces machine {machine}")
        self.node_ids[node_of(machine) - 1] = successor
        self.voters = self.node_ids[: self._plan.voters]
        self.network._listeners.pop(self._ports[machine][1], None)
        return successor

    def change_address(self, machine: int, *, of_controller: bool) -> None:
        self._ports[machine] = (
            self.network.reserve_port(),
            self.network.reserve_port() if of_controller else self._ports[machine][1],
        )

    def accept_disk(self, machine: int, mount: str) -> None:
        """Do what `raftlog disk accept` does. Raises StorageError."""
        self.note(f"the operator accepts {mount} of machine {machine}")
        inventory.accept(self.disks[machine], mount)

    def prepare_disk(self, machine: int, mount: str) -> None:
        """Do what `raftlog quorum init` does with an empty directory. Raises StorageError."""
        self.note(f"the operator prepares {mount} of machine {machine}")
        directory_id = uuid.UUID(
            int=random.Random(f"{self.seed} {machine} {self.loop.time()}").getrandbits(128),
            version=4,
        )
        self.disks[machine].replace(
            f"{mount}/{META_PROPERTIES}",
            MetaProperties(CLUSTER_ID, node_of(machine), directory_id).format(),
        )

    def remove_metadata_log(self, machine: int, mount: str) -> None:
        """Raises StorageError."""
        self.note(f"the operator removes the metadata log in {mount} of machine {machine}")
        self.disks[machine].remove_tree(f"{mount}/{METADATA_LOG}")
        self.disks[machine].sync_directory(mount)

    def fetch_metadata_log(self, machine: int, mount: str) -> None:
        """Move the metadata log to the first directory, where the operator's events expect it.

        Raises StorageError.
        """
        self.note(
            f"the operator copies the metadata log in {mount} of machine {machine} to {MOUNTS[0]}"
        )
        files = self.disks[machine]
        source = f"{mount}/{METADATA_LOG}"
        target = f"{MOUNTS[0]}/{METADATA_LOG}"
        files.make_directory(target)
        for name in files.list(source):
            files.replace(f"{target}/{name}", files.read(f"{source}/{name}"))
        files.sync_directory(MOUNTS[0])
        self.remove_metadata_log(machine, mount)

    def lacks_logs(self, machine: int) -> bool:
        """True if a running node keeps replicas offline because their logs are gone."""
        node = self.nodes.get(machine)
        return (
            node is not None
            and node.broker is not None
            and bool(node.broker.replicas.missing.names)
        )

    @contextlib.contextmanager
    def losing_power(self, machine: int, *, operations: int) -> Iterator[None]:
        """Cut the power of a machine without a running node at the body's n-th file operation."""
        files = self.disks[machine]
        counted = count(1)

        def look(operation: str, path: str) -> None:
            if next(counted) >= operations:
                raise StorageError(f"can't {operation} {path}: the power is gone")

        hook = files.on_operation
        files.on_operation = look
        yield
        files.on_operation = hook
        if next(counted) > operations:
            self.note(f"machine {machine} loses power")
            with self.losses.destroying(only_unsynced=self._plan.durable):
                files.crash(random.Random(f"crash {self.seed} {machine} {self.loop.time()}"))

    # --- processes --------------------------------------------------------------------------------

    def start(self, machine: int) -> None:
        self.last_words.pop(machine, None)
        super().start(machine)

    def pause(self, machine: int) -> Callable[[], None]:
        """Freeze a process until all faults that froze it are over."""
        owner = self._owner(machine)
        resume = super().pause(machine)
        self._pauses[owner] += 1

        def resume_if_last() -> None:
            self._pauses[owner] -= 1
            if not self._pauses[owner]:
                resume()

        return resume_if_last

    def wake_all(self) -> None:
        """Let frozen processes run, so that the simulation can end."""
        for owner in self._pauses:
            self.loop.resume(owner)

    def _new_node(self, machine: int, environment: Environment) -> Node:
        """As `raftlog start` does, a node gets no cluster id once its disks are prepared."""
        return Node(
            self._settings_of(machine),
            environment,
            cluster_id=CLUSTER_ID if machine in self._new else None,
        )

    def _image_seen(self, machine: int, image: MetadataImage) -> None:
        self._new.discard(machine)
        super()._image_seen(machine, image)

    def _settings_of(self, machine: int) -> Settings:
        broker_port, controller_port = self._ports[machine]
        own = {
            "node.id": str(node_of(machine)),
            "process.roles": "broker,controller" if self.is_voter(machine) else "broker",
            "listeners": f"PLAINTEXT://127.0.0.1:{broker_port}"
            + (f",CONTROLLER://127.0.0.1:{controller_port}" if self.is_voter(machine) else ""),
            "controller.quorum.voters": ",".join(
                f"{node_of(voter)}@127.0.0.1:{self._ports[voter][1]}" for voter in self.voters
            ),
            "log.dirs": ",".join(self.log_dirs[machine]),
            "broker.rack": rack_of(node_of(machine)),
        }
        return load(overrides={**self._settings, **own})

    async def _ended(self, machine: int, node: Node, reason: str, *, is_started: bool) -> None:
        disk = self.disk_faults.get(machine)
        if isinstance(disk, DiskFault) and disk.struck and disk.reason in reason:
            await super()._ended(machine, node, reason, is_started=is_started)
            return
        self.note(f"node {machine} ends: {reason}")
        if machine in self.with_stale_metadata and "knows a newer metadata log" in reason:
            self.may_end.add(machine)
        if any(
            f"has registered as broker {node_of(machine)}, at 127.0.0.1:{self.port_of(twin)}."
            in reason
            for twin in self.twins
        ):
            # Without a quorum, it learns that only after the twin is gone.
            self.may_end.add(machine)
        if machine not in self.may_end:
            self.failures.append(f"node failed: {machine} at {self.loop.time():.3f} s: {reason}")
        await self._exit(machine, node, is_started=is_started)
        self.last_words[machine] = reason

    def _crash(self, machine: int, *, lost: Callable[[str], bool] | None) -> Node | None:
        with (
            self.losses.destroying(only_unsynced=self._plan.durable)
            if lost is of_all
            else contextlib.nullcontext()
        ):
            return super()._crash(machine, lost=lost)
