"""Requests that describe the metadata quorum and change its voters."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import METADATA_TOPIC
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import InvalidArgument, Refused
from raftlog.clients.connection.wire import WireClient, check

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields
    from raftlog.clients.connection.brokers import Brokers

# DescribeQuorum has directory ids and addresses from this version on.
DIRECTORIES_VERSION: Final = 2
PAUSE_S: Final = 0.5
METADATA_LOG: Final = {
    "topics": [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]
}


class AddressNeeded(Refused):
    """The cluster knows the controller, but not its address."""


class _Members(NamedTuple):
    """The directory ids of the voters and observers, and the listeners of the controllers."""

    voters: dict[int, Any]
    observers: dict[int, Any]
    listeners: dict[int, list[dict[str, Any]]]


def describe_quorum(client: WireClient) -> Fields:
    """Return the state of the metadata quorum. Raises ClientError."""
    partition: Fields = _ask_quorum(client).topics[0].partitions[0]
    check(partition.error_code, getattr(partition, "error_message", None))
    return partition


def leader_time_ms(quorum: Fields) -> int | None:
    """Return the leader's time, which is in its own entry. It is None before Kafka 3.3."""
    for voter in quorum.current_voters:
        if voter.replica_id == quorum.leader_id and getattr(voter, "last_fetch_timestamp", -1) >= 0:
            return int(voter.last_fetch_timestamp)
    return None


def clock_ahead_ms(quorum: Fields, *, asked_ms: int, answered_ms: int) -> int | None:
    """Return how far the leader's clock is ahead of this machine's, if the response shows that."""
    if (leader_ms := leader_time_ms(quorum)) is None:
        return None
    # The leader read its clock during the request. Assume the smallest possible difference.
    return max(0, leader_ms - answered_ms) or min(0, leader_ms - asked_ms)


def describe_controllers(client: WireClient, *, without_vote: bool = False) -> dict[int, str]:
    """Return the addresses of the voters or, with `without_vote`, of the other controllers.

    The result is empty if the cluster does not report them. Raises ClientError.
    """
    answer = _ask_quorum(client)
    voters = {voter.replica_id for voter in answer.topics[0].partitions[0].current_voters}
    nodes = (
        node
        for node in getattr(answer, "nodes", ())
        if (node.node_id in voters) != without_vote and node.listeners
    )
    return {node.node_id: f"{node.listeners[0].host}:{node.listeners[0].port}" for node in nodes}


def _ask_quorum(client: WireClient) -> Fields:
    answer = client.request(ApiKey.DESCRIBE_QUORUM, METADATA_LOG)
    check(answer.error_code, getattr(answer, "error_message", None))
    return answer


def add_voter(brokers: Brokers, node_id: int, address: str | None) -> tuple[int, ...]:
    """Make a controller a voter, unless it is one. Returns the voters. Raises ClientError."""

    def add() -> None:
        members = _members(brokers)
        if node_id in members.voters:
            return
        # Only raftlog reports the addresses of controllers without a vote. With Apache Kafka they
        # must be given.
        has_address = address is not None or node_id in members.listeners
        if node_id not in members.observers or not has_address:
            start = (
                shell_command("raftlog", "start", "-c", "FILE")
                + " (or DIR, on a machine with several brokers)"
            )
            problem = (
                f"node {node_id} is not running as a controller of this cluster: "
                f"start it first, with {start}"
            )
            if node_id in members.observers:
                raise AddressNeeded(
                    Code.REQUEST_TIMED_OUT, f"{problem}; if it runs Apache Kafka, give its address"
                )
            raise Refused(Code.REQUEST_TIMED_OUT, problem)
        listeners = members.listeners[node_id] if address is None else [_listener(members, address)]
        fields = {
            "timeout": brokers.timeout_ms,
            "voter_id": node_id,
            "voter_directory_id": members.observers[node_id],
            "listeners": listeners,
        }
        _change(brokers, ApiKey.ADD_RAFT_VOTER, fields, done=Code.DUPLICATE_VOTER)

    return _until_done(brokers, add)


def remove_voter(brokers: Brokers, node_id: int) -> tuple[int, ...]:
    """Remove a controller from the voters, if it is one. Returns the voters. Raises ClientError."""

    def remove() -> None:
        voters = _members(brokers).voters
        if node_id in voters:
            _change(
                brokers,
                ApiKey.REMOVE_RAFT_VOTER,
                {"voter_id": node_id, "voter_directory_id": voters[node_id]},
                done=Code.VOTER_NOT_FOUND,
            )

    return _until_done(brokers, remove)


def _change(brokers: Brokers, api_key: int, fields: dict[str, Any], *, done: int) -> None:
    """Send a change.

    A request may be sent twice, so the error `done` means that it has taken effect already.
    """
    answer = brokers.ask_controller(api_key, {"cluster_id": None, **fields})
    if answer.error_code != done:
        check(answer.error_code, answer.error_message)


def _until_done(brokers: Brokers, change: Callable[[], None]) -> tuple[int, ...]:
    """Repeat a change until the time-out, while the controller says that it can't be made yet.

    Returns the voters.
    """
    deadline_s = monotonic_s() + brokers.timeout_s
    while True:
        try:
            brokers.retry(change)
            return tuple(sorted(brokers.retry(lambda: _members(brokers)).voters))
        except Refused as error:
            if error.code != Code.REQUEST_TIMED_OUT or monotonic_s() + PAUSE_S >= deadline_s:
                raise
        time.sleep(PAUSE_S)


def _members(brokers: Brokers) -> _Members:
    answer = brokers.ask(ApiKey.DESCRIBE_QUORUM, METADATA_LOG, version_min=DIRECTORIES_VERSION)
    check(answer.error_code, answer.error_message)
    partition = answer.topics[0].partitions[0]
    check(partition.error_code, partition.error_message)
    return _Members(
        voters={
            replica.replica_id: replica.replica_directory_id for replica in partition.current_voters
        },
        observers={
            replica.replica_id: replica.replica_directory_id for replica in partition.observers
        },
        listeners={
            node.node_id: [
                {"name": each.name, "host": each.host, "port": each.port} for each in node.listeners
            ]
            for node in answer.nodes
        },
    )


def _listener(members: _Members, address: str) -> dict[str, Any]:
    """Return the listener at this address.

    The listener for controllers has the same name on all nodes.
    """
    host, _, port = address.rpartition(":")
    if not (host and port.isascii() and port.isdigit() and int(port) < 65536):
        raise InvalidArgument(f"address {address!r} is not HOST:PORT")
    name = next(listeners[0]["name"] for listeners in members.listeners.values() if listeners)
    return {"name": name, "host": host.strip("[]"), "port": int(port)}
