"""`Admin`'s methods for the metadata quorum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from raftlog.base.system.clocks import wall_ms
from raftlog.clients.connection.errors import InvalidArgument, Unreachable

from .choosing import node_id_of
from .connected import Connected
from .queries import quorum as requests
from .queries.cluster import machines_of


@dataclass(frozen=True, slots=True)
class QuorumReplica:
    """A node that replicates the metadata log.

    `lag` is its distance from the high watermark, in offsets.

    The times say how long ago it last fetched, and last had all records. A value is None if the
    leader does not know it, as after an election.
    """

    node: int
    role: Literal["leader", "voter", "observer"]
    log_end_offset: int | None
    lag: int | None
    since_fetch_ms: int | None
    since_caught_up_ms: int | None


@dataclass(frozen=True, slots=True)
class QuorumDescription:
    """The metadata quorum.

    Its `leader` is the active controller. `replicas` has the voters first, then the observers.
    """

    leader: int | None
    epoch: int
    high_watermark: int
    voters: tuple[int, ...]
    replicas: tuple[QuorumReplica, ...]


class QuorumAdmin(Connected):
    """Describes the metadata quorum and changes its voters."""

    def describe_quorum(self) -> QuorumDescription:
        """Return the quorum's leader, and how far each node has replicated the metadata log.

        Raises:
            Unreachable: There is no active controller.
        """
        brokers = self._brokers
        # Connect first, so that an unreachable cluster is not reported as a missing controller.
        brokers.retry(brokers.client)
        try:
            quorum = brokers.retry(lambda: requests.describe_quorum(brokers.client()))
        except Unreachable as error:  # The broker waits for a controller.
            raise Unreachable(
                f"{error}; it seems that there is no active controller. `raftlog doctor` says why"
            ) from None
        return description_of(quorum)

    def add_voter(self, node: int, *, address: str | None = None) -> tuple[int, ...]:
        """Make a running controller a voter, and return the ids of all voters.

        Nothing changes if it is a voter already.

        Args:
            node: The id of the controller.
            address: Its `HOST:PORT` for the other controllers. Only Apache Kafka needs this.

        Raises:
            Refused: The controller is not running, or has not replicated the metadata log within
                the time-out.
            InvalidArgument: Its broker has the same `broker.machine` as that of a voter.
        """
        if not isinstance(address, str | None):
            raise InvalidArgument(f"address {address!r} is not HOST:PORT")
        self._check_machine(node_id_of(node))
        return requests.add_voter(self._brokers, node_id_of(node), address)

    def remove_voter(self, node: int) -> tuple[int, ...]:
        """Remove a controller from the voters, and return the ids of the remaining voters.

        Nothing changes if the node is not a voter, so the call can be repeated.

        Args:
            node: The id of the controller, which may be down.

        Raises:
            Refused: It is the last voter, or the others have no majority without it.
        """
        return requests.remove_voter(self._brokers, node_id_of(node))

    def _check_machine(self, node_id: int) -> None:
        """Raise InvalidArgument if a new voter would share a machine with an existing voter.

        Only running brokers report their machine.
        """
        brokers = self._brokers
        running = set(brokers.retry(brokers.node_ids))
        if machine := machines_of(brokers, running & {node_id}).get(node_id):
            voters = set(self.describe_quorum().voters)
            compared = () if node_id in voters else sorted(running & voters)
            for voter, other in machines_of(brokers, compared).items():
                if other == machine:
                    raise InvalidArgument(
                        f"a machine has at most one voter, and {machine} has node {voter}: "
                        "remove that voter first"
                    )


def description_of(quorum: Any) -> QuorumDescription:
    """Return the quorum of a DescribeQuorum response that has just arrived."""
    now_ms = requests.leader_time_ms(quorum) or wall_ms()
    voters = (_replica(each, "voter", quorum, now_ms=now_ms) for each in quorum.current_voters)
    observers = (_replica(each, "observer", quorum, now_ms=now_ms) for each in quorum.observers)
    return QuorumDescription(
        leader=quorum.leader_id if quorum.leader_id >= 0 else None,
        epoch=quorum.leader_epoch,
        high_watermark=quorum.high_watermark,
        voters=tuple(sorted(voter.replica_id for voter in quorum.current_voters)),
        replicas=(*voters, *observers),
    )


def _replica(
    replica: Any, role: Literal["voter", "observer"], quorum: Any, *, now_ms: int
) -> QuorumReplica:
    def since(field: str) -> int | None:
        timestamp_ms: int | None = getattr(replica, field, None)
        return None if timestamp_ms is None or timestamp_ms < 0 else max(0, now_ms - timestamp_ms)

    leads = replica.replica_id == quorum.leader_id
    is_known = replica.log_end_offset >= 0
    return QuorumReplica(
        node=replica.replica_id,
        role="leader" if leads else role,
        log_end_offset=replica.log_end_offset if is_known else None,
        lag=max(0, quorum.high_watermark - replica.log_end_offset) if is_known else None,
        since_fetch_ms=0 if leads else since("last_fetch_timestamp"),
        since_caught_up_ms=0 if leads else since("last_caught_up_timestamp"),
    )
