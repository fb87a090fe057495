"""Asks the controllers on behalf of a node without data, with the login from its settings.

It changes nothing in the cluster.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import RaftlogError, RequestTimedOut
from raftlog.base.ids import NO_BROKER_EPOCH, NO_NODE, NodeId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.cluster.metadata_fetcher import MetadataFetcher
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.quorum.peers.handshake import QUESTION_TIMEOUT_MS, ask_log_status
from raftlog.node.server.apis.controllers import CONTROLLERS

CLIENT_ID: Final = "raftlog-volume"
METADATA_SILENCE_MS_MAX: Final = 60_000  # A large snapshot is read without a sign of progress.


class ControllerAnswer(NamedTuple):
    """The answer of a controller.

    `has_worked` is False while its cluster has never had an active controller, as far as it knows.
    """

    node_id: NodeId
    cluster_id: str
    voters: frozenset[NodeId]
    has_worked: bool
    has_leader: bool = False


class Waiting(NamedTuple):
    """A voter says that its volume is empty, and that it knows of no cluster that has worked.

    See answering.py.
    """

    node_id: NodeId


class Silence(NamedTuple):
    """A controller has given no usable answer, for `reason`. Its volume may have data."""

    reason: str


type Reply = ControllerAnswer | Waiting | Silence


async def ask_controllers(
    settings: Settings, environment: Environment, login: PeerLogin
) -> list[Reply]:
    """Ask each other controller that the settings name."""
    own_addresses = [
        (voter.host, voter.port) for voter in settings.voters if voter.node_id == settings.node_id
    ]
    addresses = dict.fromkeys((each.host, each.port) for each in Controllers(settings).bootstrap)
    return await asyncio.gather(
        *(
            _ask(settings, environment, login, *address)
            for address in addresses
            if address not in own_addresses
        )
    )


async def _ask(
    settings: Settings, environment: Environment, login: PeerLogin, host: str, port: int
) -> Reply:
    try:
        peer = await PeerConnection.open(
            environment.network,
            host,
            port,
            client_id=CLIENT_ID,
            timeout_ms=QUESTION_TIMEOUT_MS,
            login=login,
        )
    except PeerUnreachable as error:
        return Silence(str(error))
    try:
        request = {"include_cluster_authorized_operations": False, "endpoint_type": CONTROLLERS}
        cluster = await peer.request(
            ApiKey.DESCRIBE_CLUSTER, request, timeout_ms=QUESTION_TIMEOUT_MS
        )
        if cluster.error_code:
            return Silence(f"{host}:{port} answers {cluster.error_code.name}")
        if not cluster.cluster_id:
            # This is a waiting voter. It sends an error message if it objects to a new cluster.
            if cluster.error_message:
                return Silence(cluster.error_message)
            return Waiting(cluster.controller_id)
        log_status = await ask_log_status(
            peer, cluster_id=cluster.cluster_id, node_id=settings.node_id
        )
    except RaftlogError as error:
        return Silence(f"{host}:{port}: {error}")
    finally:
        peer.close()
    voters = frozenset(voter.broker_id for voter in cluster.brokers)
    return ControllerAnswer(
        node_id=log_status.node_id,
        cluster_id=cluster.cluster_id,
        voters=voters,
        has_worked=log_status.end_offset != 0 or log_status.has_lost_log,
        has_leader=cluster.controller_id != NO_NODE,
    )


async def read_metadata(
    settings: Settings, environment: Environment, cluster_id: str
) -> MetadataImage | None:
    """Return all that the quorum has committed, or None if no controller is active."""
    follower = MetadataFollower(MetadataImage())
    fetcher = MetadataFetcher(
        settings,
        environment,
        cluster_id=cluster_id,
        follower=follower,
        on_leader=lambda _: None,
        broker_epoch=lambda: NO_BROKER_EPOCH,
        controllers=Controllers(settings),
    )
    fetching = fetcher.start()
    try:
        while not fetcher.is_up_to_date:
            offset = follower.image.offset
            await follower.wait_for(
                lambda image: image.offset > offset,  # noqa: B023
                timeout_ms=METADATA_SILENCE_MS_MAX,
            )
    except RequestTimedOut:
        if fetching.done():
            # Raise the fetcher's error, if that is why no metadata has arrived.
            fetching.result()
        return None
    finally:
        await fetcher.close()
    return follower.image
