"""The simulated world of a quorum: a virtual clock, and nodes whose disks are in memory.

It runs `Voter` and everything below it, and the handshake of two voters. One seed decides on all
that happens.
"""

from __future__ import annotations

import heapq
import random
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from checker import Checker, InvariantViolated, Replica
from faults import Conditions, DiskError, Faults, PowerLoss
from network import ConnectionEnd, Network

from raftlog.base.ids import NO_UUID
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.journal import Journal
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.engine.raft_state import Timing
from raftlog.node.quorum.membership import identity
from raftlog.node.quorum.peers.handshake import Handshake
from raftlog.node.quorum.repair.healing import Healing
from raftlog.node.quorum.voter import Voter
from raftlog.node.quorum.voter_set import Address, Member, VoterSet
from raftlog.testing.simulation.memory_files import MemoryFiles

DIRECTORY: Final = "/data/__cluster_metadata-0"
ELECTION_MS: Final = 300
STEPS_MAX: Final = 200_000


def member(node_id: int) -> Member:
    return Member(
        node_id,
        uuid.UUID(int=1000 + node_id),
        (Address("CONTROLLER", "127.0.0.1", 9000 + node_id),),
    )


@dataclass
class Node:
    node_id: int
    files: MemoryFiles = field(init=False)
    voter: Voter | None = None
    journal: Journal | None = None  # Of the last process. Kept while the node is down.
    replica: Replica | None = None
    life: int = 0
    term: int = 0
    high_watermark: int = 0
    timer: int = 0
    is_returning: bool = False  # It has lost its disk and does not vote yet.
    # Before that, all others had met it. Otherwise it had never voted, and may be taken for new.
    was_known: bool = False
    is_storing_return: bool = False  # It has caught up again, and a crash may interrupt the write.
    is_damaged: bool = False  # A file was damaged, and may not be repaired yet.
    is_full: bool = False  # Its disk takes no data.
    identity: identity.VoterIdentity | None = None
    handshake: Handshake | None = None
    peers: dict[int, ConnectionEnd] = field(default_factory=dict)


class World:
    """The nodes of one run, and the time."""

    def __init__(self, rng: random.Random, conditions: Conditions, guards: Guards | None) -> None:
        self.rng = rng
        self.guards = guards or Guards()
        self.conditions = conditions
        self.now_s = 0.0
        self.steps = 0
        self.is_healing = False  # There are no more faults.
        self.wiped_s = float("-inf")
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._counter = 0
        self.nodes = {node_id: Node(node_id) for node_id in range(1, conditions.voters + 1)}
        self.first_voters = frozenset(self.nodes)  # Those of the settings.
        self.checker = Checker(self)
        self.network = Network(self)
        self.faults = Faults(self)
        for node in self.nodes.values():
            self._use_disk(node, MemoryFiles())

    # --- time -------------------------------------------------------------------------------------

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        self._counter += 1
        heapq.heappush(self._events, (self.now_s + delay_s, self._counter, action))

    def every(self, rate_per_s: float, action: Callable[[], None]) -> None:
        if rate_per_s <= 0:
            return

        def again() -> None:
            action()
            self.later(self.rng.expovariate(rate_per_s), again)

        self.later(self.rng.expovariate(rate_per_s), again)

    def run_until(self, end_s: float, done: Callable[[], bool] = lambda: False) -> None:
        while self._events and not done():
            at_s, _, action = self._events[0]
            if at_s > end_s:
                break
            heapq.heappop(self._events)
            self.now_s = max(self.now_s, at_s)
            self.steps += 1
            if self.steps > STEPS_MAX:
                raise InvariantViolated("the run takes too many steps")
            action()
        if not done():
            self.now_s = end_s

    # --- nodes ------------------------------------------------------------------------------------

    def any_node(self) -> Node:
        return self.rng.choice(list(self.nodes.values()))

    def _use_disk(self, node: Node, files: MemoryFiles) -> None:
        node.files = files
        files.on_operation = lambda operation, path: self.faults.disk(node, operation, path)

    def start(self, node: Node) -> None:
        node.life += 1
        node.replica = Replica(self.checker, node.node_id)
        node.term = node.high_watermark = 0
        life = node.life
        known = identity.VoterIdentity(node.files, DIRECTORY)

        def returned() -> None:
            node.is_storing_return = True
            known.returned()
            node.is_returning = node.is_storing_return = False

        listed = VoterSet.of(self.first_voters if node.node_id in self.first_voters else ())
        healing = Healing(
            node.files,
            DIRECTORY,
            node_id=node.node_id,
            listed=listed,
            rng=self.rng,
            wall_ms=lambda: int(self.now_s * 1000),
        )
        voter = Voter(
            own=member(node.node_id),
            voters=listed,
            files=node.files,
            directory=DIRECTORY,
            state_machine=node.replica,
            send=lambda peer, message: self.network.send(node, life, peer, message),
            now_s=lambda: self.now_s,
            wall_ms=lambda: int(self.now_s * 1000),
            rng=random.Random(self.rng.getrandbits(32)),
            timing=Timing.of(ELECTION_MS),
            sizes=self.conditions.sizes,
            guards=self.guards,
            on_returned=returned,
            on_joining=known.joins,
        )

        def opened() -> None:
            at_once(healing.run(data_directory="/data"))
            known.open(self.rng)
            if node.is_storing_return and not known.has_lost_log:
                node.is_returning = False
            node.is_storing_return = False
            if node.identity is not None and node.identity.own != known.own:
                self._has_new_id(node)
            at_once(voter.open())
            self.checker.reopened(node, voter)
            if known.has_lost_log or (
                voter.journal.end_offset == 0
                and not known.has_met(voter.journal.voters.in_force, node.node_id)
            ):
                voter.engine.recovery.begin()
            node.identity = known
            node.handshake = Handshake(
                cluster_id="c",
                node_id=node.node_id,
                voters=lambda: voter.members.voters,
                identity=known,
                on_loss=voter.engine.recovery.begin,
            )
            node.voter = voter
            node.journal = voter.journal
            self.checker.restarted(node)
            self.started(node)

        self.guarded(node, opened)
        if node.voter is not None:
            self._turn(node)
            for peer in self.nodes:
                if peer != node.node_id:
                    self.later(
                        self.rng.uniform(0, 0.1),
                        lambda peer=peer: self.network.connect(node.node_id, peer),
                    )

    def started(self, node: Node) -> None:
        """Called when a node has read its files."""

    def _has_new_id(self, node: Node) -> None:
        """The node has set its log aside, or has lost the file with its id."""
        if not node.is_damaged:
            raise InvariantViolated(
                f"node {node.node_id} takes a crash for damage, and gives up its log"
            )
        node.is_returning = node.was_known = True
        node.identity = None
        self.checker.wiped(node)

    def guarded(self, node: Node, action: Callable[[], None]) -> None:
        """Run the node's code.

        A power loss crashes the node, and an injected disk error ends its process.
        """
        try:
            action()
        except PowerLoss:
            self.crash(node)
        except DiskError:
            self.crash(node, power=self.rng.random() < 0.3)
        else:
            self.checker.stepped(node)

    def _turn(self, node: Node) -> None:
        if node.voter is None:
            return
        self.guarded(node, node.voter.turn)
        if node.voter is None:
            return
        node.timer += 1
        timer = node.timer
        due_s = node.voter.engine.next_tick_s()
        if node.voter.has_more_to_do:
            due_s = self.now_s
        if due_s is not None:
            self.later(
                max(due_s - self.now_s, 0) + 0.001,
                lambda: self._turn(node) if node.timer == timer else None,
            )

    def turn_soon(self, node: Node) -> None:
        if self.rng.random() < 0.7:
            self._turn(node)
        else:
            node.timer += 1
            timer = node.timer
            self.later(
                self.rng.uniform(0, 0.002),
                lambda: self._turn(node) if node.timer == timer else None,
            )

    def crash(self, node: Node, *, power: bool = True) -> None:
        """End the node's process. Without power, a part of the unsynced data is lost."""
        node.voter = None
        if power:
            node.files.crash(self.rng)
        for peer in list(node.peers):
            self.network.lose(node.node_id, peer)
        if self.is_healing:
            self.start(node)
        else:
            life = node.life
            self.later(
                self.rng.uniform(0.05, 1.0),
                lambda: self.start(node) if node.life == life and node.voter is None else None,
            )

    def wipe(self, node: Node) -> None:
        """Let a node lose its disk for good, and start again with an empty one."""
        if node.voter is not None:
            self.crash(node)
            self._use_disk(node, MemoryFiles())
            node.is_returning = True
            node.is_storing_return = False
            node.is_damaged = False
            node.identity = None
            others = [other.identity for other in self.nodes.values() if other is not node]
            node.was_known = all(
                other is not None and other.known(node.node_id) != NO_UUID for other in others
            )
            self.checker.wiped(node)
            self.wiped_s = self.now_s

    def may_lose(self, node: Node) -> bool:
        """True if this node may lose its disk. At most a minority may, or one node of two."""
        return sum(other.is_returning or other.is_damaged for other in self.nodes.values()) < max(
            (len(self.nodes) - 1) // 2, 1
        )

    def is_one_of_two(self, node: Node) -> bool:
        return len(self.nodes) == 2
