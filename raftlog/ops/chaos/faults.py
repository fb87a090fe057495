"""Carries out the steps of a scenario on the cluster, and records them in the timeline."""

from __future__ import annotations

import math
import random
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from raftlog.clients.admin.stopping import wait_for_stop
from raftlog.clients.children.processes import is_running, raftlog_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session

from .cluster import ChaosCluster
from .corruption import committed_segments, corrupt
from .fleet import Fleet
from .full_disks import DISK_BYTES, FULL_BYTES, SIZE_STEP_BYTES, FullDiskWork
from .links import BROKER_PORT, CLIENTS, CLIENTS_NODE, CONTROLLER, KINDS, REPLICATION, Slowness
from .moves import Moves
from .namespaces import Namespaces
from .proofs import Fingerprints, Proofs
from .roles import Scene, find_nodes
from .timeline import Band, Fault, Timeline, disk_lane, node_lane
from .watch import TopicWatch

IN_SYNC_TIMEOUT_S: Final = 60.0
MOVED_TIMEOUT_S: Final = 90.0
REPLACED_AFTER_S: Final = 3.0
# Long, because nodes may be down, including the active controller.
COMMAND_TIMEOUT_S: Final = 30.0
# How long to wait until the cluster has the leader or controller that a step names.
KNOWN_TIMEOUT_S: Final = 20.0
NETWORK_LANE: Final = "network"
MOVES_LANE: Final = "partitions"
# By the key `links` of a step.
KINDS_OF_LINKS: Final = {
    "all": KINDS,
    **{kind: (kind,) for kind in (CONTROLLER, REPLICATION, BROKER_PORT, CLIENTS)},
}
# By the key `direction` of a step.
WAYS: Final = {"both": "in both directions", "out": "for outgoing data", "in": "for incoming data"}

type Pairs = Sequence[tuple[int, int]]


class Faults:
    """The actions that the steps of a scenario can name.

    The action NAME is the method `do_NAME`, and its parameters are the keys that a step may have.
    The first paragraph of its docstring is its entry in the manual. An action raises ClientError if
    it is not possible. An action that injects a fault states its evidence with `Proofs.require`,
    apart from the code that makes the fault.

    `sleep` waits while the run continues.
    `read_followers` returns the nodes from which consumers read as followers, with the number of
    partitions of each.
    """

    def __init__(
        self,
        cluster: ChaosCluster,
        watch: TopicWatch,
        timeline: Timeline,
        *,
        rng: random.Random,
        log: Callable[[str], None],
        sleep: Callable[[float], None],
        fleet: Fleet,
        elect: Callable[[], object],
        read_followers: Callable[[], Mapping[int, int]],
        moves: Moves,
        work: FullDiskWork,
        coordinator_of_program: Callable[[str], int] = lambda _: -1,
    ) -> None:
        self._coordinator_of_program = coordinator_of_program
        self.cluster = cluster
        self.watch = watch
        self.timeline = timeline
        self._rng = rng
        self._log = log
        self._sleep = sleep
        self._fleet = fleet
        self._proofs = Proofs(sleep)
        self._elect = elect
        self._moves = moves
        self._work = work
        self._refusal_count = 0  # The disks' total when `fill_with_records` filled them.
        self._read_followers = read_followers
        self._chosen: list[int] = []
        # The nodes that were corrupted since the last scrub.
        self._corrupted: set[int] = set()
        self._created_topics = 0
        self._has_vanished = False

    def heal_all(self) -> None:
        """Heal all links, resume and start all nodes, and repair their disks."""
        self._proofs.settle_all()
        self.do_heal()
        self.do_resume()
        self.do_repair_disks()
        self.do_start()
        self.timeline.finish()

    @property
    def has_majority(self) -> bool:
        """True if most nodes are neither down nor paused."""
        return 2 * len(self._running()) > len(self.cluster.nodes)

    def check(self) -> list[str]:
        """Return the new problems: faults that did not happen, and nodes that ended."""
        return self._proofs.take_problems() + self._check_nodes()

    def _check_nodes(self) -> list[str]:
        """Record the nodes that exited unexpectedly.

        Returns a problem for each, unless its disk was full.
        """
        unexpected = []
        for node_id in sorted(self.cluster.down):
            lane = node_lane(node_id)
            open_kinds = self._open_kinds(lane)
            if open_kinds & {"down", "died"}:
                continue
            node = self.cluster.nodes[node_id]
            code = node.process.returncode if node.process is not None else None
            self.timeline.finish(lane=lane)
            band = self.timeline.begin(lane, "died", "ended unexpectedly")
            self._record_fault(f"node {node_id} ended unexpectedly", band)
            text = f"node {node_id} ended unexpectedly with status {code}: {node.last_log_line()}"
            if "disk full" in open_kinds:
                self._log(text)
            else:
                unexpected.append(text)
        return unexpected

    # --- choosing ---

    def choose(self, wanted: str | int) -> list[int]:
        """Return the nodes that a step names. Raises ClientError if there are none in time."""
        deadline_s = time.monotonic() + KNOWN_TIMEOUT_S
        while True:
            found = find_nodes(wanted, self._scene())
            if found or time.monotonic() > deadline_s:
                break
            self._sleep(0.1)
        if not found:
            raise ClientError(f"no node is {wanted!r}")
        self._chosen = found
        return found

    def _choose_alive(self, wanted: str | int) -> list[int]:
        """Return those of the nodes that have a process to strike.

        Raises ClientError if earlier steps have taken all of them down. A node that has ended by
        itself, as with a full disk, is not the scenario's mistake.
        """
        chosen = self.choose(wanted)
        alive = [node_id for node_id in chosen if node_id not in self.cluster.down]
        if not alive:
            if all("down" in self._open_kinds(node_lane(node_id)) for node_id in chosen):
                raise ClientError(f"an earlier step has already taken {named(chosen)} down")
            self._log(f"{named(chosen)} had already ended")
        return alive

    def _scene(self) -> Scene:
        return Scene(
            nodes=list(self.cluster.nodes),
            running=self._running(),
            chosen=self._chosen,
            view=self.watch.newest(),
            read_followers=self._read_followers(),
            rng=self._rng,
            coordinator_of_program=self._coordinator_of_program,
        )

    def _running(self) -> list[int]:
        silent = self.cluster.down | self.cluster.paused
        return [node_id for node_id in self.cluster.nodes if node_id not in silent]

    # --- the actions of scenarios ---

    def do_kill(self, nodes: str | int) -> None:
        """Kill the nodes with SIGKILL."""
        if chosen := self._choose_alive(nodes):
            self._kill(chosen, "killed")
            self._log(f"killed {named(chosen)}{_as_role(nodes)}")

    def _kill(self, chosen: Sequence[int], label: str) -> None:
        self._settle_nodes(chosen)
        start_s = self.timeline.now_s()
        self.cluster.kill(chosen)
        self._record_down(chosen, f"killed {named(chosen)}", label=label, start_s=start_s)

    def do_stop(self, nodes: str | int) -> None:
        """Stop the nodes with SIGTERM, so that they hand over their partitions first."""
        if chosen := self._choose_alive(nodes):
            self._stop(chosen, "stopped")
            self._log(f"stopped {named(chosen)}{_as_role(nodes)}")

    def _stop(self, chosen: Sequence[int], label: str) -> None:
        self._settle_nodes(chosen)
        start_s = self.timeline.now_s()  # A node hands over its partitions before it ends.
        self.cluster.stop(chosen)
        self._record_down(chosen, f"stopped {named(chosen)}", label=label, start_s=start_s)
        for band in self.timeline.bands[-len(chosen) :]:
            band.shutdown_s = self.timeline.now_s() - start_s

    def _record_down(self, chosen: Sequence[int], text: str, *, label: str, start_s: float) -> None:
        for node_id in chosen:
            self.timeline.finish(lane=node_lane(node_id))
            band = self.timeline.begin(node_lane(node_id), "down", label, start_s=start_s)
        self._record_fault(text, band, struck=chosen, is_silencing=True)
        self._proofs.require(
            lambda: self.cluster.down >= set(chosen), otherwise=f"{text}, but a process still runs"
        )

    def _settle_nodes(self, node_ids: Sequence[int]) -> None:
        """Wait for the evidence of the faults that will end with the processes of these nodes."""
        for node_id in node_ids:
            self._proofs.settle(node_lane(node_id))

    def _record_fault(
        self, text: str, band: Band, *, struck: Sequence[int] = (), is_silencing: bool = False
    ) -> None:
        silenced = tuple(struck) if is_silencing else ()
        self.timeline.faults.append(Fault(text, band, silenced, tuple(struck)))

    def _record_lasting_fault(self, lane: str, kind: str, text: str, struck: Sequence[int]) -> None:
        """Record a fault with which all nodes keep running."""
        self._record_fault(text, self.timeline.begin(lane, kind, text), struck=struck)
        self._log(text)

    def do_start(self, nodes: str | int | None = None) -> None:
        """Start the nodes that are down, or only those among `nodes`."""
        wanted = self.cluster.nodes if nodes is None else self.choose(nodes)
        if down := sorted(self.cluster.down.intersection(wanted)):
            self.cluster.start(down)
            for node_id in down:
                self.timeline.finish(lane=node_lane(node_id))
            self._log(f"started {named(down)}")

    def do_pause(self, nodes: str | int) -> None:
        """Freeze the nodes with SIGSTOP. Their connections stay open. Not on Windows."""
        chosen = self._choose_alive(nodes)
        if not chosen:
            return
        awake = [node_id for node_id in chosen if node_id in self._running()]
        self.cluster.pause(chosen)
        for node_id in chosen:
            band = self.timeline.begin(node_lane(node_id), "paused", "paused")
        self._record_fault(f"paused {named(chosen)}", band, struck=chosen, is_silencing=True)
        self._log(f"paused {named(chosen)}{_as_role(nodes)}")
        for node_id in awake:
            self._proofs.require(
                partial(self.cluster.has_been_paused, node_id),
                otherwise=f"paused node {node_id}, but its process still runs",
            )

    def do_starve(self, nodes: str | int, delay_ms: float) -> None:
        """Let the nodes run for only 10 ms after each pause of `delay_ms`, until `resume`. Not on
        Windows.
        """
        for node_id in self._choose_alive(nodes):
            text = f"node {node_id} runs for 10 ms after each pause of {delay_ms:g} ms"
            self.cluster.starve(node_id, pause_s=delay_ms / 1000)
            self._record_lasting_fault(node_lane(node_id), "starved", text, [node_id])
            self._proofs.require(
                partial(self.cluster.has_been_paused, node_id),
                otherwise=f"starved node {node_id}, but its process always runs",
            )

    def do_resume(self) -> None:
        """Let all paused and starved nodes continue."""
        for node_id in self.cluster.end_starvation():
            self.timeline.finish(lane=node_lane(node_id), kind="starved")
            self._log(f"node {node_id} runs normally again")
        if paused := sorted(self.cluster.paused):
            self.cluster.resume(paused)
            for node_id in paused:
                self.timeline.finish(lane=node_lane(node_id), kind="paused")
            self._log(f"resumed {named(paused)}")

    def do_rolling_restart(self) -> None:
        """Restart one node after the other. Each waits for the yes of `cluster can-stop`."""
        for node_id in self.cluster.nodes:
            self._restart(node_id)
        self.do_wait()

    def _restart(self, node_id: int) -> None:
        self._wait_until_can_stop(node_id)
        self._stop([node_id], "restarted")
        self._log(f"stopped node {node_id}")
        self._sleep(0.5)
        self.do_start()

    def _wait_until_can_stop(self, node_id: int) -> None:
        """Wait for the yes of `cluster can-stop`. Where there is none, wait for the least cost."""
        session = Session(self.cluster.bootstrap_servers, timeout_s=COMMAND_TIMEOUT_S)
        with Brokers(session) as brokers:
            verdict = wait_for_stop(
                brokers, [node_id], wait_s=IN_SYNC_TIMEOUT_S, on_wait=lambda _: self._sleep(0)
            )
        answer = "; ".join([verdict.headline, *(cost.text for cost in verdict.costs)])
        if not verdict.can_waiting_help:
            self._log(answer)
            self.do_wait()
        elif not verdict:
            raise ClientError(f"after {IN_SYNC_TIMEOUT_S:.0f} s, {answer}")

    def do_upgrade(self, nodes: str | int = "all") -> None:
        """Restart the nodes with this release, one after the other. It needs `--upgrade-from`."""
        self._change_release(nodes, is_former=False)

    def do_renew(self) -> None:
        """With `--upgrade-from`, upgrade all nodes and then the cluster's features. Without it,
        only restart one node after the other.
        """
        if self.cluster.has_former_release:
            self.do_upgrade()
            self._command("cluster", "features", "upgrade")
            self._command("cluster", "features", "upgrade", "--feature", "kraft.version=1")
        else:
            self.do_rolling_restart()

    def do_downgrade(self, nodes: str | int) -> None:
        """Restart the nodes with the release of `--upgrade-from`, one after the other."""
        self._change_release(nodes, is_former=True)

    def _change_release(self, nodes: str | int, *, is_former: bool) -> None:
        for node_id in self.choose(nodes):
            self.cluster.set_release(node_id, is_former=is_former)
            self._log(f"node {node_id} gets {'the former' if is_former else 'this'} release")
            self._restart(node_id)
            self._proofs.require(
                partial(self.cluster.runs_release, node_id, is_former=is_former),
                otherwise=f"node {node_id} does not run the release that it should have got",
            )
        self.do_wait()

    def do_replace(self, nodes: str | int) -> None:
        """Kill the nodes, delete their data, and start them again with two empty disks each."""
        chosen = self.choose(nodes)
        self._kill(chosen, "replaced")
        self._log(f"killed {named(chosen)}{_as_role(nodes)} and deleted its data")
        for node_id in chosen:
            self.cluster.renew(node_id)
        self._proofs.require(
            lambda: not any(map(self.cluster.segments, chosen)),
            otherwise=f"replaced {named(chosen)}, but the old logs are still there",
        )
        self._sleep(REPLACED_AFTER_S)
        self.do_start()
        self.do_wait()

    def do_fail_disk(self, nodes: str | int) -> None:
        """Remove the second log directory of nodes that an earlier step has replaced.

        They notice it when they open a file there, at the next checkpoint at the latest.
        """
        for node_id in self.choose(nodes):
            self.cluster.lose_second_disk(node_id)
            text = f"removed the second log directory of node {node_id}"
            self._record_lasting_fault(node_lane(node_id), "disk failed", text, [node_id])
            self._proofs.require(
                partial(self._has_lost_disk, node_id), otherwise=f"{text}, but it is still there"
            )

    def _has_lost_disk(self, node_id: int) -> bool:
        return self.cluster.lost_disk(node_id).exists()

    def do_repair_disks(self) -> None:
        """Make slow, hung and full disks work again, without a restart. Also put removed log
        directories back, and restart their nodes.
        """
        self._relieve_disks()
        for node_id in self.cluster.bring_disks_back():
            self._stop([node_id], "restarted")
            self._log(f"put the second log directory of node {node_id} back")
            self.do_start()

    def do_slow_disk(self, nodes: str | int, delay_ms: float) -> None:
        """Delay each flush of the nodes, until `repair_disks`. Only on Linux."""
        for node_id in self.choose(nodes):
            text = f"the disk of node {node_id} needs {delay_ms:g} ms for a flush"
            self._delay_flushes(node_id, delay_ms / 1000, "disk slow", text)

    def do_hang_disk(self, nodes: str | int) -> None:
        """Let no flush of the nodes complete, until `repair_disks`. Only on Linux."""
        for node_id in self.choose(nodes):
            text = f"the disk of node {node_id} completes no flush"
            self._delay_flushes(node_id, math.inf, "disk hung", text)

    def _delay_flushes(self, node_id: int, delay_s: float, kind: str, text: str) -> None:
        # A checkpoint's flush is not enough: the records may be flushed in a way that we miss.
        if self.cluster.is_durable:
            self._require_count(node_id, "held_record_flushes", f"{text}, but no flush of records")
        else:
            self._require_count(node_id, "held_flushes", f"{text}, but no flush")
        self.cluster.delay_flushes(node_id, delay_s)
        self._record_lasting_fault(disk_lane(node_id), kind, text, [node_id])

    def do_take_space(self, nodes: str | int, spare_bytes: int = 0) -> None:
        """Fill the nodes' disks as another program would, until `repair_disks`. They report
        `spare_bytes` as free, and refuse writes and new files beyond that. Only on Linux.
        """
        for node_id in self.choose(nodes):
            text = f"the disk of node {node_id} is full, with {spare_bytes:,} bytes free"
            self._require_count(node_id, "shortages", f"{text}, but no write or measurement")
            self.cluster.take_space(node_id, spare_bytes=spare_bytes)
            self._record_lasting_fault(disk_lane(node_id), "disk full", text, [node_id])

    def do_fill_with_records(self) -> None:
        """Give all nodes disks of 80 MiB, and fill them with a topic until producers are refused.
        Deleted files give their room back. Only on Linux.
        """
        self._work.prepare()
        self._refusal_count = self._count_refusals()
        for node_id in self.cluster.nodes:
            text = f"records have filled the disk of node {node_id}"
            self._record_lasting_fault(disk_lane(node_id), "disk full", text, [node_id])
        self._keep_disks_full()

    def _keep_disks_full(self) -> None:
        """Take the room beyond each margin, until all nodes refuse producers.

        A node that is starting may still free some, because it removes its journal.
        """

        def take_and_ask() -> bool:
            for node_id, disk in self.cluster.disks.items():
                if not disk.size_bytes or self.cluster.free_bytes(node_id) >= FULL_BYTES:
                    # With equal sizes, `doctor` could take the disks of one host for one disk.
                    size_bytes = DISK_BYTES + node_id * SIZE_STEP_BYTES
                    self.cluster.shrink_disk(node_id, size_bytes=size_bytes, free_bytes=FULL_BYTES)
            return self._work.full_nodes() >= set(self.cluster.nodes)

        self._proofs.require(
            take_and_ask, otherwise="all disks should be full, but a node still takes records"
        )

    def _count_refusals(self) -> int:
        return sum(disk.refusals for disk in self.cluster.disks.values())

    def do_write_state(self) -> None:
        """After `fill_with_records`, commit more offsets than the disk margin holds, also in
        transactions, and finish jobs of a queue. The step fails if that does not work, or if a
        disk runs out of space.
        """
        self._keep_disks_full()
        size_bytes = self._work.write_state()
        if count := self._count_refusals() - self._refusal_count:
            raise ClientError(f"the disks had no room for {count} writes")
        self._log(f"groups have committed {size_bytes:,} bytes, and a queue has finished its jobs")

    def do_follow_advice(self) -> None:
        """After `fill_with_records`, run the commands that `raftlog doctor` prints for the full
        disks. The step fails unless the same disks then take records again.
        """
        self._keep_disks_full()
        for arguments in self._work.advice():
            self._command(*arguments, *(["--yes"] if "delete-records" in arguments else []))
        deadline_s = time.monotonic() + COMMAND_TIMEOUT_S
        while full := self._work.full_nodes():
            if time.monotonic() >= deadline_s:
                raise ClientError(f"after the advice, {named(sorted(full))} still had no room")
            self._sleep(0.2)
        self._work.write_ballast()
        for node_id in self.cluster.nodes:
            self.timeline.finish(lane=disk_lane(node_id))
        self._log("all disks take records again")

    def _require_count(self, node_id: int, counter: str, complaint: str) -> None:
        """Require that a counter of the node's launcher grows before the disk is repaired."""
        count = partial(getattr, self.cluster.disks[node_id], counter)
        before = count()
        self._proofs.require(
            lambda: count() > before, otherwise=f"{complaint} met that", lane=disk_lane(node_id)
        )

    def _relieve_disks(self) -> None:
        faulty = [node_id for node_id in self.cluster.disks if self._has_fault(disk_lane(node_id))]
        for node_id in faulty:
            self._proofs.settle(disk_lane(node_id))
        self.cluster.relieve_disks()
        for node_id in faulty:
            self.timeline.finish(lane=disk_lane(node_id))
            self._log(f"the disk of node {node_id} works again")

    def _has_fault(self, lane: str) -> bool:
        return bool(self._open_kinds(lane))

    def _open_kinds(self, lane: str) -> set[str]:
        bands = self.timeline.bands
        return {band.kind for band in bands if band.lane == lane and band.end_s is None}

    def do_create_topic(self) -> None:
        """Create a topic that the clients do not use, so that each node must store new metadata."""
        self._created_topics += 1
        name = f"{self.watch.topic}-new-{self._created_topics}"
        create = partial(self._command, "topics", "create", name, "--if-not-exists")
        try:
            create()
        except ClientError as error:
            # The command may have asked a faulty node, which then sends its clients away.
            self._log(f"trying again after this error: {error}")
            create()

    def do_grow(self) -> None:
        """Start the `spare_nodes`, and give them partitions."""
        self.cluster.add(self.cluster.spare)
        self.do_start()
        self.watch.members |= set(self.cluster.spare)
        self.do_wait()
        self._command("cluster", "rebalance", "--watch")
        self._proofs.require(
            lambda: set(self.cluster.spare) <= {node.node_id for node in self.watch.newest().nodes},
            otherwise="a new broker has got no partition",
        )
        self._log(f"all partitions are distributed over {len(self.cluster.nodes)} nodes")

    def do_shrink(self) -> None:
        """Empty, stop and unregister the `spare_nodes`, one after the other."""
        for node_id in self.cluster.spare:
            self._command("cluster", "decommission", str(node_id), "--only-empty")
            self.watch.members.discard(node_id)
            self._stop([node_id], "removed")
            self._log(f"stopped node {node_id}")
            self._command("cluster", "decommission", str(node_id))
            self.cluster.remove(node_id)
            self.timeline.finish(lane=node_lane(node_id))

    def _command(self, *arguments: str) -> str:
        """Run a command of raftlog on the cluster, and return its last line. Raises ClientError."""
        self._log(f"raftlog {' '.join(arguments)}")
        line = raftlog_command(
            "-b",
            self.cluster.bootstrap_servers,
            "--timeout",
            f"{COMMAND_TIMEOUT_S:.0f}",
            *arguments,
        )
        with subprocess.Popen(
            line,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
        ) as process:
            try:
                while process.poll() is None:
                    self._sleep(0.1)
            finally:
                process.kill()  # It still runs if the run was interrupted.
            output = process.stdout.read().strip() if process.stdout is not None else ""
        _, _, last_line = output.rpartition("\n")
        if process.returncode:
            raise ClientError(last_line)
        return last_line

    def do_cut_power(self) -> None:
        """Kill all nodes at once, and leave a torn write at the end of each log. This simulates a
        power cut, unless the scenario turns flushing off.
        """
        self.do_kill("all")
        for node_id in self.cluster.nodes:
            before = Fingerprints(self.cluster.segments(node_id))
            self.cluster.tear_writes(node_id)
            self._proofs.require(
                before.have_changed, otherwise=f"no log of node {node_id} has a torn write"
            )

    def do_cut(
        self,
        nodes: str | int,
        to: str | int | None = None,
        links: str = "all",
        direction: str = "both",
        above_bytes: int = 0,
    ) -> None:
        """Cut the links between `nodes` and `to`. No connection is closed, and nothing arrives."""
        chosen_before = self._chosen
        chosen = self.choose(nodes)
        others = [node_id for node_id in self.cluster.nodes if node_id not in chosen]
        if to is not None:
            far_end = chosen_before if to == "chosen" else self.choose(to)
            others = [node_id for node_id in far_end if node_id not in chosen]
            # `choose(to)` has overwritten this, but "chosen" in the next step means `nodes`.
            self._chosen = chosen
        if links == CLIENTS:
            others = [self._clients_node()]
        outward = [(source, target) for source in chosen for target in others]
        inward = [(target, source) for source, target in outward]
        ways = {"both": outward + inward, "out": outward, "in": inward}
        pairs = inward if links == BROKER_PORT else ways[direction]
        kinds = KINDS_OF_LINKS[links]
        if not pairs:
            raise ClientError(
                f"no other node is at the far end of the links of {named(chosen)}, which is both "
                '`nodes` and `to`; the roles "follower" and "other" are never the active '
                "controller"
            )

        if links == BROKER_PORT:
            text = f"closed the broker port of {named(chosen)} to {named(others)}"
        else:
            peers = "all clients" if links == CLIENTS else named(others)
            link_name = "client" if links == CLIENTS else links
            text = f"cut {link_name} links between {named(chosen)} and {peers} {WAYS[direction]}"
        if above_bytes:
            text += f", for packets above {above_bytes} bytes"
        held = self.cluster.links.held
        complaint = f"{text}, but it held back no"
        self._require_traffic(held, pairs, kinds, complaint, of_each_kind=not above_bytes)
        self.cluster.links.cut(pairs, kinds=kinds, above_bytes=above_bytes)
        struck = chosen if to is None else chosen + others
        self._record_lasting_fault(NETWORK_LANE, "cut", text, struck)

    def do_vanish(self, nodes: str | int) -> None:
        """Cut all links of the nodes, also those of clients, until `heal`. As when a machine loses
        its power, no connection is closed or refused.
        """
        chosen = self.choose(nodes)
        text = f"{named(chosen)} vanished without closing a connection"
        others = [node_id for node_id in self.cluster.nodes if node_id not in chosen]
        for far_ends, kinds in ((others, KINDS), ([CLIENTS_NODE], (CLIENTS,))):
            pairs = [pair for i in chosen for j in far_ends for pair in ((i, j), (j, i))]
            complaint = f"{text}, but that held back no{' client' if CLIENTS in kinds else ''}"
            if pairs:
                self._require_traffic(self.cluster.links.held, pairs, kinds, complaint)
                self.cluster.links.cut(pairs, kinds=kinds)
        for node_id in chosen:
            band = self.timeline.begin(node_lane(node_id), "vanished", "vanished")
        self._record_fault(text, band, struck=chosen, is_silencing=True)
        self._has_vanished = True
        self._log(f"{text}{_as_role(nodes)}")

    def _require_traffic(
        self,
        count: Callable[[Pairs, Sequence[str]], int],
        pairs: Pairs,
        kinds: Sequence[str],
        complaint: str,
        *,
        of_each_kind: bool = True,
    ) -> None:
        """Require that a new fault of these links meets traffic, of each kind that must be there.

        If one kind is missing, the nodes have found a way around the fault.
        """

        def require(counted: Sequence[str], name: str) -> None:
            before = count(pairs, counted)
            self._proofs.require(
                lambda: count(pairs, counted) > before,
                otherwise=f"{complaint} {name}",
                lane=NETWORK_LANE,
            )

        busy = [kind for kind in kinds if of_each_kind and kind in self._kinds_in_use(pairs)]
        for kind in busy:
            require([kind], f"{kind} traffic")
        if not busy:
            require(kinds, "traffic")

    def _kinds_in_use(self, pairs: Pairs) -> set[str]:
        """Return the kinds of links on which these nodes must be talking to each other."""
        view = self.watch.newest()
        running = set(self._running())
        kinds = set()
        for ends in (set(pair) for pair in pairs if running.issuperset(pair)):
            if view.controller in ends:
                kinds.add(CONTROLLER)
            if any(each.leader in ends and ends.issubset(each.isr) for each in view.partitions):
                kinds.add(REPLICATION)
        return kinds

    def do_slow(
        self,
        nodes: str | int = "all",
        delay_ms: float = 0.0,
        jitter_ms: float = 0.0,
        loss_percent: float = 0.0,
        clients: bool = False,
    ) -> None:
        """Delay or lose packets on all links of the nodes, in both directions."""
        chosen = self.choose(nodes)
        ends = [*self.cluster.nodes, *([self._clients_node()] if clients else [])]
        pairs = [(i, j) for i in ends for j in ends if i != j and (i in chosen or j in chosen)]
        kinds = (*KINDS, CLIENTS)
        links = f"the links of {named(chosen)}{' and clients' if clients else ''}"
        text = (
            f"slowed {links} by {delay_ms:.0f} ms +- {jitter_ms:.0f} ms, "
            f"with {loss_percent:.0f} % loss"
        )
        self._require_traffic(self.cluster.links.slowed, pairs, kinds, f"{text}, but it met no")
        slowness = Slowness(delay_ms / 1000, jitter_ms / 1000, loss_percent / 100)
        self.cluster.links.slow(pairs, slowness, kinds=kinds)
        self._record_lasting_fault(NETWORK_LANE, "slow", text, chosen)

    def _clients_node(self) -> int:
        """Return the node id that stands for all clients. Raises ClientError without namespaces."""
        if not isinstance(self.cluster.links, Namespaces):
            raise ClientError("faults on the links of clients need --network namespaces")
        return CLIENTS_NODE

    def do_heal(self) -> None:
        """Repair all cut and slow links, also those of nodes that have vanished."""
        if not self._has_vanished and not self._has_fault(NETWORK_LANE):
            return
        self._proofs.settle(NETWORK_LANE)
        strangers = sorted(self.cluster.links.strangers.copy())
        self._proofs.require(
            lambda: not strangers,
            otherwise=f"connections with the client ids {strangers} passed the proxies unharmed",
        )
        self.cluster.links.heal()
        self.timeline.finish(lane=NETWORK_LANE)
        self.timeline.finish(kind="vanished")
        self._has_vanished = False
        self._log("healed all links")

    def do_fill_disk(self, nodes: str | int, spare_bytes: int = 0) -> None:
        """Let the nodes' files grow no further than `spare_bytes` beyond their largest segment,
        until they restart. A node stops when a write fails. Only on Linux.
        """
        for node_id in self.choose(nodes):
            limit = self.cluster.fill_disk(node_id, spare_bytes=spare_bytes)
            text = f"limited the files of node {node_id} to {limit} bytes"
            self._record_lasting_fault(node_lane(node_id), "disk full", text, [node_id])
            self._proofs.require(
                partial(self._has_ended, node_id),
                otherwise=f"{text}, but no failed write has stopped the node",
                lane=node_lane(node_id),
            )

    def _has_ended(self, node_id: int) -> bool:
        return not self.cluster.is_running(node_id)

    def do_damage(self, nodes: str | int) -> None:
        """Damage the ends of the logs of nodes that are down, where nothing was flushed yet."""
        for node_id in self.choose(nodes):
            before = Fingerprints(self.cluster.segments(node_id))
            for line in self.cluster.damage(node_id):
                self._log(f"damaged node {node_id}: {line}")
            self._proofs.require(
                partial(self._is_damaged, node_id, before),
                otherwise=f"no log of node {node_id} is damaged",
            )

    def _is_damaged(self, node_id: int, before: Fingerprints) -> bool:
        """The changes of a node that still runs prove nothing, because it appends to its logs."""
        return self._has_ended(node_id) and before.have_changed()

    def do_corrupt(self, nodes: str | int) -> None:
        """Damage committed records on one node. Run `scrub` before you corrupt another one.

        So an intact replica is always left.
        """
        chosen = self.choose(nodes)
        if len(self._corrupted | set(chosen)) > 1:
            raise ClientError("only one node may be corrupted between two scrubs")
        (node_id,) = chosen
        deadline_s = time.monotonic() + KNOWN_TIMEOUT_S
        while not (segments := committed_segments(self.cluster.data(node_id), self.watch.topic)):
            if time.monotonic() > deadline_s:
                raise ClientError(f"node {node_id} has no committed records")
            self._sleep(0.5)
        self._corrupted.add(node_id)
        before = Fingerprints(target.path for targets in segments.values() for target in targets)
        lines = corrupt(segments, self._rng)
        self._proofs.require(
            before.are_overwritten, otherwise=f"no record of node {node_id} is corrupted"
        )
        for line in lines:
            self._log(f"corrupted node {node_id}: {line}")

    def do_scrub(self) -> None:
        """Run `raftlog cluster scrub`, which must leave no damage."""
        self._log(self._command("cluster", "scrub"))
        self._corrupted.clear()

    def do_elect(self) -> None:
        """Give each partition back to its preferred leader, if that is in sync."""
        self._elect()
        self._log("elected the preferred leaders")

    def do_reassign(self, throttle_bytes_per_s: int | None = None) -> None:
        """Start to move each partition to random nodes."""
        targets = self._moves.begin(throttle_bytes_per_s=throttle_bytes_per_s)
        self.timeline.finish(lane=MOVES_LANE)
        band = self.timeline.begin(MOVES_LANE, "reassign", "partitions move")
        self._record_fault("moved all partitions", band)
        limit = (
            "" if throttle_bytes_per_s is None else f", limited to {throttle_bytes_per_s} bytes/s"
        )
        self._log(
            f"moving all partitions{limit}: "
            + ", ".join(f"{key} to {','.join(map(str, nodes))}" for key, nodes in targets.items())
        )
        self._proofs.require(self._moves.have_begun, otherwise="no partition began to move")

    def do_remove_voter(self, nodes: str | int) -> None:
        """Remove the nodes from the voters of the quorum. They stay brokers."""
        for node_id in self.choose(nodes):
            self._command("quorum", "remove-voter", str(node_id))
            self._require_vote(node_id, is_voter=False)

    def do_add_voter(self, nodes: str | int) -> None:
        """Make the nodes voters again."""
        for node_id in self.choose(nodes):
            self._command("quorum", "add-voter", str(node_id))
            self._require_vote(node_id, is_voter=True)

    def _require_vote(self, node_id: int, *, is_voter: bool) -> None:
        def holds() -> bool:
            voters = self.watch.newest().voters
            return bool(voters) and (node_id in voters) == is_voter

        state = "no voter" if is_voter else "a voter"
        self._proofs.require(holds, otherwise=f"node {node_id} is still {state}")

    def do_cancel_moves(self) -> None:
        """Cancel the moves that are in progress. There must be one, so throttle them."""
        count = self._moves.cancel()
        self._log(f"cancelled the moves of {count} partitions")
        self._proofs.require(lambda: count > 0, otherwise="no move was left to cancel")

    def do_wait_moved(self, timeout_s: float = MOVED_TIMEOUT_S) -> None:
        """Wait until all moves have ended, and check where the replicas are."""
        self._moves.wait_until_done(timeout_s=timeout_s)
        self.timeline.finish(lane=MOVES_LANE)
        self._log("all moves have ended")

    def do_kill_clients(self) -> None:
        """Kill all producers and consumers with SIGKILL, and start new ones."""
        former = self._fleet.processes
        self._fleet.replace_all()
        self._log("killed all clients and started new ones")
        self._proofs.require(
            lambda: not any(map(is_running, former)), otherwise="a killed client still runs"
        )

    def do_wait(self, timeout_s: float = IN_SYNC_TIMEOUT_S) -> None:
        """Wait until all nodes agree that all replicas are in sync."""
        began_s = time.monotonic()
        while not self.watch.agree_since(began_s):
            if time.monotonic() > began_s + timeout_s:
                raise ClientError(f"some replicas were not in sync after {timeout_s:.0f} s")
            self._sleep(0.1)


def _as_role(nodes: str | int) -> str:
    return f" ({nodes})" if isinstance(nodes, str) else ""


def named(node_ids: Sequence[int]) -> str:
    return f"node {node_ids[0]}" if len(node_ids) == 1 else "nodes " + ", ".join(map(str, node_ids))
