"""The faults of machines.py: those of one machine, and the controls, in which nothing should move.

Each fault measures its own effect below the nodes, at the switch or at the block device, and fails
its trial if that effect is missing.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from clusters.local_cluster import cpu_s
from clusters.separate_machines import ALL_KINDS

from benchmarks.fault_trial import Fault, Scene, both_ways
from raftlog.clients.children.processes import kill_processes, start_process
from raftlog.ops.chaos.links import CLIENTS, CLIENTS_NODE, Slowness
from raftlog.ops.chaos.starvation import RUN_S, Starvation

FLUSH_MS: Final = 300
PACKET_BYTES_MAX: Final = 1200
LOSS: Final = 0.1
DELAY_S: Final = 0.08
SLOW_LINK_S: Final = 0.15
STARVED_PAUSE_S: Final = 0.49
BUSY_PROCESSES: Final = 30
STALL_S: Final = 3
STALL_EVERY_S: Final = 15
TOPIC_S_MAX: Final = 90  # Until the topic that is created during a hang exists.
FLUSH_END_S: Final = 0.2  # The device ends a hung flush within this time after the repair.
BLOCK_BYTES: Final = 4096
LEFT_BYTES_MAX: Final = 1 << 20  # A disk with no more free space than this counts as filled.


@contextlib.contextmanager
def _lose_power(scene: Scene) -> Iterator[None]:
    """Drop all packets of the machine, so that nobody sees the resets of its dying process."""
    to_nodes = both_ways(scene.affected, scene.others)
    to_clients = both_ways(scene.affected, [CLIENTS_NODE])
    scene.switch.cut(to_nodes + to_clients, kinds=[*ALL_KINDS, CLIENTS])
    of_nodes = scene.switch.count(to_nodes)
    of_clients = scene.switch.count(to_clients)
    scene.cluster.kill(scene.affected)
    yield
    delivered = of_nodes.delivered + of_clients.delivered
    scene.switch.heal()
    scene.cluster.start(scene.affected)
    scene.prove(
        of_nodes.dropped() > 0 and of_clients.dropped() > 0 and delivered == 0,
        f"{of_nodes.dropped()} packets were dropped between nodes, and {of_clients.dropped()} "
        f"with clients; {delivered} passed",
    )


@contextlib.contextmanager
def _fill_disk(scene: Scene) -> Iterator[None]:
    disk = scene.devices[scene.affected].path
    filler = disk / "filler"
    _fill(filler)
    first_bytes = _free_bytes(disk)
    yield
    last_bytes = _free_bytes(disk)
    filler.unlink()
    scene.prove(
        first_bytes <= LEFT_BYTES_MAX,
        f"{first_bytes:,} bytes were free at first, and {last_bytes:,} at the end",
    )


def _fill(path: Path) -> None:
    """Grow a file until the file system refuses even one more block."""
    step_bytes = _free_bytes(path.parent)
    with path.open("wb") as file:
        while step_bytes >= BLOCK_BYTES:
            try:
                os.posix_fallocate(file.fileno(), path.stat().st_size, step_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                step_bytes //= 2


def _free_bytes(path: Path) -> int:
    space = os.statvfs(path)
    return space.f_bavail * space.f_frsize


@contextlib.contextmanager
def _hang_flushes(scene: Scene) -> Iterator[None]:
    device = scene.devices[scene.affected]
    before = device.counters()
    began_s = time.monotonic()
    device.hang()
    try:
        yield
    finally:
        device.set_delay(0)  # A process that waits for the device can't even be killed.
    length_s = time.monotonic() - began_s
    time.sleep(FLUSH_END_S)
    waited_s = (device.counters().flush_ms - before.flush_ms) / 1000
    scene.prove(waited_s > length_s / 2, f"a flush hung for {waited_s:.1f} s")


@contextlib.contextmanager
def _hang_flushes_and_create_topic(scene: Scene) -> Iterator[None]:
    """A change of the metadata makes each voter flush, even if the cluster is not durable."""

    def create() -> float:
        began_s = time.monotonic()
        scene.create_topic("new", partitions=1, timeout_s=TOPIC_S_MAX)
        return time.monotonic() - began_s

    with ThreadPoolExecutor(1) as pool, _hang_flushes(scene):
        creation = pool.submit(create)
        yield
    scene.proofs.append(f"the topic was created after {creation.result():.1f} s")


@contextlib.contextmanager
def _slow_flushes(scene: Scene, node_ids: Iterable[int]) -> Iterator[None]:
    devices = {node_id: scene.devices[node_id] for node_id in node_ids}
    before = {node_id: device.counters() for node_id, device in devices.items()}
    for device in devices.values():
        device.set_delay(FLUSH_MS)
    try:
        yield
        after = {node_id: device.counters() for node_id, device in devices.items()}
    finally:
        for device in devices.values():
            device.set_delay(0)
    for node_id in devices:
        flushes = after[node_id].flushes - before[node_id].flushes
        mean_ms = (after[node_id].flush_ms - before[node_id].flush_ms) / max(flushes, 1)
        measured = f"{flushes} flushes of node {node_id} took {mean_ms:.0f} ms each"
        scene.prove(mean_ms > FLUSH_MS / 2, measured)


@contextlib.contextmanager
def _stall_disk(scene: Scene) -> Iterator[None]:
    device = scene.devices[scene.affected]
    is_over = threading.Event()

    def stall() -> int:
        """Return the number of stalls in which a flush has waited."""
        felt = 0
        while not is_over.is_set():
            before = device.counters()
            device.hang()
            is_over.wait(STALL_S)
            device.set_delay(0)
            time.sleep(FLUSH_END_S)
            felt += device.counters().flush_ms - before.flush_ms > 1000 * STALL_S / 2
            is_over.wait(STALL_EVERY_S - STALL_S - FLUSH_END_S)
        return felt

    with ThreadPoolExecutor(1) as pool:
        stalls = pool.submit(stall)
        try:
            yield
        finally:
            is_over.set()
    scene.prove(stalls.result() > 0, f"a flush waited in {stalls.result()} of the stalls")


@contextlib.contextmanager
def _drop_large_packets(scene: Scene) -> Iterator[None]:
    pairs = both_ways(scene.affected, scene.others)
    traffic = scene.switch.count(pairs)
    scene.switch.limit_size(pairs, packet_bytes_max=PACKET_BYTES_MAX)
    yield
    scene.switch.heal()
    scene.prove(
        traffic.dropped() > 0 and traffic.delivered > 0,
        f"{traffic.dropped()} large packets were dropped, and {traffic.delivered} others passed",
    )


@contextlib.contextmanager
def _worsen_links(scene: Scene, slowness: Slowness, *, of_all: bool = True) -> Iterator[None]:
    pairs = [
        pair
        for pair in itertools.permutations(scene.cluster.nodes, 2)
        if of_all or scene.affected in pair
    ]
    scene.switch.slow(pairs, slowness, kinds=ALL_KINDS)
    traffic = scene.switch.count(pairs)
    yield
    dropped = traffic.dropped()
    packets = max(dropped + traffic.delivered, 1)
    delay_s = traffic.delay_s / max(traffic.delivered, 1)
    scene.switch.heal()
    scene.prove(
        dropped / packets >= slowness.loss / 2 and delay_s >= slowness.delay_s / 2,
        f"{dropped} of {packets} packets were dropped, and the others took {1000 * delay_s:.0f} ms",
    )


@contextlib.contextmanager
def _starve(scene: Scene) -> Iterator[None]:
    process = scene.cluster.nodes[scene.affected].process
    assert process is not None
    starvation = Starvation(process, pause_s=STARVED_PAUSE_S)
    began_s = time.monotonic()
    used_before_s = cpu_s(process.pid)
    try:
        yield
        share = (cpu_s(process.pid) - used_before_s) / (time.monotonic() - began_s)
    finally:
        starvation.end()
    scene.prove(share < 0.1, f"the node used {100 * share:.1f} % of a core")


@contextlib.contextmanager
def _load_processors(scene: Scene) -> Iterator[None]:
    command = [sys.executable, "-IS", "-c", "while True: pass"]
    log = scene.cluster.directory / "load.log"
    processes = []
    try:
        for _ in range(BUSY_PROCESSES):
            processes.append(start_process(command, log))  # noqa: PERF401
        yield
        used_s = [cpu_s(process.pid) for process in processes if process.poll() is None]
    finally:
        kill_processes(processes)
    scene.prove(
        len(used_s) == BUSY_PROCESSES and min(used_s) > 0,
        f"{len(used_s)} busy processes used {sum(used_s):.0f} s of CPU time",
    )


ONE_MACHINE: Final = {
    "power": Fault("a machine loses its power", _lose_power, may_end_early=True),
    # A node may have reserves that hide a full disk for a while. Large records use them up.
    "full": Fault("a disk is full", _fill_disk, has_devices=True, record_bytes=10_000),
    "hung": Fault(
        "a disk's flushes hang, and a topic is created",
        _hang_flushes_and_create_topic,
        has_devices=True,
        may_end_early=True,
    ),
    "hung-durable": Fault(
        "a disk's flushes hang, in a durable cluster",
        _hang_flushes,
        has_devices=True,
        is_durable=True,
        may_end_early=True,
    ),
    "slow": Fault(
        f"a disk needs {FLUSH_MS} ms for a flush, in a durable cluster",
        lambda scene: _slow_flushes(scene, [scene.affected]),
        has_devices=True,
        is_durable=True,
        may_end_early=True,
    ),
    "starved": Fault(
        f"a machine runs for {1000 * RUN_S:g} ms of every {1000 * (RUN_S + STARVED_PAUSE_S):g} ms",
        _starve,
        may_end_early=True,
    ),
    "slow-link": Fault(
        f"a machine's links to the other nodes take {1000 * SLOW_LINK_S:g} ms each way",
        lambda scene: _worsen_links(scene, Slowness(delay_s=SLOW_LINK_S), of_all=False),
        may_end_early=True,
    ),
    "mtu": Fault(
        "a machine's links drop large packets",
        _drop_large_packets,
        may_end_early=True,
        record_bytes=2000,
    ),
}
CONTROLS: Final = {
    "loss": Fault(
        f"all links between nodes lose {100 * LOSS:g} % of their packets",
        lambda scene: _worsen_links(scene, Slowness(loss=LOSS)),
    ),
    "delay": Fault(
        f"all links between nodes take {1000 * DELAY_S:g} ms each way",
        lambda scene: _worsen_links(scene, Slowness(delay_s=DELAY_S)),
    ),
    "load": Fault(f"{BUSY_PROCESSES} busy processes share the cores", _load_processors),
    "all-slow": Fault(
        f"all disks need {FLUSH_MS} ms for a flush, in a durable cluster",
        lambda scene: _slow_flushes(scene, scene.cluster.nodes),
        has_devices=True,
        is_durable=True,
    ),
    "stalls": Fault(
        f"a disk stalls for {STALL_S} s of every {STALL_EVERY_S} s, in a durable cluster",
        _stall_disk,
        has_devices=True,
        is_durable=True,
    ),
}
