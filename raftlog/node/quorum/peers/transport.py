"""Connections between controllers.

Each pair of voters has one, on the controller listener. It is opened again when it is lost.

Of two voters, the one with the larger id connects. Controllers that are not voters connect to all
voters. The other side tries too if it hears nothing for a while: a firewall may block only one
direction, or a voter may have missed a change of the voters.

The node that connects sends a request with a private API key, see handshake.py; after the response,
the connection carries only Raft frames. Each connection has a random generation, and its frames are
numbered. So messages arrive in order and once, and nothing from an old connection arrives after a
reconnect.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import struct
import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol

from raftlog.base.background import problem, repeat, traceback_of
from raftlog.base.backoff import Backoff
from raftlog.base.environment import Network
from raftlog.base.errors import ApiError, RaftlogError, StorageError
from raftlog.base.ids import NodeId
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.network.frame_connection import Send
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerRefused, PeerUnreachable
from raftlog.node.quorum.membership.identity import VoterIdentity
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import (
    FRAME_BYTES_MAX,
    VERSION,
    FrameReceiver,
    FrameSender,
    MalformedMessage,
)
from raftlog.node.quorum.peers.handshake import (
    RAFT_API_KEY,
    RAFT_API_VERSION,
    WELCOME,
    Handshake,
    OtherCluster,
    Replaced,
    VoterRefused,
    ask_log_status,
    check_first_message,
    is_question,
)
from raftlog.node.quorum.states import MetadataLogStatus
from raftlog.node.quorum.voter_set import Address, Member, VoterSet

DIAL_TIMEOUT_MS: Final = 2000
REDIAL_MS_MIN: Final = 10  # Pause after a lost or failed connection. Doubles up to the maximum.
REDIAL_MS_MAX: Final = 200
REFUSED_PAUSE_MS: Final = 2000  # Pause after another voter has refused this one.
KEEPALIVE_MS: Final = 1000  # An idle connection gets a frame after this time.
# If a voter that should connect to this one is silent for this time, this one tries.
PATIENCE_MS: Final = 2500
PATIENCE_CHECK_MS: Final = 250
SILENCE_MS_MAX: Final = 4000  # A connection without any frame for this time is closed.
REFUSED_REASONS_MAX: Final = 100  # Each reason is logged once. This many are remembered.

CLIENT_ID_PREFIX: Final = "raft-"
_CORRELATION_ID: Final = struct.Struct(">i")
_LOG_ID: Final = struct.Struct("16s")

_log = logging.getLogger(__name__)


class LinksOwner(Protocol):
    """The quorum that uses these connections."""

    @property
    def voters(self) -> VoterSet:
        """The voters that this node knows."""

    @property
    def contacts(self) -> Mapping[NodeId, Member]:
        """The voters to connect to. Some may have been removed already."""

    @property
    def log_status(self) -> MetadataLogStatus | None:
        """The end and the state of the log. None while the log is being loaded."""

    def log_lost(self) -> None:
        """Stop voting, because another voter knows that this one has lost its log.

        This is called before the two exchange Raft messages.
        """

    def replaced(self, sign: str) -> None:
        """Stop this voter, because its directory was replaced. `sign` says who reported that."""

    def link_opened(self, peer: NodeId) -> None:
        """Handle a new connection."""

    def link_closed(self, peer: NodeId) -> None: ...

    def received(self, peer: NodeId, message: Message) -> None:
        """Handle a message. The connection is closed if this raises MalformedMessage."""


class _Link:
    """One connection to one voter."""

    def __init__(self, peer: NodeId, generation: int, *, in_order: bool) -> None:
        self.peer = peer
        self.sender = FrameSender(generation)
        self.receiver = FrameReceiver(generation, in_order=in_order)
        self.send: Send
        self.abort: Callable[[], None]
        self.told_replaced: tuple[uuid.UUID, ...] = ()
        self.lost = asyncio.Event()
        self.sent_s = self.received_s = asyncio.get_running_loop().time()

    async def falls_silent(self) -> bool:
        """Wait until the connection is lost (False), or has been silent for PATIENCE_MS (True)."""
        loop = asyncio.get_running_loop()
        was_silent = False
        while not self.lost.is_set():
            left_s = self.received_s + PATIENCE_MS / 1000 - loop.time()
            # Look twice. After a pause of this process, frames may be waiting in the socket.
            if left_s <= 0 and was_silent:
                return True
            was_silent = left_s <= 0
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(left_s, PATIENCE_CHECK_MS / 1000)):
                    await self.lost.wait()
        return False


class Links:
    """This voter's connections to all others."""

    def __init__(
        self,
        *,
        network: Network,
        rng: random.Random,
        cluster_id: str,
        node_id: NodeId,
        identity: VoterIdentity,
        owner: LinksOwner,
        login: PeerLogin,
        listed: VoterSet,
    ) -> None:
        """`listed` are the voters of the settings.

        Their addresses are tried after those in the log, which are outdated if all controllers have
        moved.
        """
        self._listed = {voter.node_id: voter.addresses[0] for voter in listed.members}
        self._cluster_id = cluster_id
        self._network = network
        self._rng = rng
        self._node_id = node_id
        self._identity = identity
        self._owner = owner
        self._login = login
        self._handshake = Handshake(
            cluster_id=cluster_id,
            node_id=node_id,
            voters=lambda: owner.voters,
            identity=identity,
            on_loss=lambda: self._owner.log_lost(),
        )
        self._links: dict[NodeId, _Link] = {}
        self._half_open: dict[_Link, None] = {}  # Accepted, but without a frame so far.
        self._tasks: list[asyncio.Task[None]] = []
        self._dialling: dict[NodeId, asyncio.Task[None]] = {}
        self._problems: dict[NodeId, str] = {}  # Why this voter can't connect to others.
        self._refused: set[str] = set()  # Why this voter refused others; logged once each.
        self._is_open = False

    def start(self) -> None:
        self._is_open = True
        keep_alive = repeat(
            self._keep_alive,
            interval_ms=KEEPALIVE_MS,
            what="watching the connections between controllers",
        )
        self._tasks.append(
            asyncio.get_running_loop().create_task(
                keep_alive, name=f"raft keep-alive {self._node_id}"
            )
        )
        self.follow()

    def follow(self) -> None:
        """Connect to the voters, which may have changed.

        Existing connections to former voters stay until they are lost.
        """
        wanted = self._owner.contacts.keys() - {self._node_id}
        for peer in self._dialling.keys() - wanted:
            self._dialling.pop(peer).cancel()
        for peer in sorted(wanted - self._dialling.keys()):
            task = asyncio.get_running_loop().create_task(
                self._keep_dialling(peer), name=f"raft dial {self._node_id} to {peer}"
            )
            self._dialling[peer] = task

    async def close(self) -> None:
        self._is_open = False
        tasks = [*self._tasks, *self._dialling.values()]
        for task in tasks:
            task.cancel()
        for link in (*self._links.values(), *self._half_open):
            link.abort()
        self._links.clear()
        self._half_open.clear()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._tasks.clear()
        self._dialling.clear()

    async def missing(self) -> dict[NodeId, str]:
        """Return the voters without a connection, each with the reason."""
        missing = sorted(self._owner.voters.ids - self._links.keys() - {self._node_id})
        return {peer: self._problems.get(peer) or await self._reason(peer) for peer in missing}

    async def _reason(self, peer: NodeId) -> str:
        """Say why a voter that should connect to this one has not done so."""
        try:
            address = self._addresses(peer)[0]
            (await self.connect(address)).close()
        except Exception as error:
            return problem(error)
        return f"{address.host}:{address.port} answers, but has not connected to this node"

    def _addresses(self, peer: NodeId) -> list[Address]:
        """Return the addresses to try for a voter, at least one. Raises PeerUnreachable."""
        voter = self._owner.contacts.get(peer)
        listed = self._listed.get(peer)
        if voter is None:
            raise PeerUnreachable(f"node {peer} is no voter any more")
        addresses = [voter.addresses[0]]
        if listed is not None and listed not in addresses:
            addresses.append(listed)
        return addresses

    async def search(self, addresses: Iterable[Address]) -> None:
        """Ask who is at these addresses, and look for the missing voters there.

        The log may have only their former addresses.
        """
        present = [
            voter.addresses[0]
            for voter in self._owner.contacts.values()
            if voter.node_id in self._links
        ]

        async def ask(address: Address) -> None:
            with contextlib.suppress(RaftlogError, ApiError):
                self._listed[(await self.ask(address)).node_id] = address

        await asyncio.gather(*(ask(address) for address in addresses if address not in present))

    async def ask(self, address: Address) -> MetadataLogStatus:
        """Return which controller is at an address.

        Raises PeerUnreachable, PeerRefused, VoterRefused.
        """
        return await ask_log_status(
            await self.connect(address), cluster_id=self._cluster_id, node_id=self._node_id
        )

    async def connect(self, address: Address) -> PeerConnection:
        """Open a connection for requests to another controller.

        Raises PeerUnreachable, PeerRefused.
        """
        host = address.host
        port = address.port
        client_id = f"{CLIENT_ID_PREFIX}{self._node_id}"
        return await PeerConnection.open(
            self._network,
            host,
            port,
            client_id=client_id,
            timeout_ms=DIAL_TIMEOUT_MS,
            login=self._login,
        )

    def send(self, peer: NodeId, message: Message) -> None:
        """Send a message. It is dropped if there is no connection; Raft can handle that."""
        link = self._links.get(peer)
        if link is not None:
            link.sent_s = asyncio.get_running_loop().time()
            link.send([link.sender.encode(message)])

    # --- connecting -------------------------------------------------------------------------------

    async def _keep_dialling(self, peer: NodeId) -> None:
        backoff = Backoff(first_ms=REDIAL_MS_MIN, max_ms=REDIAL_MS_MAX)
        while True:
            await self._until_missing(peer)
            try:
                link = await self._dial(peer)
                backoff.reset()
                await link.lost.wait()
            except Replaced as sign:
                self._owner.replaced(str(sign))
                return
            except (VoterRefused, PeerRefused) as refusal:
                if self._problems.get(peer) != str(refusal):
                    _log.error("can't join the metadata quorum with node %d: %s", peer, refusal)
                self._problems[peer] = str(refusal)
                backoff.pause_once(REFUSED_PAUSE_MS)
            except (PeerUnreachable, ApiError) as error:
                self._problems[peer] = str(error)
            except Exception as error:
                # For example, the disk is full or the truststore can't be read. Keep trying: the
                # operator may fix it while this node runs.
                if self._problems.get(peer) != problem(error):
                    _log.error(
                        "can't connect to the controller on node %d: %s",
                        peer,
                        problem(error),
                        exc_info=traceback_of(error),
                    )
                self._problems[peer] = problem(error)
            await asyncio.sleep(backoff.next_pause_ms() * self._rng.uniform(0.5, 1.0) / 1000)

    async def _until_missing(self, peer: NodeId) -> None:
        """Wait until this node should connect to `peer`.

        If this node is the connecting side, that is as soon as there is no connection. Otherwise
        `peer` gets PATIENCE_MS to connect first. A connection that `peer` has opened is replaced
        after the same time of silence, because the other direction may work.
        """
        while True:
            link = self._links.get(peer)
            if link is not None:
                if await link.falls_silent():
                    return
            elif peer < self._node_id or self._node_id not in self._owner.voters.ids:
                return
            else:
                await asyncio.sleep(PATIENCE_MS / 1000)
                if peer not in self._links:
                    return

    async def _dial(self, peer: NodeId) -> _Link:
        """Connect to a voter, trying each of its addresses.

        Raises PeerUnreachable, PeerRefused, VoterRefused, StorageError.
        """
        *others, last = self._addresses(peer)
        for address in others:
            with contextlib.suppress(PeerUnreachable, PeerRefused, VoterRefused):
                return await self._dial_at(address, peer)
        return await self._dial_at(last, peer)

    async def _dial_at(self, address: Address, peer: NodeId) -> _Link:
        connection = await self.connect(address)
        try:
            generation = self._rng.getrandbits(62)
            hello = self._handshake.hello(peer, generation)
            welcome = await connection.request_raw(
                RAFT_API_KEY, RAFT_API_VERSION, [hello], timeout_ms=DIAL_TIMEOUT_MS
            )
            if len(welcome) < WELCOME.size:
                raise PeerUnreachable(f"node {peer} is not a controller of this cluster")
            self._handshake.check_welcome(peer, bytes(welcome))
        except BaseException:
            connection.close()
            raise
        link = _Link(peer, generation, in_order=True)
        link.abort = connection.close
        link.send = connection.upgrade(
            lambda frame: self._take(link, frame), lambda: self._lose(link)
        )
        link.send([link.sender.encode({"type": "version", "version": VERSION})])
        self._open(link)
        return link

    # --- accepting --------------------------------------------------------------------------------

    def handle(self, context: RequestContext, body: memoryview) -> Response:
        """Handle the request of a voter that wants to use this connection for Raft frames."""
        correlation_id = _CORRELATION_ID.pack(context.correlation_id)
        hello = bytes(body)
        try:
            peer, generation = self._handshake.check_hello(hello)
            if is_question(hello):
                log_status = self._owner.log_status
                if log_status is not None:
                    return [correlation_id, self._handshake.answer(log_status)]
            if is_question(hello) or not self._is_open:
                return [
                    correlation_id,
                    self._handshake.not_ready("this node is starting or stopping"),
                ]
            is_accepted, welcome = self._handshake.admit(hello, is_connected=peer in self._links)
        except VoterRefused as refusal:
            self._log_refused(context.connection.peer, str(refusal))
            if isinstance(refusal, OtherCluster) and refusal.peer in self._owner.voters.ids:
                self._problems[refusal.peer] = str(refusal)
            return [correlation_id, self._handshake.refusal(refusal)]
        except StorageError as error:
            return [correlation_id, self._handshake.not_ready(str(error))]

        # The link stays half-open until its first frame, which has the other voter's version.
        if is_accepted:
            link = _Link(peer, generation, in_order=True)
            link.abort = context.connection.abort
            self._half_open[link] = None
            link.send = context.connection.upgrade(
                lambda frame: self._take(link, frame), lambda: self._lose(link)
            )
        return [correlation_id, welcome]

    # --- open connections, on both sides ----------------------------------------------------------

    def _open(self, link: _Link) -> None:
        """Begin to use a connection. It replaces an earlier connection to the same node."""
        old = self._links.pop(link.peer, None)
        if old is not None:
            old.abort()
            old.lost.set()
            self._owner.link_closed(link.peer)
        self._links[link.peer] = link
        self._problems.pop(link.peer, None)
        _log.debug("connected to the controller on node %d", link.peer)
        self._tell_replaced()
        self._owner.link_opened(link.peer)

    def _tell_replaced(self) -> None:
        """Send the ids of replaced directories to the connected nodes that have not got them.

        On a new connection they are sent before any Raft message.
        """
        replaced = self._identity.replaced
        for link in tuple(self._links.values()):
            if link.told_replaced != replaced:
                link.told_replaced = replaced
                self.send(
                    link.peer,
                    {"type": "replaced", "log_ids": b"".join(log_id.bytes for log_id in replaced)},
                )

    def _learn_replaced(self, link: _Link, log_ids: bytes) -> None:
        """Store the ids of replaced directories, and close the connections to them.

        Raises MalformedMessage.
        """
        if len(log_ids) % _LOG_ID.size:
            raise MalformedMessage(f"{len(log_ids)} bytes are no list of log ids")
        try:
            self._identity.learn_replaced(
                uuid.UUID(bytes=log_id) for (log_id,) in _LOG_ID.iter_unpack(log_ids)
            )
        except StorageError as error:
            self._log_refused(f"node {link.peer}", str(error))
            self._drop(link)  # The next connection brings the ids again.
        for other in (*self._links.values(), *self._half_open):
            if self._identity.known(other.peer) in self._identity.replaced:
                self._drop(other)

    def drop_all(self) -> None:
        """Close all connections. New ones are opened as after any loss."""
        for link in tuple(self._links.values()):
            self._drop(link)

    def _drop(self, link: _Link) -> None:
        """Close a connection, and ignore the frames that have already arrived."""
        link.abort()
        self._lose(link)

    def _take(self, link: _Link, frame: bytes) -> None:
        """Handle a frame. A malformed one closes the connection."""
        try:
            if len(frame) > FRAME_BYTES_MAX:
                raise MalformedMessage(f"a frame of {len(frame)} bytes is too large")
            message = link.receiver.decode(frame)
            if message is not None:
                self._receive(link, message)
        except MalformedMessage as error:
            _log.warning(
                "closing the connection to the controller on node %d: %s", link.peer, error
            )
            link.abort()

    def _receive(self, link: _Link, message: Message) -> None:
        """Handle a message. Raises MalformedMessage."""
        if link in self._half_open:
            self._half_open.pop(link, None)
            try:
                check_first_message(link.peer, message)
            except VoterRefused as refusal:
                self._log_refused(f"node {link.peer}", str(refusal))
                link.abort()
                return
            self._open(link)
        if self._links.get(link.peer) is not link:
            return  # This is an old connection.
        link.received_s = asyncio.get_running_loop().time()
        if message["type"] == "replaced":
            self._learn_replaced(link, message["log_ids"])
        elif message["type"] not in ("keepalive", "version"):
            self._owner.received(link.peer, message)

    def _lose(self, link: _Link) -> None:
        link.lost.set()
        self._half_open.pop(link, None)
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            _log.debug("lost the connection to the controller on node %d", link.peer)
            self._owner.link_closed(link.peer)

    async def _keep_alive(self) -> None:
        """Close the connections that are silent, and send something on idle ones."""
        now_s = asyncio.get_running_loop().time()
        for link in tuple(self._links.values()):
            if now_s - link.received_s > SILENCE_MS_MAX / 1000:
                _log.warning(
                    "closing the connection to the controller on node %d: "
                    "it has sent nothing for %d ms",
                    link.peer,
                    SILENCE_MS_MAX,
                )
                link.abort()
            elif now_s - link.sent_s >= KEEPALIVE_MS / 1000:
                self.send(link.peer, {"type": "keepalive"})

    def _log_refused(self, where: str, reason: str) -> None:
        """Log each reason once, not for each attempt."""
        if reason not in self._refused:
            if len(self._refused) >= REFUSED_REASONS_MAX:
                self._refused.clear()
            self._refused.add(reason)
            _log.error("refused the connection of a controller from %s: %s", where, reason)
