"""Decommissions a broker, and checks whether a lost broker can be replaced.

A broker is unregistered only after it is empty and has stopped. It may get new partitions while it
still runs, so it is emptied once more after it has stopped.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound
from raftlog.clients.connection.progress import OnProgress, Progress

from ..queries.cluster import is_running, registered_brokers, unregister
from ..queries.configs import BROKER, Resource, describe_configs
from ..queries.partitions import grouped
from .balance import carry_out
from .placement import Assignment, plan_moves
from .survey import Survey, survey

POLL_S: Final = 0.5
NAMED_MAX: Final = 3  # Partitions in a printed command.
COMPARING_SETTING: Final = "unclean.recovery.timeout.ms"  # Only releases that compare logs have it.


class StillVoter(ClientError):
    """A broker can't leave the cluster, because its node is a voter of the metadata quorum.

    `command` removes the vote.
    """

    def __init__(self, node_id: int) -> None:
        super().__init__(node_id)
        self.command = shell_command("raftlog", "quorum", "remove-voter", node_id)

    def __str__(self) -> str:
        return f"node {self.args[0]} is also a controller: take away its vote with `{self.command}`"


def find_broker(brokers: Brokers, found: Survey, node_id: int) -> Any | None:
    """Return the registration of a broker, or None if it is unregistered but still has replicas.

    Raises NotFound.
    """
    registered = {broker.broker_id: broker for broker in registered_brokers(brokers)}
    if node_id not in registered and not found.hosted(node_id):
        raise NotFound(
            Code.BROKER_ID_NOT_REGISTERED,
            f"no such broker: {node_id}; registered are {', '.join(map(str, sorted(registered)))}",
        )
    return registered.get(node_id)


def plan_without(found: Survey, node_id: int) -> Assignment:
    """Return the plan that empties a broker. Raises ClientError if there is none."""
    found.check_all_run(but=node_id)
    others = {node: rack for node, rack in found.racks.items() if node != node_id}
    largest = max(found.hosted(node_id), key=lambda key: len(found.assignment[key]), default=None)
    if largest is not None and (needed := len(found.assignment[largest])) > len(others):
        fewer = shell_command(
            "raftlog",
            "topics",
            "reassign",
            *with_options([largest.topic], "-r", len(others), "--execute"),
        )
        raise ClientError(
            f"{largest.topic} has {counted(needed, 'replica')}, "
            f"but without broker {node_id} there are only {counted(len(others), 'broker')}: "
            f"add one with `raftlog cluster add`, or lower the number with `{fewer}`"
        )
    return plan_moves(
        found.assignment,
        others,
        sizes=found.sizes,
        only_missing=True,
        cordoned=found.cordoned,
        machines=found.machines,
    )


def empty(
    brokers: Brokers, found: Survey, node_id: int, *, rate_bytes: int, progress: OnProgress | None
) -> None:
    """Move all partitions away from a broker, including those that it gets meanwhile.

    Raises ClientError.
    """
    while found.hosted(node_id):
        carry_out(
            brokers, found, plan_without(found, node_id), rate_bytes=rate_bytes, progress=progress
        )
        found = survey(brokers)


def unregister_when_stopped(
    brokers: Brokers, node_id: int, *, rate_bytes: int, progress: OnProgress | None
) -> None:
    """Wait until an empty broker has stopped, and unregister it. Raises ClientError."""
    if is_running(brokers, node_id):
        try:
            if progress is not None:
                progress(
                    Progress(f"broker {node_id} is empty: stop it now, and it will be unregistered")
                )
            while is_running(brokers, node_id):
                time.sleep(POLL_S)
        except KeyboardInterrupt as interrupt:
            interrupt.add_note(f"broker {node_id} is empty, but still registered")
            raise
        # The broker may have got new partitions while it was still running.
        empty(brokers, survey(brokers), node_id, rate_bytes=rate_bytes, progress=progress)
    if any(broker.broker_id == node_id for broker in registered_brokers(brokers)):
        unregister(brokers, node_id)


def check_replaceable(
    brokers: Brokers, found: Survey, node_id: int, *, by_new_node: bool
) -> list[TopicPartition]:
    """Raise ClientError if a broker is running, or if replacing it would silently lose records.

    Returns its partitions without a leader.
    """
    broker = find_broker(brokers, found, node_id)
    if broker is not None and not broker.is_fenced:
        raise ClientError(
            f"broker {node_id} is running: stop it first, "
            f"or use `{shell_command('raftlog', 'cluster', 'decommission', node_id)}`"
        )
    lost = sorted(key for key in found.hosted(node_id) if found.leaders[key] < 0)
    if lost:
        is_compared = _compares_logs(brokers, found)
        if not (by_new_node and is_compared):
            raise ClientError(_why_not_replaceable(found, node_id, lost, is_compared=is_compared))
    return lost


def unclean_election(names: Sequence[TopicPartition]) -> str:
    """Return the command that elects leaders for these partitions.

    If they are many, it names all partitions without a leader.
    """
    if len(names) > NAMED_MAX:
        return "raftlog topics elect-leaders --unclean --all"
    words = [f"{topic}:{','.join(map(str, numbers))}" for topic, numbers in grouped(names).items()]
    return shell_command("raftlog", "topics", "elect-leaders", "--unclean", names=words)


def _compares_logs(brokers: Brokers, found: Survey) -> bool:
    """True if the cluster elects an empty log only in an unclean election by the operator.

    Asking the brokers is enough: controllers are never upgraded after them.
    """
    answers = (
        describe_configs(brokers, Resource(BROKER, str(node)), [COMPARING_SETTING])
        for node in found.racks
    )
    return all(any(entry.name == COMPARING_SETTING for entry in entries) for entries in answers)


def _why_not_replaceable(
    found: Survey, node_id: int, lost: Sequence[TopicPartition], *, is_compared: bool
) -> str:
    """Say what to do about the partitions of a broker that have no leader."""
    others = f" (and {counted(len(lost) - 1, 'other partition')})" if len(lost) > 1 else ""
    if with_copies := [key for key in lost if set(found.assignment[key]) & found.racks.keys()]:
        instead = (
            f"elect the most complete of the other logs with `{unclean_election(with_copies)}`"
        )
    elif is_compared:
        instead = (
            "prepare a new node with its id: "
            f"`{shell_command('raftlog', 'cluster', 'replace', node_id, '--dir', 'DIR')}`"
        )
    elif all(key in lost for key in found.assignment if key.topic in {each.topic for each in lost}):
        instead = "delete the topic first"
    else:
        instead = (
            "prepare a new node with its id by `raftlog quorum init`: "
            "such a partition is then empty"
        )
    return (
        f"{lost[0]}{others} has no other replica in sync: start broker {node_id} with its data, "
        f"or {instead}"
    )
