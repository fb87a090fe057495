"""Polls the state of the cluster of `raftlog up` in a background thread."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftlog.base.config.flushing import FLUSH, is_durable
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin.evidence import Evidence
from raftlog.clients.connection.errors import ClientError

from .archive_watch import ArchiveWatch

if TYPE_CHECKING:
    from raftlog.base.protocol.history import ClusterEvent
    from raftlog.clients.admin.failovers import Note
    from raftlog.clients.admin.live_history import LiveHistory
    from raftlog.clients.admin.poller import ClusterPoller
    from raftlog.clients.connection.brokers import Brokers

REQUEST_TIMEOUT_S: Final = 2.0
STARTING_PAUSE_S: Final = 0.05
FAILING_PAUSE_S: Final = 0.25  # While a node is not ready.
PAUSE_S: Final = 1.0
IDLE_PAUSE_S: Final = 5.0  # For a healthy cluster that nobody looks at.
# With more partitions, the message rate is not shown, because it needs all end offsets.
COUNTED_PARTITIONS_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The state of the cluster, as one of its brokers answered.

    `evidence` says whether the counts can be believed.
    """

    brokers: frozenset[int] = frozenset()  # Those that are ready.
    evidence: Evidence = field(default_factory=lambda: Evidence(time_ms=0))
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


class News(NamedTuple):
    """What has happened since the last news."""

    events: list[ClusterEvent]
    notes: list[Note]


class Watch:
    """Keeps `view` up to date until `close`, and appends to `news` once the cluster is ready."""

    def __init__(
        self,
        addresses: Mapping[int, tuple[str, int]],
        *,
        config: Path | None = None,
        is_live: bool = False,
    ) -> None:
        """`config` has the client properties for a cluster that needs a login."""
        self.view: ClusterView | None = None  # None until a broker has answered.
        self.login_problem: str | None = None
        self.news: deque[News] = deque()
        # What the brokers said when all were first ready. None if they did not answer.
        self.is_durable: bool | None = None
        self.addresses = addresses
        self.config = config
        self._is_live = is_live
        self._due = threading.Event()
        self._archive = ArchiveWatch()
        self._exits: deque[tuple[int, int]] = deque()  # The id of a node, and when it has ended.
        self._history: LiveHistory | None = None
        self._was_ready = False
        self._told: set[Note] = set()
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

    def note_end(self, node_id: int) -> None:
        """Note that the process of a node has ended at this moment."""
        self._exits.append((node_id, wall_ms()))
        if (view := self.view) is not None:
            self.view = replace(view, brokers=view.brokers - {node_id})
        self.look_now()

    def _run(self) -> None:
        with poller_of(self.addresses, self.config) as poller:
            while not self._stop.is_set():
                self._due.clear()
                self._note_exits(poller)
                before = self.view
                self._look(poller)
                self._note_exits(poller)
                self._read_news(poller)
                pause_s = self._pause_s(before)
                # In a healthy cluster, each change of the view begins with a commit.
                while not self._due.wait(pause_s):
                    if pause_s != IDLE_PAUSE_S or not self._is_still_idle(poller):
                        break

    def _note_exits(self, poller: ClusterPoller) -> None:
        while self._exits:
            node_id, time_ms = self._exits.popleft()
            poller.note_alive(node_id, time_ms=time_ms)

    def _is_still_idle(self, poller: ClusterPoller) -> bool:
        if self.view is None or not poller.is_unchanged():
            return False
        return self._archive.warning(poller.brokers) == self.view.archive_warning

    def _look(self, poller: ClusterPoller) -> None:
        evidence = poller.poll()
        self.login_problem = login_problem(poller)
        brokers = poller.brokers
        try:
            view, metadata = view_of(poller, evidence)
        except ClientError:
            if self.view is not None:
                others = self.view.brokers - {poller.source}
                self.view = replace(
                    self.view,
                    brokers=evidence.ready_among(others),
                    evidence=evidence,
                    controller=evidence.controller,
                    messages_per_s=None,
                )
            return
        if view.brokers >= set(self.addresses):
            if not self._was_ready:
                self._was_ready = True
                poller.forget_absences()
                poller.asks_health = True
                self.is_durable = are_durable(brokers, self.addresses)
            view = replace(view, archive_warning=self._archive.warning(brokers))
            if self._is_live:
                with contextlib.suppress(ClientError):
                    view = self._with_rate(view, brokers, metadata)
        self.view = view

    def _read_news(self, poller: ClusterPoller) -> None:
        """The start does not wait for these requests, or for the import of their module."""
        if not self._was_ready or self.view is None or self._stop.is_set():
            return
        from raftlog.clients.admin.live_history import LiveHistory

        self._history = self._history or LiveHistory(poller, only_new=True)
        evidence = self.view.evidence
        events = self._history.read(gathers=True) if evidence.answering else []
        notes = self._history.notes(now_ms=evidence.time_ms)
        new = [note for note in notes if note not in self._told]
        self._told = set(notes)
        if events or new:
            self.news.append(News(events, new))

    def _pause_s(self, before: ClusterView | None) -> float:
        view = self.view
        if view is None or not self._was_ready:
            return STARTING_PAUSE_S
        if not view.brokers >= set(self.addresses):
            return FAILING_PAUSE_S
        # After a commit, look once more. The node that was asked may not have applied it yet.
        is_settled = before is not None and before.evidence.commit == view.evidence.commit
        is_calm = is_settled and not (view.under_replicated or view.leaderless)
        return IDLE_PAUSE_S if is_calm and not self._is_live else PAUSE_S

    def _with_rate(self, view: ClusterView, brokers: Brokers, metadata: Any) -> ClusterView:
        """Add the records per second since the last request."""
        from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
        from raftlog.clients.admin.queries.partitions import choose_partitions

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
    from raftlog.clients.admin.queries.configs import BROKER, Resource, describe_configs

    resources = [Resource(BROKER, str(node_id)) for node_id in node_ids]
    try:
        found = [describe_configs(brokers, resource, [FLUSH]) for resource in resources]
    except ClientError:
        return None
    return all(is_durable({each.name: each.value for each in configs}) for configs in found)


def poller_of(addresses: Mapping[int, tuple[str, int]], config: Path | None) -> ClusterPoller:
    """Return a poller for the nodes at these addresses."""
    from raftlog.clients.admin.poller import ClusterPoller
    from raftlog.clients.connection.session import Session

    servers = ",".join(f"{host}:{port}" for host, port in addresses.values())
    session = Session(servers, timeout_s=REQUEST_TIMEOUT_S, config=config)
    return ClusterPoller(session, addresses, patience_s=REQUEST_TIMEOUT_S)


def login_problem(poller: ClusterPoller) -> str | None:
    """Return what to do if the nodes refused the administrator's login in the last poll."""
    if poller.refusal is None:
        return None
    return (
        f"{poller.refusal}. `raftlog up` and `raftlog status` log in with "
        f"{poller.brokers.session.config}, so put the current password into that file. "
        'If it is lost, see "Change the administrator\'s password" in `raftlog docs tls-and-users`'
    )


def view_of(poller: ClusterPoller, evidence: Evidence) -> tuple[ClusterView, Any]:
    """Return the state of the cluster after a poll, and its Metadata. Raises ClientError."""
    from raftlog.clients.admin.queries.reassignments import count_added

    if not evidence.answering:
        raise ClientError("no node answers")
    metadata = poller.brokers.metadata()
    voters = () if evidence.quorum is None else evidence.quorum.current_voters
    view = summarise(
        metadata,
        controller=evidence.controller,
        added=count_added(poller.brokers, metadata.topics) if evidence.has_quorum else {},
        voters=frozenset(voter.replica_id for voter in voters),
    )
    return replace(view, brokers=evidence.ready_among(view.brokers), evidence=evidence), metadata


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
    from raftlog.clients.admin.queries.partitions import health_of, is_internal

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
