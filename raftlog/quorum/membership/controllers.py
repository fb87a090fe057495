"""Where a node finds the controllers: the voters that it knows, and the addresses in its settings
to begin with.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from raftlog.config.node import Settings
from raftlog.errors import ErrorCode, InconsistentClusterId
from raftlog.ids import METADATA_TOPIC_ID, NodeId
from raftlog.network.peers import PeerConnection
from raftlog.protocol.apis import ApiKey
from raftlog.quorum.voter_set import Address, VoterSet, voters_of_settings

FIND_TIMEOUT_MS: Final = 2000
# Nodes of which only the address is known have the ids from here down.
FIRST_UNKNOWN_ID: Final = -2


class Controller(NamedTuple):
    node_id: NodeId
    host: str
    port: int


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
        self._leaders: dict[NodeId, Controller] = {}  # Named by other nodes.

    def use(self, voters: VoterSet) -> None:
        if voters.members:
            self.voters = voters
            self._leaders.clear()

    def learn(self, endpoints: Iterable[Any]) -> None:
        """Take over the address of the leader from a response."""
        for leader in endpoints:
            if self.voters.get(leader.node_id) is None:
                self._leaders = {
                    leader.node_id: Controller(leader.node_id, leader.host, leader.port)
                }

    def get(self, node_id: NodeId) -> Controller | None:
        """Return the address of a controller, None if it is not known."""
        voter = self.voters.get(node_id)
        return (
            self._leaders.get(node_id)
            if voter is None
            else _controller(node_id, voter.addresses[0])
        )

    def is_configured(self, controller: Controller) -> bool:
        """True if the settings have this address.

        One from the log may be outdated, and another cluster may be there now.
        """
        return any(each[1:] == controller[1:] for each in self.bootstrap)

    def choose(self, wanted: NodeId, turn: int) -> Controller:
        """Return the controller `wanted`, or if it is not known, another one in each turn."""
        found = self.get(wanted)
        if found is not None:
            return found
        voters = [_controller(voter.node_id, voter.addresses[0]) for voter in self.voters.members]
        places = {voter[1:] for voter in voters}
        candidates = [*voters, *(each for each in self.bootstrap if each[1:] not in places)]
        return candidates[turn % len(candidates)]


def _controller(node_id: NodeId, address: Address) -> Controller:
    return Controller(node_id, address.host, address.port)


async def find_leader(
    connection: PeerConnection, cluster_id: str
) -> tuple[NodeId, str, int] | None:
    """Ask a controller for the id and the address of the leader, and close the connection.

    Return None if it knows none.

    Raises PeerUnreachable; InconsistentClusterId. Any controller names the leader when it is asked
    for the metadata log.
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
        return next(
            ((leader.node_id, leader.host, leader.port) for leader in response.node_endpoints), None
        )
    finally:
        connection.close()
