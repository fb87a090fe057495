"""Carries out the steps of a scenario on the cluster, and records them in the timeline."""

from __future__ import annotations

import random
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftlog.client.errors import ClientError
from raftlog.local.processes import raftlog_command

from .cluster import ChaosCluster
from .corruption import committed_segments, corrupt
from .links import BROKER_PORT, CONTROLLER, KINDS, REPLICATION, Slowness
from .moves import Moves
from .namespaces import CLIENTS, CLIENTS_NODE, Namespaces
from .timeline import Band, Fault, Timeline, node_lane
from .watch import TopicView, TopicWatch

IN_SYNC_TIMEOUT_S: Final = 60.0
MOVED_TIMEOUT_S: Final = 90.0
REPLACED_AFTER_S: Final = 3.0
# Long, because nodes may be down, including the active controller.
COMMAND_TIMEOUT_S: Final = 30.0
# How long to wait until the cluster has the leader or controller that a step names.
KNOWN_TIMEOUT_S: Final = 20.0
NETWORK_LANE: Final = "network"
MOVES_LANE: Final = "partitions"


class Faults:
    """The actions that the steps of a scenario can name.

    The action NAME is the method `do_NAME`, and its parameters are the keys that a step may have.
    An action raises ClientError if it is not possible.

    `sleep` waits while the run continues. `replace_clients` kills all clients and starts new ones.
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
        replace_clients: Callable[[], None],
        elect: Callable[[], object],
        read_followers: Callable[[], Mapping[int, int]],
        moves: Moves,
    ) -> None:
        self.cluster = cluster
        self.watch = watch
        self.timeline = timeline
        self._rng = rng
        self._log = log
        self._sleep = sleep
        self._replace_clients = replace_clients
        self._elect = elect
        self._moves = moves
        self._read_followers = read_followers
        self._chosen: list[int] = []
        # The nodes that were corrupted since the last scrub.
        self._corrupted: set[int] = set()

    def heal_all(self) -> None:
        """Heal all links, resume and start all nodes, and repair their disks."""
        self.do_heal()
        self.do_resume()
        self.do_repair_disks()
        self.do_start()
        self.timeline.finish()

    def check_nodes(self) -> list[str]:
        """Record the nodes that exited unexpectedly.

        Returns a problem for each, unless its disk was full.
        """
        unexpected = []
        for node_id in sorted(self.cluster.down):
            lane = node_lane(node_id)
            open_kinds = {
                band.kind
                for band in self.timeline.bands
                if band.lane == lane and band.end_s is None
            }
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
            found = self._choose(wanted, self.watch.newest())
            if found or time.monotonic() > deadline_s:
                break
            self._sleep(0.1)
        if not found:
            raise ClientError(f"no node is {wanted!r}")
        self._chosen = found
        return found

    def _choose(self, wanted: str | int, view: TopicView) -> list[int]:
        running = [
            node_id
            for node_id in self.cluster.nodes
            if self.cluster.is_running(node_id) and node_id not in self.cluster.paused
        ]
        majority = len(self.cluster.nodes) // 2 + 1
        known_controller = [view.controller] if view.controller in running else []
        match wanted:
            case int():
                return [wanted] if wanted in self.cluster.nodes else []
            case "all":
                return list(self.cluster.nodes)
            case "chosen":
                return self._chosen
            case "controller":
                return known_controller
            case "leader":
                leaders = [node_id for node_id in running if view.leads(node_id)]
                return [max(leaders, key=view.leads)] if leaders else []
            case "coordinator":
                known = [node_id for node_id in view.coordinators if node_id in running]
                return [max(sorted(known), key=known.count)] if known else []
            case "follower":
                others = [node_id for node_id in running if node_id != view.controller]
                return [min(others, key=view.leads)] if others else []
            case "other":
                excluded = (view.controller, *self._chosen)
                return [node_id for node_id in running if node_id not in excluded][:1]
            case "read-follower":
                read = {
                    node_id: count
                    for node_id, count in self._read_followers().items()
                    if node_id in running
                }
                return [max(sorted(read), key=lambda node_id: read[node_id])] if read else []
            case "random":
                return [self._rng.choice(running)] if running else []
            case "majority":
                if len(running) < majority:
                    return []
                return sorted(self._rng.sample(running, majority))
            case "majority-with-controller":
                others = [node_id for node_id in running if node_id not in known_controller]
                if not known_controller or len(others) < majority - 1:
                    return []
                return sorted(known_controller + self._rng.sample(others, majority - 1))
        kind, _, number = str(wanted).partition(":")
        if kind == "leader" and number.isdigit() and int(number) < len(view.partitions):
            leader = view.partitions[int(number)].leader
            return [leader] if leader in running else []
        return []

    # --- the actions of scenarios ---

    def do_kill(self, nodes: str | int) -> None:
        chosen = self.choose(nodes)
        self._kill(chosen, "killed")
        self._log(f"killed {named(chosen)} ({nodes})")

    def _kill(self, chosen: Sequence[int], label: str) -> None:
        start_s = self.timeline.now_s()
        self.cluster.kill(chosen)
        self._record_down(chosen, f"killed {named(chosen)}", label=label, start_s=start_s)

    def do_stop(self, nodes: str | int) -> None:
        chosen = self.choose(nodes)
        self._stop(chosen, "stopped")
        self._log(f"stopped {named(chosen)} ({nodes})")

    def _stop(self, chosen: Sequence[int], label: str) -> None:
        start_s = self.timeline.now_s()  # A node hands over its partitions before it ends.
        self.cluster.stop(chosen)
        self._record_down(chosen, f"stopped {named(chosen)}", label=label, start_s=start_s)
        for band in self.timeline.bands[-len(chosen) :]:
            band.shutdown_s = self.timeline.now_s() - start_s

    def _record_down(self, chosen: Sequence[int], text: str, *, label: str, start_s: float) -> None:
        for node_id in chosen:
            self.timeline.finish(lane=node_lane(node_id))
            band = self.timeline.begin(node_lane(node_id), "down", label, start_s=start_s)
        self._record_fault(text, band, silenced=chosen)

    def _record_fault(self, text: str, band: Band, *, silenced: Sequence[int] = ()) -> None:
        self.timeline.faults.append(Fault(text, band, tuple(silenced)))

    def _record_lasting_fault(self, lane: str, kind: str, text: str) -> None:
        """Record a fault with which all nodes keep running."""
        self._record_fault(text, self.timeline.begin(lane, kind, text))
        self._log(text)

    def do_start(self) -> None:
        if down := sorted(self.cluster.down):
            self.cluster.start(down)
            for node_id in down:
                self.timeline.finish(lane=node_lane(node_id))
            self._log(f"started {named(down)}")

    def do_pause(self, nodes: str | int) -> None:
        chosen = self.choose(nodes)
        self.cluster.pause(chosen)
        for node_id in chosen:
            band = self.timeline.begin(node_lane(node_id), "paused", "paused")
        self._record_fault(f"paused {named(chosen)}", band, silenced=chosen)
        self._log(f"paused {named(chosen)} ({nodes})")

    def do_resume(self) -> None:
        if paused := sorted(self.cluster.paused):
            self.cluster.resume(paused)
            for node_id in paused:
                self.timeline.finish(lane=node_lane(node_id), kind="paused")
            self._log(f"resumed {named(paused)}")

    def do_rolling_restart(self) -> None:
        for node_id in self.cluster.nodes:
            self._restart(node_id)
        self.do_wait()

    def _restart(self, node_id: int) -> None:
        self.do_wait()
        self._stop([node_id], "restarted")
        self._log(f"stopped node {node_id}")
        self._sleep(0.5)
        self.do_start()

    def do_upgrade(self, nodes: str | int = "all") -> None:
        """Replace nodes of the former release by nodes of this one, one after the other."""
        self._change_release(nodes, is_former=False)

    def do_renew(self) -> None:
        """Upgrade all nodes and then the features if the run has a former release.

        Otherwise, only restart the nodes one after the other.
        """
        if self.cluster.has_former_release:
            self.do_upgrade()
            self._command("cluster", "features", "upgrade")
            self._command("cluster", "features", "upgrade", "--feature", "kraft.version=1")
        else:
            self.do_rolling_restart()

    def do_downgrade(self, nodes: str | int) -> None:
        """Go back to the former release with these nodes, one after the other."""
        self._change_release(nodes, is_former=True)

    def _change_release(self, nodes: str | int, *, is_former: bool) -> None:
        for node_id in self.choose(nodes):
            self.cluster.set_release(node_id, is_former=is_former)
            self._log(f"node {node_id} gets {'the former' if is_former else 'this'} release")
            self._restart(node_id)
        self.do_wait()

    def do_replace(self, nodes: str | int) -> None:
        """Put new nodes without data in the place of killed ones."""
        chosen = self.choose(nodes)
        self._kill(chosen, "replaced")
        self._log(f"killed {named(chosen)} ({nodes}) and deleted its data")
        for node_id in chosen:
            self.cluster.renew(node_id)
        self._sleep(REPLACED_AFTER_S)
        self.do_start()
        self.do_wait()

    def do_fail_disk(self, nodes: str | int) -> None:
        """Remove the second log directory of replaced nodes.

        They notice it when they open a file there, at the next checkpoint at the latest.
        """
        for node_id in self.choose(nodes):
            self.cluster.lose_second_disk(node_id)
            text = f"removed the second log directory of node {node_id}"
            self._record_lasting_fault(node_lane(node_id), "disk failed", text)

    def do_repair_disks(self) -> None:
        """Put the log directories back, and restart their nodes."""
        for node_id in self.cluster.bring_disks_back():
            self._stop([node_id], "restarted")
            self._log(f"put the second log directory of node {node_id} back")
            self.do_start()

    def do_grow(self) -> None:
        """Add the spare brokers, and give them partitions."""
        self.cluster.add(self.cluster.spare)
        self.do_start()
        self.watch.members |= set(self.cluster.spare)
        self.do_wait()
        self._command("cluster", "rebalance", "--watch")
        self._log(f"all partitions are distributed over {len(self.cluster.nodes)} nodes")

    def do_shrink(self) -> None:
        """Empty, stop and unregister the spare brokers, one after the other."""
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
            while process.poll() is None:
                self._sleep(0.1)
            output = process.stdout.read().strip() if process.stdout is not None else ""
        _, _, last_line = output.rpartition("\n")
        if process.returncode:
            raise ClientError(last_line)
        return last_line

    def do_cut_power(self) -> None:
        """Kill all nodes at once in the middle of their writes.

        Needs log.flush.interval.messages=1: what was written is on the disks.
        """
        self.do_kill("all")
        for node_id in self.cluster.nodes:
            self.cluster.tear_writes(node_id)

    def do_cut(
        self,
        nodes: str | int,
        to: str | int | None = None,
        links: str = "all",
        direction: str = "both",
    ) -> None:
        """Cut the links between `nodes` and `to`, which is all other nodes by default."""
        chosen = self.choose(nodes)
        others = [node_id for node_id in self.cluster.nodes if node_id not in chosen]
        if to is not None:
            others = [node_id for node_id in self.choose(to) if node_id not in chosen]
            # `choose(to)` has overwritten this, but "chosen" in the next step means `nodes`.
            self._chosen = chosen
        if links == CLIENTS:
            others = [self._clients_node()]
        outward = [(source, target) for source in chosen for target in others]
        inward = [(target, source) for source, target in outward]
        if links == BROKER_PORT:
            self.cluster.links.cut(inward, kinds=(BROKER_PORT,))
            text = f"closed the broker port of {named(chosen)} to {named(others)}"
            self._record_network_fault("cut", text)
            return
        kinds = {
            "all": KINDS,
            "controller": (CONTROLLER,),
            "replication": (REPLICATION,),
            CLIENTS: (CLIENTS,),
        }[links]
        pairs = {"both": outward + inward, "out": outward, "in": inward}[direction]
        self.cluster.links.cut(pairs, kinds=kinds)

        ways = {
            "both": "in both directions",
            "out": "for outgoing data",
            "in": "for incoming data",
        }[direction]
        peers = "all clients" if links == CLIENTS else named(others)
        link_name = "client" if links == CLIENTS else links
        self._record_network_fault(
            "cut", f"cut {link_name} links between {named(chosen)} and {peers} {ways}"
        )

    def do_slow(
        self,
        nodes: str | int = "all",
        delay_ms: float = 0.0,
        jitter_ms: float = 0.0,
        loss_percent: float = 0.0,
        clients: bool = False,
    ) -> None:
        chosen = self.choose(nodes)
        ends = [*self.cluster.nodes, *([self._clients_node()] if clients else [])]
        pairs = [(i, j) for i in ends for j in ends if i != j and (i in chosen or j in chosen)]
        self.cluster.links.slow(
            pairs,
            Slowness(delay_ms / 1000, jitter_ms / 1000, loss_percent / 100),
            kinds=(*KINDS, CLIENTS),
        )
        links = f"the links of {named(chosen)}{' and clients' if clients else ''}"
        self._record_network_fault(
            "slow",
            (
                f"slowed {links} by {delay_ms:.0f} ms +- {jitter_ms:.0f} ms, "
                f"with {loss_percent:.0f} % loss"
            ),
        )

    def _record_network_fault(self, kind: str, text: str) -> None:
        self._record_lasting_fault(NETWORK_LANE, kind, text)

    def _clients_node(self) -> int:
        """Return the node id that stands for all clients. Raises ClientError without namespaces."""
        if not isinstance(self.cluster.links, Namespaces):
            raise ClientError("faults on the links of clients need --network namespaces")
        return CLIENTS_NODE

    def do_heal(self) -> None:
        self.cluster.links.heal()
        if any(band.lane == NETWORK_LANE and band.end_s is None for band in self.timeline.bands):
            self.timeline.finish(lane=NETWORK_LANE)
            self._log("healed all links")

    def do_fill_disk(self, nodes: str | int, spare_bytes: int = 0) -> None:
        for node_id in self.choose(nodes):
            limit = self.cluster.fill_disk(node_id, spare_bytes=spare_bytes)
            text = f"limited the files of node {node_id} to {limit} bytes"
            self._record_lasting_fault(node_lane(node_id), "disk full", text)

    def do_damage(self, nodes: str | int) -> None:
        for node_id in self.choose(nodes):
            for line in self.cluster.damage(node_id):
                self._log(f"damaged node {node_id}: {line}")

    def do_corrupt(self, nodes: str | int) -> None:
        """Damage committed records on one node.

        Another node may be damaged only after a scrub, so that an intact replica is always left.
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
        for line in corrupt(segments, self._rng):
            self._log(f"corrupted node {node_id}: {line}")

    def do_scrub(self) -> None:
        """Let all nodes check their files. It fails if damage is left."""
        self._log(self._command("cluster", "scrub"))
        self._corrupted.clear()

    def do_elect(self) -> None:
        self._elect()
        self._log("elected the preferred leaders")

    def do_reassign(self, throttle_bytes_per_s: int | None = None) -> None:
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

    def do_remove_voter(self, nodes: str | int) -> None:
        for node_id in self.choose(nodes):
            self._command("quorum", "remove-voter", str(node_id))

    def do_add_voter(self, nodes: str | int) -> None:
        for node_id in self.choose(nodes):
            self._command("quorum", "add-voter", str(node_id))

    def do_cancel_moves(self) -> None:
        self._log(f"cancelled the moves of {self._moves.cancel()} partitions")

    def do_wait_moved(self, timeout_s: float = MOVED_TIMEOUT_S) -> None:
        self._moves.wait_until_done(timeout_s=timeout_s)
        self.timeline.finish(lane=MOVES_LANE)
        self._log("all moves have ended")

    def do_kill_clients(self) -> None:
        self._replace_clients()
        self._log("killed all clients and started new ones")

    def do_wait(self, timeout_s: float = IN_SYNC_TIMEOUT_S) -> None:
        """Wait until all nodes agree that all replicas are in sync."""
        began_s = time.monotonic()
        while not self.watch.agree_since(began_s):
            if time.monotonic() > began_s + timeout_s:
                raise ClientError(f"some replicas were not in sync after {timeout_s:.0f} s")
            self._sleep(0.1)


def named(node_ids: Sequence[int]) -> str:
    return f"node {node_ids[0]}" if len(node_ids) == 1 else "nodes " + ", ".join(map(str, node_ids))
