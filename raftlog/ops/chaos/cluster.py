"""The cluster of a chaos run: node processes, and the faults of processes and disks.

Nodes can be killed and paused, and their disks can be filled and damaged. Every node but the spare
brokers is a broker and a controller. A node reaches the others through proxies (links.py) or
network namespaces (namespaces.py).
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.flushing import is_durable
from raftlog.base.ids import new_kafka_id
from raftlog.base.system.processes import (
    Process,
    has_been_paused,
    limit_files,
    set_paused,
    terminate,
)
from raftlog.base.text.lists import join_list
from raftlog.clients.children.processes import (
    is_running,
    kill_processes,
    stop_processes,
    tell_running,
    wait_for_end,
)
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    DATA_DIRECTORY,
    OF_ONE_NODE,
    node_settings,
    prepare_data_directory,
    write_properties,
)
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.supervisor import NodeProcess

from . import launcher
from .links import CLIENTS, CONTROLLER, HOST, REPLICATION, Links
from .namespaces import Namespaces, address_of
from .program.tap import Tap
from .starvation import Starvation

STOP_TIMEOUT_S: Final = 40.0
LOST: Final = ".lost"
RACK_AWARE: Final = "org.apache.kafka.common.replica.RackAwareReplicaSelector"
# For clients, brokers and controllers. With namespaces, each node has its own address.
NAMESPACE_PORTS: Final = (9092, 9094, 9093)
PORTS_PER_NODE: Final = 6  # With proxies: three listeners, and up to three proxies.
CONTROL_FILE: Final = "disk-faults"
# The settings that place a node in the run's network and directory. A scenario can't change them.
OWN_SETTINGS: Final = (OF_ONE_NODE - {"broker.machine"}) | {
    "controller.quorum.voters",
    "controller.quorum.bootstrap.servers",
    "controller.listener.names",
    "listener.security.protocol.map",
    "inter.broker.listener.name",
    "security.inter.broker.protocol",
    "allow.insecure.listeners",
}
RACK_SETTINGS: Final = frozenset({"broker.rack", "replica.selector.class"})


class Listeners(NamedTuple):
    host: str
    client: int
    internal: int
    controller: int
    program: int | None = None  # For the user's own program.

    def setting(self, *, is_controller: bool) -> str:
        """Return the value of `listeners` or `advertised.listeners`."""
        ports = {"PLAINTEXT": self.client, "INTERNAL": self.internal}
        if is_controller:
            ports["CONTROLLER"] = self.controller
        if self.program is not None:
            ports["PROGRAM"] = self.program
        return ",".join(f"{name}://{self.host}:{port}" for name, port in ports.items())


class _LaunchedNode(NodeProcess):
    """A node whose disk can have faults."""

    def command(self) -> Sequence[str]:
        control = self.log_path.with_name(CONTROL_FILE)
        return [self.python, "-P", launcher.__file__, str(control), *self.arguments]


class ChaosCluster:
    """Nodes 1 to `count` in a directory, and `spare` brokers that can join later.

    `close` stops them all.
    """

    def __init__(
        self,
        count: int,
        *,
        directory: Path,
        settings: Mapping[str, str],
        seed: int,
        in_namespaces: bool = False,
        in_racks: bool = False,
        former_python: str | None = None,
        spare: int = 0,
        wraps_disks: bool = False,
        has_client_proxies: bool = False,
        tap: Tap | None = None,
        tap_port: int | None = None,
    ) -> None:
        """Create the network and the files of the nodes, without starting them.

        With `in_racks`, each node is in a rack of its own, and consumers read from the replica in
        their rack. `former_python` is the Python of another release's environment. The nodes start
        with it until `set_release`.

        With `wraps_disks`, launcher.py starts the nodes, and `disks` controls their faults. With
        `has_client_proxies`, the links of clients can be cut without namespaces. Both cost time, so
        only the runs that need them have them.

        With a `tap`, each node gets a listener behind it, whose public ports begin at `tap_port`.
        Raises ClientError.
        """
        self.directory = directory
        self.rng = random.Random(seed)
        self.paused: set[int] = set()
        self._starvations: dict[int, Starvation] = {}
        self.disks: dict[int, launcher.Control] = {}
        self._wraps_disks = wraps_disks
        self._has_client_proxies = has_client_proxies
        self._settings = settings
        self._in_racks = in_racks
        self._former_python = former_python
        self._with_second_disk: set[int] = set()
        self._controllers = range(1, count + 1)
        self.spare = list(range(count + 1, count + 1 + spare))
        numbers = range(1, count + 1 + spare)
        self.links: Links | Namespaces
        if in_namespaces:
            self.links = self._make_namespaces(numbers, seed)
        else:
            self.links = self._make_proxies(numbers, seed)
            if tap is not None:
                self._add_tap(self.links, tap, tap_port)
        self._cluster_id = new_kafka_id()
        self.nodes = {i: self._prepare(i) for i in self._controllers}
        if former_python is not None:
            for i in self.nodes:
                self.set_release(i, is_former=True)

    def add(self, node_ids: Iterable[int]) -> None:
        """Let spare brokers join. They still have to be started."""
        self.nodes |= {node_id: self._prepare(node_id) for node_id in node_ids}

    def remove(self, node_id: int) -> None:
        """Forget a node that has stopped, and delete its data."""
        del self.nodes[node_id]
        shutil.rmtree(self.data(node_id))

    def renew(self, node_id: int) -> None:
        """Prepare a stopped node as on a new machine with two empty disks.

        This deletes the node's data, and accepts the loss of its logs.
        """
        from raftlog.ops.datadir import disks

        shutil.rmtree(self.data(node_id))
        shutil.rmtree(self.second_disk(node_id), ignore_errors=True)
        self._with_second_disk.add(node_id)
        self._prepare(node_id)
        disks.accept(str(self.data(node_id)))

    def lose_second_disk(self, node_id: int) -> None:
        """Remove the second log directory of a node that may be running. Raises ClientError."""
        if node_id not in self._with_second_disk:
            raise ClientError(f"node {node_id} has one disk; a replaced node has two")
        self.second_disk(node_id).rename(self.lost_disk(node_id))

    def bring_disks_back(self) -> list[int]:
        """Put removed log directories back.

        Returns their nodes, which use them after the next start.
        """
        lost = [
            node_id
            for node_id in sorted(self._with_second_disk)
            if self.lost_disk(node_id).exists()
        ]
        for node_id in lost:
            self.lost_disk(node_id).rename(self.second_disk(node_id))
        return lost

    def _make_proxies(self, numbers: Sequence[int], seed: int) -> Links:
        """Give each node its own loopback ports, and a proxy for each listener that nodes use."""
        links = Links(seed=seed)
        ports = iter(free_ports(PORTS_PER_NODE * len(numbers)))
        self._listeners = {
            i: Listeners(HOST, next(ports), next(ports), next(ports)) for i in numbers
        }
        self._advertised = {
            i: listeners._replace(internal=next(ports), controller=next(ports))
            for i, listeners in self._listeners.items()
        }
        for i, real in self._listeners.items():
            proxy = self._advertised[i]
            links.listen(port=proxy.internal, target_port=real.internal, target=i, kind=REPLICATION)
            links.listen(
                port=proxy.controller, target_port=real.controller, target=i, kind=CONTROLLER
            )
            if self._has_client_proxies:
                port = next(ports)
                self._advertised[i] = proxy._replace(client=port)
                links.listen(port=port, target_port=real.client, target=i, kind=CLIENTS)
        return links

    def _add_tap(self, links: Links, tap: Tap, first_port: int | None) -> None:
        for i, listeners in self._listeners.items():
            public, proxied, real = free_ports(3)
            public = public if first_port is None else first_port + i - 1
            self._listeners[i] = listeners._replace(program=real)
            self._advertised[i] = self._advertised[i]._replace(program=public)
            if self._has_client_proxies:  # A machine also vanishes for the program.
                links.listen(port=proxied, target_port=real, target=i, kind=CLIENTS)
            try:
                links.accept(
                    public, partial(tap.serve, port=proxied if self._has_client_proxies else real)
                )
            except OSError as error:
                links.close()
                advice = "stop the program that has it, or choose another --base-port"
                if isinstance(error, PermissionError):
                    advice = "choose a --base-port above 1023"
                raise ClientError(
                    f"can't listen on port {public}: {os.strerror(error.errno or 0)}; {advice}"
                ) from None

    def _make_namespaces(self, numbers: Sequence[int], seed: int) -> Namespaces:
        """Give each node its own address."""
        self._listeners = {i: Listeners(address_of(i), *NAMESPACE_PORTS) for i in numbers}
        self._advertised = self._listeners
        _, broker_port, controller_port = NAMESPACE_PORTS
        return Namespaces(
            numbers, controller_port=controller_port, broker_port=broker_port, seed=seed
        )

    def _prepare(self, node_id: int) -> NodeProcess:
        """Write the configuration of a node, and format its data directory."""
        node = self.directory / f"node-{node_id}"
        listeners = self._listeners[node_id]
        client = f"{listeners.host}:{listeners.client}"
        is_controller = node_id in self._controllers
        more = {
            **self._settings,
            **(
                {"broker.rack": rack_of(node_id), "replica.selector.class": RACK_AWARE}
                if self._in_racks
                else {}
            ),
            "listeners": listeners.setting(is_controller=is_controller),
            "advertised.listeners": self._advertised[node_id].setting(is_controller=is_controller),
            "listener.security.protocol.map": (
                "PLAINTEXT:PLAINTEXT,INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT,PROGRAM:PLAINTEXT"
            ),
            "inter.broker.listener.name": "INTERNAL",
            "allow.insecure.listeners": "true",  # Network namespaces have addresses of their own.
        }
        if node_id in self._with_second_disk:
            more["log.dirs"] = join_list([self.data(node_id), self.second_disk(node_id)])
        pairs = node_settings(
            node_id=node_id,
            voters=",".join(
                f"{j}@{self._advertised[j].host}:{self._advertised[j].controller}"
                for j in self._controllers
            ),
            listener=client,
            data=self.data(node_id),
            more=more,
        )
        write_properties(node / CONFIG_FILE, pairs, heading=f"Node {node_id} of a chaos run.")
        return self.install(node_id, node, client=client, cluster_id=self._cluster_id)

    def install(self, node_id: int, node: Path, *, client: str, cluster_id: str) -> NodeProcess:
        """Format the data of a node whose directory has its configuration, and return its process.

        A subclass can run another broker, or give the node another disk.
        """
        prepare_data_directory(self.data(node_id), cluster_id=cluster_id, node_id=node_id)
        if self._wraps_disks:
            self.disks[node_id] = launcher.open_control(node / CONTROL_FILE)
        kind = _LaunchedNode if self._wraps_disks else NodeProcess
        return kind(node_id, client, ["start", "-c", str(node / CONFIG_FILE)], node / "node.log")

    @property
    def is_durable(self) -> bool:
        return is_durable(self._settings)

    def delay_flushes(self, node_id: int, delay_s: float) -> None:
        self.disks[node_id].flush_delay_s = delay_s

    def take_space(self, node_id: int, *, spare_bytes: int) -> None:
        self.disks[node_id].free_bytes = spare_bytes
        self.disks[node_id].is_full = True

    def shrink_disk(self, node_id: int, *, size_bytes: int, free_bytes: int) -> None:
        """Give a node a small disk, of which its own files and those of others leave this much."""
        disk = self.disks[node_id]
        disk.room_bytes = launcher.used_bytes(self.data(node_id).parent) + free_bytes
        disk.size_bytes = size_bytes
        self.take_space(node_id, spare_bytes=free_bytes)

    def free_bytes(self, node_id: int) -> int:
        """Return the free space of a disk after `shrink_disk`."""
        room_bytes: int = self.disks[node_id].room_bytes
        return room_bytes - launcher.used_bytes(self.data(node_id).parent)

    def relieve_disks(self) -> None:
        """End what `delay_flushes`, `take_space` and `shrink_disk` have begun."""
        for disk in self.disks.values():
            disk.flush_delay_s = 0.0
            disk.is_full = False
            disk.size_bytes = 0

    def data(self, node_id: int) -> Path:
        return self.directory / f"node-{node_id}" / DATA_DIRECTORY

    def second_disk(self, node_id: int) -> Path:
        return self.data(node_id).with_name("data-2")

    def lost_disk(self, node_id: int) -> Path:
        """Where the second log directory is while it has failed."""
        return self.second_disk(node_id).with_suffix(LOST)

    def segments(self, node_id: int) -> list[Path]:
        """The segment files of all logs of a node."""
        disks = (self.data(node_id), self.second_disk(node_id))
        return [path for disk in disks for path in disk.glob("*/*.log")]

    @property
    def addresses(self) -> dict[int, tuple[str, int]]:
        return {
            node_id: (listeners.host, listeners.client)
            for node_id, listeners in self._listeners.items()
        }

    @property
    def bootstrap_servers(self) -> str:
        return ",".join(
            f"{listeners.host}:{listeners.client}"
            for node_id, listeners in self._advertised.items()
            if node_id in self._controllers
        )

    @property
    def program_servers(self) -> str:
        return ",".join(f"{HOST}:{self._advertised[i].program}" for i in self._controllers)

    def is_running(self, node_id: int) -> bool:
        return is_running(self.nodes[node_id].process)

    @property
    def down(self) -> set[int]:
        return {node_id for node_id in self.nodes if not self.is_running(node_id)}

    def start(self, node_ids: Iterable[int]) -> None:
        for node_id in node_ids:
            if not self.is_running(node_id):
                with (
                    self.links.inside(node_id)
                    if isinstance(self.links, Namespaces)
                    else contextlib.nullcontext()
                ):
                    self.nodes[node_id].start(now_s=time.monotonic())

    @property
    def has_former_release(self) -> bool:
        return self._former_python is not None

    def set_release(self, node_id: int, *, is_former: bool) -> None:
        """Choose the release with which a node starts next.

        Raises ClientError if the run has no former one.
        """
        if self._former_python is None:
            raise ClientError("no other release was given with --upgrade-from")
        self.nodes[node_id].python = self._former_python if is_former else sys.executable

    def runs_release(self, node_id: int, *, is_former: bool) -> bool:
        process = self.nodes[node_id].process
        if not is_running(process) or not isinstance(process.args, list):
            return False
        # On Windows, this release is started with the real Python behind that of its environment.
        is_same_python = self._former_python == sys.executable
        return is_same_python or (process.args[0] == self._former_python) == is_former

    def kill(self, node_ids: Iterable[int]) -> None:
        """Send SIGKILL to all of them, then wait until they have ended."""
        node_ids = list(node_ids)
        kill_processes(self._processes(node_ids))
        self.paused -= set(node_ids)

    def stop(self, node_ids: Iterable[int]) -> None:
        """Send SIGTERM, then wait. Raises ClientError if one does not end."""
        node_ids = list(node_ids)
        signalled = tell_running(self._processes(node_ids), terminate)
        wait_for_end(signalled, timeout_s=STOP_TIMEOUT_S)
        self.paused -= set(node_ids) & self.down
        if left := [node_id for node_id in node_ids if self.is_running(node_id)]:
            raise ClientError(f"node {left[0]} did not end within {STOP_TIMEOUT_S:.0f} s")

    def pause(self, node_ids: Iterable[int]) -> None:
        node_ids = list(node_ids)
        self.paused |= set(node_ids)
        tell_running(self._processes(node_ids), lambda process: set_paused(process, True))

    def has_been_paused(self, node_id: int) -> bool:
        """True if the system reports that the node was suspended. It reports each pause once."""
        process = self.nodes[node_id].process
        return is_running(process) and has_been_paused(process)

    def resume(self, node_ids: Iterable[int]) -> None:
        node_ids = list(node_ids)
        tell_running(self._processes(node_ids), lambda process: set_paused(process, False))
        self.paused -= set(node_ids)

    def starve(self, node_id: int, *, pause_s: float) -> None:
        process = self.nodes[node_id].process
        if is_running(process) and node_id not in self._starvations:
            self._starvations[node_id] = Starvation(process, pause_s=pause_s)

    def end_starvation(self) -> list[int]:
        """Let all starved nodes run normally, and return them."""
        node_ids = sorted(self._starvations)
        for node_id in node_ids:
            self._starvations.pop(node_id).end()
        return node_ids

    def fill_disk(self, node_id: int, *, spare_bytes: int) -> int:
        """Simulate a full disk by limiting the size of the node's files until it restarts.

        Returns the limit, which is the size of the largest segment plus `spare_bytes`.
        """
        process = self.nodes[node_id].process
        if not is_running(process):
            raise ClientError(f"node {node_id} is not running")
        # Only segments count, because index files have their full size from the start.
        log_sizes = (path.stat().st_size for path in self.data(node_id).rglob("*.log"))
        limit = max(log_sizes, default=0) + spare_bytes
        limit_files(process, limit)
        return limit

    def tear_writes(self, node_id: int) -> None:
        """Append a torn write to each log of a stopped node.

        A power cut leaves the logs like this if all finished writes were flushed.
        """
        for directory in sorted(
            (*self.data(node_id).glob("*-*/"), *self.second_disk(node_id).glob("*-*/"))
        ):
            if segments := sorted(directory.glob("*.log")):
                _append_garbage(segments[-1], self.rng)

    def damage(self, node_id: int) -> list[str]:
        """Damage files of a stopped node as a power loss could: only data that was not fsynced.

        Returns a line for each file.
        """
        if self.is_running(node_id):
            raise ClientError(f"node {node_id} is running")
        synced = recovery_points(self.data(node_id))
        done = []
        for directory in sorted(path for path in self.data(node_id).iterdir() if path.is_dir()):
            segments = sorted(directory.glob("*.log"))
            if not segments:
                continue
            newest = segments[-1]
            if directory.name.startswith("__cluster_metadata"):
                # All its entries were fsynced, so only a partial entry at the end is possible.
                _append_garbage(newest, self.rng)
                done.append(f"{directory.name}: garbage after the end")
            # Damage the last segment only if the checkpoint covers none of its records.
            elif synced.get(directory.name, 0) <= int(newest.stem):
                done.append(f"{directory.name}: {_damage_end(newest, self.rng)}")
        return done

    def close(self) -> None:
        """Stop all nodes, and kill those that do not stop in time."""
        self.end_starvation()
        self.resume(list(self.paused))
        self.relieve_disks()
        self.links.heal()  # A node that is cut off would wait long for the controller.
        stop_processes(self._processes(self.nodes), timeout_s=STOP_TIMEOUT_S)
        self.links.close()

    def _processes(self, node_ids: Iterable[int]) -> list[Process | None]:
        return [self.nodes[node_id].process for node_id in node_ids]


def rack_of(node_id: int) -> str:
    return f"rack-{node_id}"


def recovery_points(data: Path) -> dict[str, int]:
    """Return the offset up to which each log was fsynced, by partition directory."""
    return stored_offsets(data / "recovery-point-offset-checkpoint")


def stored_offsets(checkpoint: Path) -> dict[str, int]:
    """The offsets in a checkpoint, by partition directory. There are none if it is missing."""
    try:
        # The first two lines are the version and the number of entries.
        lines = checkpoint.read_text(encoding="utf-8").splitlines()[2:]
    except OSError:
        return {}
    parts = (line.split() for line in lines)
    return {f"{topic}-{partition}": int(offset) for topic, partition, offset in parts}


def _append_garbage(path: Path, rng: random.Random) -> None:
    with path.open("ab") as file:
        file.write(rng.randbytes(rng.randint(1, 3000)))


def _damage_end(path: Path, rng: random.Random) -> str:
    """Cut, overwrite or extend the end of a file. Returns a description."""
    size = path.stat().st_size
    kind = rng.choice(("cut", "overwritten", "garbage"))
    if kind == "garbage" or size < 2:
        _append_garbage(path, rng)
        return "garbage after the end"
    length = rng.randint(1, min(size, 20_000))
    with path.open("r+b") as file:
        if kind == "cut":
            file.truncate(size - length)
        else:
            file.seek(size - length)
            file.write(rng.randbytes(length))
    return f"last {length} bytes {kind}"
