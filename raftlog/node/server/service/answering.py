"""Answers on the controller listener while a voter without data waits for its volume.

A closed port proves nothing: the controller may be restarting, or stopped for a recovery. So a
waiting voter says that it is empty. The answer is a DescribeCluster response without a cluster id,
and only other waiting nodes get it. All other connections are closed.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Network
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.messages import encode_response
from raftlog.node.broker.cluster.metadata_fetcher import OBSERVER_PREFIX
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.network.listener import Listener
from raftlog.node.quorum.peers.transport import CLIENT_ID_PREFIX
from raftlog.node.server.service.asking import CLIENT_ID

APIS: Final = (
    ApiKey.API_VERSIONS,
    ApiKey.DESCRIBE_CLUSTER,
    ApiKey.SASL_HANDSHAKE,
    ApiKey.SASL_AUTHENTICATE,
)


class WaitingVoter:
    """The controller listener of a node that waits for its volume."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.is_dialled = False  # A controller with a volume has tried to connect.
        self.is_observed = False  # A broker with a volume has tried to connect.
        # The reason why no new cluster may be bootstrapped, if this node knows one.
        self.objection: str | None = None

    @contextlib.asynccontextmanager
    async def listening(self, network: Network) -> AsyncIterator[None]:
        """Listen if the settings name this node as a voter.

        Raises RaftlogError if the address can't be used.
        """
        settings = self._settings
        is_listed = any(voter.node_id == settings.node_id for voter in settings.voters)
        async with contextlib.AsyncExitStack() as stack:
            for endpoint in settings.endpoints:
                if is_listed and endpoint.listener in settings.controller_listener_names:
                    listener = Listener(
                        network,
                        endpoint.host,
                        endpoint.port,
                        self._answer,
                        listener_name=endpoint.listener,
                        settings=settings,
                    )
                    stack.push_async_callback(listener.close)
                    await listener.start()
            yield

    def _answer(self, context: RequestContext, body: memoryview) -> Response:
        key = context.api_key
        version = context.api_version
        client_id = context.client_id or ""
        self.is_dialled |= client_id.startswith(CLIENT_ID_PREFIX)
        self.is_observed |= client_id.startswith(OBSERVER_PREFIX)
        if client_id != CLIENT_ID or not _is_supported(key, version):
            context.connection.close()
            return None

        fields: dict[str, Any]
        if key == ApiKey.API_VERSIONS:
            fields = {"api_keys": [_version_range(api) for api in APIS]}
        else:
            fields = {
                "cluster_id": "",
                "controller_id": self._settings.node_id,
                "brokers": [],
                "error_message": self.objection,
            }
        return [encode_response(key, version, context.correlation_id, fields)]


def _is_supported(api_key: int, version: int) -> bool:
    if api_key not in APIS:
        return False
    low, high = API_VERSIONS[api_key]
    return low <= version <= high


def _version_range(api_key: int) -> dict[str, int]:
    low, high = API_VERSIONS[api_key]
    return {"api_key": api_key, "min_version": low, "max_version": high}
