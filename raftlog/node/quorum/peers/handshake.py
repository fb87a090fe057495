"""The handshake of two voters on a new connection.

The connecting voter sends a hello, and the accepting voter sends a welcome. Both messages have
directory ids, so a voter learns that it has lost its log before any Raft message is exchanged.

The voters also exchange the version of their messages. The welcome has the version of the accepting
voter, and the connecting voter sends its own in its first frame. A voter refuses a version below
VERSION_MIN. It accepts a higher one than its own, because the newer voter must adapt.

A hello that is addressed to no node is a status request, called a question. The answer says which
controller is there, and where its log ends.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import astuple

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import NO_NODE, NO_UUID, NodeId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.quorum.membership.identity import VoterIdentity
from raftlog.node.quorum.membership.missing import OTHER_CLUSTER
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import VERSION, VERSION_MIN
from raftlog.node.quorum.states import MetadataLogStatus
from raftlog.node.quorum.voter_set import VoterSet

RAFT_API_KEY: Final = int(ApiKey.RAFTLOG_RAFT)
RAFT_API_VERSION: Final = 0
QUESTION_TIMEOUT_MS: Final = 2000

# Id of the connecting voter and of the other one, generation, log id of the connecting voter,
# whether it has lost its log, the log id that it knows of the other, length of the cluster id.
_HELLO: Final = struct.Struct(">iiq16s?16sB")
# Status, log id, whether the log was lost. Then the version, or the reason of a refusal.
WELCOME: Final = struct.Struct(">h16s?")
_VERSION: Final = struct.Struct(">i")
_ACCEPTED: Final = 0
_REFUSED: Final = 1
_NOT_READY: Final = 2
_LOG_LOST: Final = 3  # The connecting voter has lost its log and does not know it.
_ANSWERED: Final = 4  # The answer to a question. The fields of MetadataLogStatus follow.
# The directory of the connecting voter was replaced.
_REPLACED: Final = 5
_LOG_STATUS: Final = struct.Struct(">iiiq?")


class VoterRefused(RaftlogError):
    """One of two voters refuses the connection. The text says why."""


class OtherCluster(VoterRefused):
    """The connecting voter, `peer`, belongs to another cluster."""

    def __init__(self, peer: NodeId, text: str) -> None:
        super().__init__(text)
        self.peer = peer


class PeerReplaced(VoterRefused):
    """The other voter has a directory that was replaced."""

    def __init__(self, peer: NodeId) -> None:
        super().__init__(
            f"a process of node {peer} has a metadata log that another one has replaced"
        )


class Replaced(VoterRefused):
    """Another voter says that the directory of this one was replaced."""


class Hello(NamedTuple):
    peer: NodeId
    generation: int


class Handshake:
    """Writes and checks the hellos and welcomes of one voter.

    `on_loss` is called when another voter says that the log was lost.
    """

    def __init__(
        self,
        *,
        cluster_id: str,
        node_id: NodeId,
        voters: Callable[[], VoterSet],
        identity: VoterIdentity,
        on_loss: Callable[[], None],
    ) -> None:
        """`voters` returns the newest voters that this node knows."""
        self._cluster_id = cluster_id.encode()
        self._node_id = node_id
        self._voters = voters
        self._identity = identity
        self._on_loss = on_loss

    def hello(self, peer: NodeId, generation: int) -> bytes:
        identity = self._identity
        ids = (identity.own.bytes, self._has_new_log, identity.known(peer).bytes)
        return (
            _HELLO.pack(self._node_id, peer, generation, *ids, len(self._cluster_id))
            + self._cluster_id
        )

    def check_hello(self, body: bytes) -> Hello:
        """Check the cluster id and the node ids in a hello. Raises VoterRefused.

        Call `admit` before the connection is used.
        """
        try:
            peer, wanted, generation, _, _, _, length = _HELLO.unpack_from(body)
        except struct.error:
            raise VoterRefused("not a hello") from None
        cluster_id = body[_HELLO.size :]
        if len(cluster_id) != length:
            raise VoterRefused("not a hello")
        if cluster_id != self._cluster_id:
            text = OTHER_CLUSTER.format(
                peer=peer,
                theirs=cluster_id.decode(errors="replace"),
                ours=self._cluster_id.decode(),
            )
            raise OtherCluster(peer, text)
        if wanted == NO_NODE:
            return Hello(peer, generation)  # Any node of the cluster may ask a question.

        if wanted != self._node_id:
            raise VoterRefused(
                f"node {peer} looks for node {wanted} at the address of node {self._node_id}"
            )
        voters = self._voters()
        if peer == self._node_id:
            raise VoterRefused(f"there are two nodes with the id {peer}")
        # With `kraft.version` 0 only the voters of the settings may connect. A node that has lost
        # its log can't be sure of that version: the lost log may have had other voters.
        has_static_voters = bool(voters.members) and not voters.kraft_version
        if has_static_voters and peer not in voters.ids and not self._identity.has_lost_log:
            raise VoterRefused(
                f"node {peer} is not one of the voters {sorted(voters.ids)}. To add it, "
                "raise kraft.version to 1 first"
            )
        return Hello(peer, generation)

    def admit(self, body: bytes, *, is_connected: bool) -> tuple[bool, bytes]:
        """Return whether the connection is accepted, and the welcome. The hello must be valid.

        Raises VoterRefused; StorageError if the ids could not be stored.
        """
        peer, _, _, log_id, has_lost_log, known, _ = _HELLO.unpack_from(body)
        own_id = uuid.UUID(bytes=known)
        peer_id = uuid.UUID(bytes=log_id)
        if peer_id in self._identity.replaced:
            raise PeerReplaced(peer)
        if own_id not in (NO_UUID, self._identity.own):
            # The other voter knows this one by an earlier directory.
            self._note_loss()
        if is_connected and self._identity.known(peer) != peer_id:
            raise VoterRefused(
                f"node {peer} is already connected, from another directory; "
                "are there two nodes with this id?"
            )
        if not self._identity.admit(peer, peer_id, has_lost_log=has_lost_log):
            return False, self._welcome(_LOG_LOST) + b"the log was lost"
        return True, self._welcome(_ACCEPTED) + _VERSION.pack(VERSION)

    def answer(self, log_status: MetadataLogStatus) -> bytes:
        """Return the answer to a question."""
        return self._welcome(_ANSWERED) + _LOG_STATUS.pack(*astuple(log_status))

    def refusal(self, reason: VoterRefused) -> bytes:
        status = _REPLACED if isinstance(reason, PeerReplaced) else _REFUSED
        return self._welcome(status) + str(reason).encode()

    def not_ready(self, reason: str) -> bytes:
        """Return a welcome after which the other voter tries again."""
        return self._welcome(_NOT_READY) + reason.encode()

    def _welcome(self, status: int) -> bytes:
        return WELCOME.pack(status, self._identity.own.bytes, self._has_new_log)

    def check_welcome(self, peer: NodeId, welcome: bytes) -> None:
        """Check that the other voter has accepted the connection, and that this one may use it.

        Raises PeerUnreachable to try again; VoterRefused; StorageError.
        """
        status, log_id, has_lost_log = WELCOME.unpack_from(welcome)
        rest = welcome[WELCOME.size :]
        reason = rest.decode(errors="replace")
        if uuid.UUID(bytes=log_id) in self._identity.replaced:
            raise PeerReplaced(peer)
        if status == _REPLACED:
            raise Replaced(f"node {peer} knows a newer metadata log of node {self._node_id}")
        if status == _NOT_READY:
            raise PeerUnreachable(reason)
        if status == _LOG_LOST:
            self._note_loss()
            raise PeerUnreachable(reason)  # The next attempt says that the log was lost.
        if status != _ACCEPTED:
            raise VoterRefused(f"node {peer} refuses the connection: {reason}")
        _check_version(peer, _VERSION.unpack_from(rest)[0] if len(rest) >= _VERSION.size else 0)
        if not self._identity.admit(peer, uuid.UUID(bytes=log_id), has_lost_log=has_lost_log):
            raise PeerUnreachable(f"node {peer} has lost its log")

    @property
    def _has_new_log(self) -> bool:
        """True if this node knows that others may know it by an earlier directory.

        The other voters accept a new id only if this flag is set.
        """
        return self._identity.has_lost_log or self._identity.has_returned

    def _note_loss(self) -> None:
        if not self._has_new_log:
            # Stop voting before the loss is stored, because the write may fail.
            self._on_loss()
            self._identity.lost()


async def ask_log_status(
    connection: PeerConnection, *, cluster_id: str, node_id: NodeId
) -> MetadataLogStatus:
    """Ask a controller who it is, and close the connection.

    `node_id` is the node that asks. Raises PeerUnreachable, VoterRefused.
    """
    cluster = cluster_id.encode()
    question = (
        _HELLO.pack(node_id, NO_NODE, 0, NO_UUID.bytes, False, NO_UUID.bytes, len(cluster))
        + cluster
    )
    try:
        answer = bytes(
            await connection.request_raw(
                RAFT_API_KEY, RAFT_API_VERSION, [question], timeout_ms=QUESTION_TIMEOUT_MS
            )
        )
    finally:
        connection.close()
    if len(answer) < WELCOME.size:
        raise VoterRefused(f"{connection.peer} is not a controller of this cluster")
    status, _, _ = WELCOME.unpack_from(answer)
    rest = answer[WELCOME.size :]
    if status == _ANSWERED and len(rest) >= _LOG_STATUS.size:
        return MetadataLogStatus(*_LOG_STATUS.unpack_from(rest))
    reason = rest.decode(errors="replace")
    error_type = PeerUnreachable if status == _NOT_READY else VoterRefused
    raise error_type(f"{connection.peer}: {reason}")


def is_question(hello: bytes) -> bool:
    """True if a valid hello is addressed to no node."""
    _, wanted, *_ = _HELLO.unpack_from(hello)
    return bool(wanted == NO_NODE)


def check_first_message(peer: NodeId, message: Message) -> None:
    """Check the version that the connecting voter sends first. Raises VoterRefused."""
    _check_version(peer, message["version"] if message["type"] == "version" else 0)


def _check_version(peer: NodeId, version: int) -> None:
    if version < VERSION_MIN:
        raise VoterRefused(
            f"node {peer} runs a release that is too old for a rolling upgrade: "
            "stop all nodes, upgrade them, and start them again"
        )
