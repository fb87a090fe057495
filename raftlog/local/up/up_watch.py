"""Polls the state of the cluster of `raftlog up` in a background thread."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftlog.client.errors import ClientError
from raftlog.ids import TopicPartition
from raftlog.local.files.durability import FLUSH, is_durable

from .archive_watch import ArchiveWatch

if TYPE_CHECKING:
    from raftlog.client.brokers import Brokers

REQUEST_TIMEOUT_S: Final = 2.0
STARTING_PAUSE_S: Final = 0.05
PAUSE_S: Final = 1.0
IDLE_PAUSE_S: Final = 5.0  # For a healthy cluster that nobody looks at.
# With more partitions, the message rate is not shown, because it needs all end offsets.
COUNTED_PARTITIONS_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The state of the cluster, as one of its brokers answered."""

    brokers: frozenset[int] = frozenset()
    controller: int | None = None
    voters: frozenset[int] = frozenset()
    topics: int = 0
    partitions: int = 0
    under_replicated: int = 0
    leaderless: int = 0
    leads: Mapping[int, int] = field(default_factory=dict)
    in_sync: Mapping[int, int] = field(default_factory=dict)
    messages_per_s: float | None = None
    archive_warning: str | None = None

    def role_of(self, node_id: int) -> str:
        """Return the role of a node in the metadata quorum."""
        if self.controller == node_id:
            return "active"
        return "voter" if not self.voters or node_id in self.voters else "-"


class Watch:
    """Keeps `view` up to date until `close`. It is None while no broker answers."""

    def __init__(
        self,
        addresses: Mapping[int, tuple[str, int]],
        *,
        config: Path | None = None,
        is_live: bool = False,
    ) -> None:
        """`config` has the client properties for a cluster that needs a login."""
        self.view: ClusterView | None = None
        # What the brokers said when all were first ready. None if they did not answer.
        self.is_durable: bool | None = None
        self.addresses = addresses
        self.config = config
        self._is_live = is_live
        self._due = threading.Event()
        self._archive = ArchiveWatch()
        self._answered: set[int] = set()
        # The time of the last poll, and the sum of all end offsets at that time.
        self._ends: tuple[float, int] | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watch", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._stop.set()
        self._due.set()

    def look_now(self) -> None:
        self._due.set()

    def _run(self) -> None:
        from raftlog.client.brokers import Brokers
        from raftlog.client.session import Session

        servers = deque(f"{host}:{port}" for host, port in self.addresses.values())
        was_complete = False
        while not self._stop.is_set():
            with (
                Brokers(
                    Session(",".join(servers), timeout_s=REQUEST_TIMEOUT_S, config=self.config)
                ) as brokers,
                contextlib.suppress(ClientError),
            ):
                while not self._stop.is_set():
                    view, metadata = look(brokers)
                    view = replace(
                        view, brokers=frozenset(filter(self._has_answered, view.brokers))
                    )
                    if view.brokers >= set(self.addresses):
                        if not was_complete:
                            was_complete = True
                            self.is_durable = are_durable(brokers, self.addresses)
                        view = replace(view, archive_warning=self._archive.warning(brokers))
                        if self._is_live:
                            view = self._with_rate(view, brokers, metadata)
                    self.view = view
                    self._due.wait(self._pause_s(view))
                    self._due.clear()
            self.view = None
            servers.rotate(-1)  # The first one may accept connections without answering.

    def _pause_s(self, view: ClusterView) -> float:
        if not view.brokers >= set(self.addresses):
            return STARTING_PAUSE_S
        is_healthy = view.controller is not None and not (view.under_replicated or view.leaderless)
        return IDLE_PAUSE_S if is_healthy and not self._is_live else PAUSE_S

    def _has_answered(self, node_id: int) -> bool:
        if node_id in self.addresses and node_id not in self._answered:
            if not answers("{}:{}".format(*self.addresses[node_id]), self.config):
                return False
            self._answered.add(node_id)
        return True

    def _with_rate(self, view: ClusterView, brokers: Brokers, metadata: Any) -> ClusterView:
        """Add the records per second since the last request."""
        from raftlog.admin.queries.offsets import LATEST, known_offsets
        from raftlog.admin.queries.partitions import choose_partitions

        partitions = choose_partitions(metadata, [])
        if len(partitions) > COUNTED_PARTITIONS_MAX:
            return view
        ends = known_offsets(brokers, partitions, LATEST)
        now_s = time.monotonic()
        if len(ends) < len(partitions):
            return view
        total = sum(ends.values())
        before = self._ends
        self._ends = (now_s, total)
        if before is None:
            return view
        before_s, total_before = before
        if total < total_before:  # For example, a topic was deleted.
            return view
        return replace(view, messages_per_s=(total - total_before) / (now_s - before_s))


def are_durable(brokers: Brokers, node_ids: Iterable[int]) -> bool | None:
    """Ask whether all these brokers flush each record. Return None if one does not answer.

    Their files can't tell, because `raftlog configs set` overrides them.
    """
    from raftlog.admin.queries.configs import BROKER, Resource, describe_configs

    resources = [Resource(BROKER, str(node_id)) for node_id in node_ids]
    try:
        found = [describe_configs(brokers, resource, [FLUSH]) for resource in resources]
    except ClientError:
        return None
    return all(is_durable({each.name: each.value for each in configs}) for configs in found)


def look(brokers: Brokers) -> tuple[ClusterView, Any]:
    """Ask one of the brokers for the state of the cluster.

    Returns its Metadata response, too. Raises ClientError.
    """
    from raftlog.admin.queries.quorum import describe_quorum
    from raftlog.admin.queries.reassignments import count_added

    metadata = brokers.metadata()
    controller = None
    voters = frozenset[int]()
    with contextlib.suppress(ClientError):
        quorum = describe_quorum(brokers.client())
        if quorum.leader_id != -1:
            controller = quorum.leader_id
        voters = frozenset(voter.replica_id for voter in quorum.current_voters)
    added = count_added(brokers, metadata.topics)
    view = summarise(metadata, controller=controller, added=added, voters=voters)
    return view, metadata


def summarise(
    metadata: Any,
    *,
    controller: int | None,
    added: Mapping[TopicPartition, int],
    voters: frozenset[int] = frozenset(),
) -> ClusterView:
    """Count the partitions in a Metadata response.

    `added` is the number of replicas that a reassignment in progress adds to each partition.
    """
    from raftlog.admin.queries.partitions import health_of, is_internal

    partitions = [partition for topic in metadata.topics for partition in topic.partitions]
    health = health_of(metadata.topics, added)
    return ClusterView(
        brokers=frozenset(broker.node_id for broker in metadata.brokers),
        controller=controller,
        voters=voters,
        topics=sum(not is_internal(topic) for topic in metadata.topics),
        partitions=sum(
            len(topic.partitions) for topic in metadata.topics if not is_internal(topic)
        ),
        under_replicated=health["under_replicated"],
        leaderless=health["leaderless"],
        leads=Counter(partition.leader_id for partition in partitions),
        in_sync=Counter(node for partition in partitions for node in partition.isr_nodes),
    )


def answers(address: str, config: Path | None) -> bool:
    """True if a node answers a request itself. The metadata may still list its former process."""
    from raftlog.client.brokers import Brokers
    from raftlog.client.session import Session

    try:
        with Brokers(Session(address, timeout_s=REQUEST_TIMEOUT_S, config=config)) as broker:
            broker.metadata()
    except ClientError:
        return False
    return True
