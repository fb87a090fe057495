"""Finds out where the partitions of a cluster are, and which of them are moving."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from raftlog.base.ids import TopicPartition
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable

from ..queries.cluster import knows_fenced_brokers, machines_of, registered_brokers
from ..queries.log_dirs import directories_of, is_cordoned
from ..queries.reassignments import Ongoing, assignment_of, list_ongoing
from .placement import Assignment


@dataclass(frozen=True, slots=True)
class Survey:
    """The brokers of a cluster, and the partitions on them."""

    racks: Mapping[int, str | None]  # The rack of each running broker.
    assignment: Assignment  # The replicas after the moves in progress.
    ongoing: Mapping[TopicPartition, Ongoing]
    leaders: Mapping[TopicPartition, int]
    down: frozenset[int] = frozenset()  # Registered brokers that are not running.
    # The size of the largest replica, if a broker reports it.
    sizes: Mapping[TopicPartition, int] = field(default_factory=dict)
    cordoned: frozenset[int] = frozenset()  # Running brokers that get no new replicas.
    # The machine of each running broker that names one.
    machines: Mapping[int, str] = field(default_factory=dict)
    # The error of each broker that counts as running, but did not answer.
    silent: Mapping[int, str] = field(default_factory=dict)

    def hosted(self, node_id: int) -> list[TopicPartition]:
        """Return the partitions with a replica on this broker, even if it is moving away."""
        return [
            key
            for key, replicas in self.assignment.items()
            if node_id in replicas
            or (key in self.ongoing and node_id in self.ongoing[key].replicas)
        ]

    def changes(self, plan: Assignment) -> dict[TopicPartition, tuple[int, ...]]:
        """Return the part of a plan that is neither done nor in progress."""
        return {
            key: replicas for key, replicas in plan.items() if self.assignment.get(key) != replicas
        }

    def check_all_run(self, *, but: int | None = None) -> None:
        """Raise ClientError if a broker other than `but` is down: its replicas would look lost."""
        if down := sorted(self.down - {but}):
            raise ClientError(
                f"broker {down[0]} is down: start it, "
                f"or replace it with `{shell_command('raftlog', 'cluster', 'replace', down[0])}`"
            )
        self.check_all_answer(but=but)

    def check_all_answer(self, *, but: int | None = None) -> None:
        """Raise ClientError if a broker other than `but` counts as running but did not answer.

        Otherwise a plan would give it replicas.
        """
        if silent := sorted(self.silent.keys() - {but}):
            raise ClientError(
                f"broker {silent[0]} is down, or does not answer: {self.silent[silent[0]]}"
            )


def survey_partitions(brokers: Brokers) -> Survey:
    """Survey only the replicas and moves.

    This does not ask each broker, so the fields from `down` on are empty. Raises ClientError.
    """
    # List the moves before the metadata, so that a move that ends in between is not missed.
    ongoing = list_ongoing(brokers)
    metadata = brokers.retry(brokers.metadata)
    return Survey(
        racks=dict(sorted((broker.node_id, broker.rack) for broker in metadata.brokers)),
        assignment={
            key: ongoing[key].target if key in ongoing else replicas
            for key, replicas in assignment_of(metadata).items()
        },
        ongoing=ongoing,
        leaders={
            TopicPartition(topic.name, each.partition_index): each.leader_id
            for topic in metadata.topics
            for each in topic.partitions
        },
    )


def survey(brokers: Brokers) -> Survey:
    """Survey the partitions, the brokers and their disks. Raises ClientError."""
    registered = registered_brokers(brokers)
    found = survey_partitions(brokers)
    down = {
        broker.broker_id
        for broker in registered
        if broker.broker_id not in found.racks or broker.is_fenced
    }
    if not knows_fenced_brokers(brokers):
        replicas = (*found.assignment.values(), *(move.replicas for move in found.ongoing.values()))
        down |= {node for nodes in replicas for node in nodes} - found.racks.keys()

    sizes: dict[TopicPartition, int] = {}
    cordoned = set()
    machines: dict[int, str] = {}
    silent: dict[int, str] = {}
    for node in found.racks:
        try:
            directories = directories_of(brokers, node, None, is_patient=False)
        except ClientError as error:
            # It may have just stopped. A user who may not see the disks gets a plan without sizes.
            if isinstance(error, Unreachable):
                silent[node] = str(error)
                continue
            directories = []
        if is_cordoned(directories):
            cordoned.add(node)
        for replica in (replica for directory in directories for replica in directory.replicas):
            key = TopicPartition(replica.topic, replica.partition)
            sizes[key] = max(sizes.get(key, 0), replica.size_bytes)
        machines |= machines_of(brokers, [node])

    racks = {node: rack for node, rack in found.racks.items() if node not in down}
    return replace(
        found,
        racks=racks,
        down=frozenset(down),
        sizes=sizes,
        cordoned=frozenset(cordoned),
        machines=machines,
        silent=silent,
    )
