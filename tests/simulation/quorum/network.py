"""The voters' simulated network: latency, lost and repeated frames, slow and blocked links."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from faults import DiskError, PowerLoss

from raftlog.node.network.peers import PeerUnreachable
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import FrameReceiver, FrameSender, MalformedMessage
from raftlog.node.quorum.peers.handshake import VoterRefused
from raftlog.node.quorum.voter import Voter


@dataclass
class ConnectionEnd:
    """One end of a connection."""

    generation: int
    sender: FrameSender
    receiver: FrameReceiver
    arrives_s: float = 0.0  # When the last frame arrives. Later frames arrive after it.
    sent_s: float = 0.0  # When the link has taken the last frame.


class Network:
    """Connects the nodes of a world again and again."""

    def __init__(self, world: Any) -> None:
        self._world = world
        self._rng = world.rng
        self.blocked: set[tuple[int, int]] = set()

    def connect(self, a: int, b: int) -> None:
        """Connect two nodes, or try again later if the link is blocked."""
        first = self._world.nodes[a]
        second = self._world.nodes[b]
        if first.voter is None or second.voter is None or (b in first.peers and a in second.peers):
            return
        if (a, b) in self.blocked or (b, a) in self.blocked:
            self._world.later(self._rng.uniform(0.02, 0.1), lambda: self.connect(a, b))
            return
        generation = self._rng.getrandbits(62)
        if not self._shake_hands(first, second, generation):
            self._world.later(self._rng.uniform(0.02, 0.1), lambda: self.connect(a, b))
            return
        for node, peer in ((first, b), (second, a)):
            if peer in node.peers:
                self._closed(node, peer)
            if node.voter is None:
                return
            in_order = self._world.guards.fifo
            node.peers[peer] = ConnectionEnd(
                generation, FrameSender(generation), FrameReceiver(generation, in_order=in_order)
            )
            hasten_s = self._rng.choice((None, 0.05))
            voter = node.voter
            self._world.guarded(
                node,
                lambda node=node, voter=voter, peer=peer, hasten_s=hasten_s: self._opened(
                    node, voter, peer, hasten_s
                ),
            )
            self._world.turn_soon(node)

    def _opened(self, node: Any, voter: Voter, peer: int, hasten_s: float | None) -> None:
        assert node.identity is not None
        if (
            node.identity.has_met(voter.journal.voters.in_force, node.node_id)
            and not node.identity.has_lost_log
        ):
            voter.engine.recovery.end()
            node.is_returning = node.is_returning and node.was_known
        voter.connected(peer, hasten_s=hasten_s)

    def _shake_hands(self, first: Any, second: Any, generation: int) -> bool:
        """Return False if the attempt fails."""
        lower, higher = sorted((first, second), key=lambda node: node.node_id)
        for accepting, dialling in ((lower, higher), (higher, lower)):
            assert dialling.voter is not None
            known = dialling.voter.members.contacts
            if accepting.node_id in known or not known:
                break  # Without voters, it tries the addresses in its settings.
        else:
            return False
        assert accepting.handshake is not None
        assert dialling.handshake is not None
        if not self._world.is_healing and self._rng.random() < self._world.conditions.dial_error:
            return False
        try:
            hello = dialling.handshake.hello(accepting.node_id, generation)
            accepting.handshake.check_hello(hello)
            _, welcome = accepting.handshake.admit(hello, is_connected=False)
            dialling.handshake.check_welcome(accepting.node_id, welcome)
        except PeerUnreachable, VoterRefused, DiskError:
            return False
        except PowerLoss:
            self._world.crash(self._rng.choice((accepting, dialling)))
            return False
        return True

    def lose(self, a: int, b: int) -> None:
        """Close a connection. Each end notices at its own time, then the nodes connect again."""
        side = self._world.nodes[a].peers.get(b) or self._world.nodes[b].peers.get(a)
        if side is None:
            return
        generation = side.generation
        for node_id, peer in ((a, b), (b, a)):
            delay_s = (
                0.0 if self._world.nodes[node_id].voter is None else self._rng.uniform(0, 0.05)
            )
            self._world.later(
                delay_s, lambda node_id=node_id, peer=peer: self._notice(node_id, peer, generation)
            )
        self._world.later(self._rng.uniform(0.005, 0.1), lambda: self.connect(a, b))

    def _notice(self, node_id: int, peer: int, generation: int) -> None:
        node = self._world.nodes[node_id]
        side = node.peers.get(peer)
        if side is not None and side.generation == generation:
            self._closed(node, peer)
            self._world.later(self._rng.uniform(0.005, 0.1), lambda: self.connect(node_id, peer))

    def _closed(self, node: Any, peer: int) -> None:
        node.peers.pop(peer, None)
        if node.voter is not None:
            voter = node.voter
            hasten_s = self._rng.choice((None, self._rng.uniform(0.01, 0.08)))
            self._world.guarded(node, lambda: voter.disconnected(peer, hasten_s=hasten_s))
            self._world.turn_soon(node)

    def send(self, node: Any, life: int, peer: int, message: Message) -> None:
        """Let a message arrive after a while, unless it is lost.

        `life` is that of the process that sends it.
        """
        world = self._world
        conditions = self._world.conditions
        side = node.peers.get(peer)
        world.checker.sent(node.node_id, peer, message)
        if side is None or node.life != life:
            return
        frame = side.sender.encode(message)
        if (node.node_id, peer) in self.blocked or (
            not world.is_healing and self._rng.random() < conditions.loss
        ):
            return
        latency_s = self._rng.uniform(0.0002, conditions.latency_ms_max / 1000)
        if (
            conditions.slow_bytes_per_s is not None
            and (not world.is_healing or world.checker.last_epoch is not None)
            and 1 in (node.node_id, peer)
        ):
            side.sent_s = max(side.sent_s, world.now_s) + len(frame) / conditions.slow_bytes_per_s
            latency_s += side.sent_s - world.now_s
        arrives_s = max(world.now_s + latency_s, side.arrives_s)
        if not world.is_healing and self._rng.random() < conditions.reordering:
            arrives_s = world.now_s + latency_s * self._rng.uniform(0, 20)
        else:
            side.arrives_s = arrives_s
        world.later(arrives_s - world.now_s, lambda: self._deliver(node.node_id, peer, frame))
        if not world.is_healing and self._rng.random() < conditions.duplication:
            world.later(
                arrives_s - world.now_s + latency_s * self._rng.uniform(0, 20),
                lambda: self._deliver(node.node_id, peer, frame),
            )

    def _deliver(self, sender: int, receiver: int, frame: bytes) -> None:
        node = self._world.nodes[receiver]
        side = node.peers.get(sender)
        if node.voter is None or side is None:
            return
        try:
            message = side.receiver.decode(frame)
            if message is None:
                return
            voter = node.voter
            self._world.guarded(node, lambda: voter.receive(sender, message))
        except MalformedMessage:
            self.lose(sender, receiver)
            return
        self._world.turn_soon(node)
