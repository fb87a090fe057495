"""The state of a cluster that another process runs on this machine, for `raftlog status`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from raftlog.base.protocol.health_report import HealthReport
from raftlog.base.version import VERSION
from raftlog.clients.admin.evidence import NO_QUORUM, READY, Evidence
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.node_files import FOLDER, client_address, prepared_nodes
from raftlog.ops.local.security.protection import ADMIN

from .archive_watch import ArchiveWatch
from .running import has_been_ready, process_of, services_of
from .up_watch import ClusterView, login_problem, poller_of, view_of

STARTING: Final = "starting"
STOPPED: Final = "stopped"
DEGRADED: Final = "degraded"


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """One node. `leads` and `in_sync` count partitions.

    `state` is READY, STOPPED or else STARTING, as programs expect. `condition` is more exact.
    `code` is as `compiled.running_code` returns it, or None if the node has not said it.
    """

    node: int
    address: str
    state: str
    condition: str
    quorum: str
    leads: int
    in_sync: int
    code: str | None = None


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """`process` is None if the cluster is stopped. `view` is None if no node answers.

    `evidence` is None until the cluster has been ready. See NodeStatus for `condition`.
    `other_release` is what the nodes run, if that has another version than this installation.
    """

    state: str
    condition: str
    evidence: Evidence | None
    process: int | None
    bootstrap_servers: str
    services: Mapping[str, str]
    nodes: tuple[NodeStatus, ...]
    view: ClusterView | None
    other_release: str | None = None


def cluster_status(directory: Path) -> ClusterStatus:
    """Read the files of the cluster in a directory, and ask its nodes if it is running.

    Raises ClientError.
    """
    process = process_of(directory)
    addresses = {number: client_address(directory, number) for number in prepared_nodes(directory)}
    servers = {number: f"{host}:{port}" for number, (host, port) in addresses.items()}
    evidence, view = None, None
    reports: Mapping[int, HealthReport] = {}
    if process is not None and addresses:
        evidence, view, reports = _look(directory, addresses)
    codes = {number: report.code for number, report in reports.items() if report.code}
    releases = (report.release for report in reports.values() if report.release)
    nodes = tuple(
        _node_status(number, server, view, evidence, codes.get(number))
        for number, server in servers.items()
    )
    if process is None:
        state = STOPPED
    elif nodes and all(node.state == READY for node in nodes):
        state = READY
    else:
        state = STARTING
    has_faults = evidence is not None and bool(evidence.faults)
    services = {} if process is None else services_of(directory)
    return ClusterStatus(
        state=state,
        condition=_condition_of(evidence) if state == STARTING or has_faults else state,
        evidence=evidence,
        process=process,
        bootstrap_servers=",".join(servers.values()),
        services=services,
        nodes=nodes,
        view=view,
        other_release=next((each for each in releases if VERSION not in each.split()), None),
    )


def admin_config(directory: Path) -> Path | None:
    """Return the client properties of the cluster's administrator, if it needs a login."""
    login = directory / FOLDER / f"{ADMIN}.properties"
    return login if login.exists() else None


def _look(
    directory: Path, addresses: Mapping[int, tuple[str, int]]
) -> tuple[Evidence | None, ClusterView | None, dict[int, HealthReport]]:
    """Ask the nodes for the state of the cluster, and for their reports. See ClusterStatus."""
    is_starting = not has_been_ready(directory)
    view = None
    with poller_of(addresses, admin_config(directory)) as poller:
        poller.asks_health = not is_starting
        evidence = poller.poll() if is_starting else poller.poll_until_settled()
        # A new cluster creates its users while it starts.
        if not is_starting and (problem := login_problem(poller)):
            raise ClientError(problem)
        reports = dict(poller.reports)
        with suppress(ClientError):
            view, _ = view_of(poller, evidence)
            if evidence.has_quorum:
                view = replace(view, archive_warning=ArchiveWatch().warning(poller.brokers))
    return None if is_starting else evidence, view, reports


def _condition_of(evidence: Evidence | None) -> str:
    """Return the condition of a running cluster that is not ready, or has a faulty node."""
    if evidence is None:
        return STARTING
    return DEGRADED if evidence.has_quorum else NO_QUORUM


def _node_status(
    number: int, address: str, view: ClusterView | None, evidence: Evidence | None, code: str | None
) -> NodeStatus:
    if view is None:
        state = STOPPED
    elif number in view.brokers:
        state = READY
    else:
        state = STARTING
    return NodeStatus(
        node=number,
        address=address,
        state=state,
        condition=state if evidence is None else evidence.exact_condition_of(number),
        quorum="-" if view is None else view.role_of(number),
        leads=0 if view is None else view.leads.get(number, 0),
        in_sync=0 if view is None else view.in_sync.get(number, 0),
        code=code,
    )
