"""The addresses at which a node looks for the controllers.

A node begins with the addresses in its settings. Later it also uses the voters that it learns.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode, InconsistentClusterId
from raftlog.base.ids import METADATA_TOPIC_ID, NodeId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network.peers import PeerConnection
from raftlog.node.quorum.voter_set import Address, VoterSet, voters_of_settings

FIND_TIMEOUT_MS: Final = 2000
# Controllers that are known only by their address get ids from this one downwards.
FIRST_UNKNOWN_ID: Final = -2


class Controller(NamedTuple):
    node_id: NodeId
    host: str
    port: int

    @property
    def endpoint(self) -> tuple[str, int]:
        return self.host, self.port


class Controllers:
    """The controllers of the cluster. `use` is called with newer voters."""

    def __init__(self, settings: Settings) -> None:
        self.voters = voters_of_settings(settings.voters, settings.controller_listener_names[0])
        listed = [
            *settings.controller_bootstrap_addresses,
            *((voter.host, voter.port) for voter in settings.voters),
        ]
        self.bootstrap = tuple(
            Controller(FIRST_UNKNOWN_ID - number, host, port)
            for number, (host, port) in enumerate(listed)
        )
        # The last leader that a response has named, if it is not one of the known voters.
        self._leaders: dict[NodeId, Controller] = {}

    def use(self, voters: VoterSet) -> None:
        if voters.members:
            self.voters = voters
            self._leaders.clear()

    def learn(self, endpoints: Iterable[Any]) -> None:
        """Remember the address of the leader that a response names."""
        for leader in endpoints:
            if self.voters.get(leader.node_id) is None:
                self._leaders = {
                    leader.node_id: Controller(leader.node_id, leader.host, leader.port)
                }

    def get(self, node_id: NodeId) -> Controller | None:
        """Return the address of a controller, None if it is not known."""
        voter = self.voters.get(node_id)
        if voter is None:
            return self._leaders.get(node_id)
        return _controller(node_id, voter.addresses[0])

    def is_configured(self, controller: Controller) -> bool:
        """True if the settings have this address.

        An address from the log may be outdated, and may belong to another cluster by now.
        """
        return any(each.endpoint == controller.endpoint for each in self.bootstrap)

    def choose(self, wanted: NodeId, turn: int) -> Controller:
        """Return the controller `wanted`. If it is unknown, `turn` chooses one round-robin."""
        found = self.get(wanted)
        if found is not None:
            return found
        voters = [_controller(voter.node_id, voter.addresses[0]) for voter in self.voters.members]
        endpoints = {voter.endpoint for voter in voters}
        others = [each for each in self.bootstrap if each.endpoint not in endpoints]
        candidates = [*voters, *others]
        return candidates[turn % len(candidates)]


def _controller(node_id: NodeId, address: Address) -> Controller:
    return Controller(node_id, address.host, address.port)


async def find_leader(connection: PeerConnection, cluster_id: str) -> Controller | None:
    """Ask a controller for the id and the address of the leader, and close the connection.

    The request is a Fetch of the metadata log, because any controller names the leader in its
    response. Return None if the controller knows no leader.

    Raises PeerUnreachable, InconsistentClusterId.
    """
    try:
        asked = {
            "partition": 0,
            "current_leader_epoch": 0,
            "fetch_offset": 0,
            "log_start_offset": 0,
            "partition_max_bytes": 1,
        }
        topics = [{"topic_id": METADATA_TOPIC_ID, "partitions": [asked]}]
        fields = {
            "cluster_id": cluster_id,
            "max_wait": 0,
            "min_bytes": 0,
            "max_bytes": 1,
            "topics": topics,
        }
        response = await connection.request(ApiKey.FETCH, fields, timeout_ms=FIND_TIMEOUT_MS)
        if response.error_code == ErrorCode.inconsistent_cluster_id:
            raise InconsistentClusterId(
                f"the controller at {connection.peer} does not belong to cluster {cluster_id}"
            )
        leaders = response.node_endpoints
        return next((Controller(each.node_id, each.host, each.port) for each in leaders), None)
    finally:
        connection.close()
