"""The first page: the cluster's health, its nodes, its write rates and the doctor's findings."""

from __future__ import annotations

import contextlib
import heapq
from collections import Counter
from collections.abc import Hashable
from typing import Any, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from raftlog.clients.admin.evidence import Evidence
from raftlog.clients.admin.queries.cluster import registered_brokers
from raftlog.clients.admin.queries.log_dirs import directories_of
from raftlog.clients.admin.queries.partitions import health_of
from raftlog.clients.admin.queries.reassignments import count_added
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.doctor.diagnosis import diagnose_for_console
from raftlog.ops.doctor.findings import Diagnosis
from raftlog.pipelines.job_state.owners import is_bookkeeping

from .. import archive
from ..cluster import Cluster
from ..node_metrics import memory_by_node
from ..page import REFRESH_HEADER, cluster_of, render
from ..rates import Rates
from .groups import is_internal_row, list_groups

TAB: Final = ("Overview", "/")
MEMORY_FRESH_S: Final = 10.0
LATE_GROUPS_MAX: Final = 5
FINDINGS_FRESH_S: Final = 15.0  # They need many requests.


class Node(NamedTuple):
    """A node of the cluster. Sizes are None if they are not known."""

    node_id: int
    address: str
    is_broker: bool
    is_controller: bool
    is_active: bool = False  # The active controller.
    is_up: bool = True
    leads: int = 0
    in_sync: int = 0
    hosted: int = 0
    log_bytes: int | None = None
    free_bytes: int | None = None
    total_bytes: int | None = None


class Survey(NamedTuple):
    nodes: list[Node]
    topics: int
    partitions: int
    under_replicated: int
    leaderless: int


def survey(brokers: Brokers, evidence: Evidence) -> Survey:
    """Return the nodes and the partition counts of the cluster. Raises ClientError."""
    metadata = brokers.retry(brokers.metadata)
    partitions = [partition for topic in metadata.topics for partition in topic.partitions]
    leads = Counter(partition.leader_id for partition in partitions)
    in_sync = Counter(node for partition in partitions for node in partition.isr_nodes)
    hosted = Counter(node for partition in partitions for node in partition.replica_nodes)
    members = () if evidence.quorum is None else evidence.quorum.current_voters
    voters = frozenset(voter.replica_id for voter in members)

    live = {broker.node_id: f"{broker.host}:{broker.port}" for broker in metadata.brokers}
    # Metadata lists only live brokers. The registrations also have those that are down.
    addresses = dict(live)
    with contextlib.suppress(ClientError):
        addresses |= {
            broker.broker_id: f"{broker.host}:{broker.port}"
            for broker in registered_brokers(brokers)
        }
    # Without a quorum, nobody takes a node that does not answer off the list of live brokers.
    absent = evidence.absences.keys() - evidence.blocked
    nodes = [
        Node(
            node_id,
            addresses.get(node_id, ""),
            is_broker=node_id in addresses,
            is_controller=node_id in voters,
            is_active=node_id == evidence.controller,
            is_up=(node_id in live or node_id not in addresses) and node_id not in absent,
            leads=leads[node_id],
            in_sync=in_sync[node_id],
            hosted=hosted[node_id],
            **(disk_of(brokers, node_id) if node_id in evidence.answering else {}),
        )
        for node_id in sorted(addresses.keys() | voters)
    ]
    added = count_added(brokers, metadata.topics) if evidence.has_quorum else {}
    return Survey(
        nodes,
        sum(not is_bookkeeping(topic.name) for topic in metadata.topics),
        len(partitions),
        **health_of(metadata.topics, added),
    )


def disk_of(brokers: Brokers, node_id: int) -> dict[str, Any]:
    """Return the size of a node's logs and its disk space, as fields of `Node`.

    Several directories may share a disk, so their space is not added up. The directory with the
    least free space counts.
    """
    try:
        rows = directories_of(brokers, node_id, None, is_patient=False)
    except ClientError:
        return {}
    known = [
        (row.free_bytes, row.total_bytes)
        for row in rows
        if row.total_bytes is not None and row.free_bytes is not None
    ]
    free_bytes, total_bytes = min(known) if known else (None, None)
    return {
        "log_bytes": sum(row.size_bytes for row in rows),
        "free_bytes": free_bytes,
        "total_bytes": total_bytes,
    }


async def overview(request: Request) -> Response:
    cluster = cluster_of(request)
    memory = await cluster.known_soon("memory", memory_by_node, fresh_s=MEMORY_FRESH_S) or {}
    all_groups = await cluster.known_soon("groups", list_groups) or []
    groups = [row for row in all_groups if not is_internal_row(row)]
    late = heapq.nlargest(
        LATE_GROUPS_MAX, (row for row in groups if row.lag_max), key=lambda row: row.lag_max or 0
    )
    backup = await cluster.known_soon("backup", archive.backup_of, fresh_s=archive.FRESH_S)
    return render(
        request,
        "pages/overview.html",
        survey=await survey_of(cluster),
        evidence=await cluster.evidence(),
        backup=backup,
        memory=memory,
        groups=len(groups),
        late=late,
    )


async def survey_of(cluster: Cluster) -> Survey:
    evidence = await cluster.evidence()
    # A survey from before a failure or a repair is not shown after it.
    return await cluster.known(("survey", state_of(evidence)), survey, evidence)


def state_of(evidence: Evidence) -> Hashable:
    """Return a value that changes when a node fails or returns."""
    return (
        evidence.has_quorum,
        evidence.controller,
        evidence.answering,
        evidence.unfenced,
        evidence.blocked,
        frozenset((node, evidence.exact_condition_of(node)) for node in evidence.answering),
    )


def diagnose(brokers: Brokers) -> Diagnosis:
    return diagnose_for_console(brokers.session)


async def attention(request: Request) -> Response:
    """Show the findings of `raftlog doctor`, but none from before a change of the nodes' state."""
    cluster = cluster_of(request)
    evidence = await cluster.evidence()
    figures = await survey_of(cluster)
    state = state_of(evidence), bool(figures.under_replicated), bool(figures.leaderless)
    has_changed = cluster.forget_if_changed("findings", state)
    found = None
    # The doctor may take seconds. An open page first takes the old findings away.
    if not (has_changed and REFRESH_HEADER in request.headers):
        found = await cluster.current("findings", diagnose, fresh_s=FINDINGS_FRESH_S)
    return render(request, "pages/attention.html", found=found, evidence=evidence)


async def rates(request: Request) -> Response:
    """Return the write rates, for the plots."""
    cluster = cluster_of(request)
    history: Rates = cluster.kept("rates", Rates)
    await cluster.known("rates", history.look, fresh_s=history.pause_s)
    return JSONResponse(history.columns())


ROUTES: Final = (Route("/", overview), Route("/attention", attention), Route("/rates", rates))
