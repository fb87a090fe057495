"""The state of a cluster that another process runs on this machine, for `raftlog status`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.client.session import Session
from raftlog.local.files.node_files import FOLDER, client_address, prepared_nodes
from raftlog.local.security.protection import ADMIN

from .archive_watch import ArchiveWatch
from .running import process_of, services_of
from .up_watch import REQUEST_TIMEOUT_S, ClusterView, answers, look

READY: Final = "ready"
STARTING: Final = "starting"
STOPPED: Final = "stopped"


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """One node. `leads` and `in_sync` count partitions."""

    node: int
    address: str
    state: str
    quorum: str
    leads: int
    in_sync: int


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """`process` is None if the cluster is stopped. `view` is None if no node answers."""

    state: str
    process: int | None
    bootstrap_servers: str
    services: Mapping[str, str]
    nodes: tuple[NodeStatus, ...]
    view: ClusterView | None


def cluster_status(directory: Path) -> ClusterStatus:
    """Read the files of the cluster in a directory, and ask its nodes if it is running.

    Raises ClientError.
    """
    process = process_of(directory)
    addresses = {
        number: "{}:{}".format(*client_address(directory, number))
        for number in prepared_nodes(directory)
    }
    servers = ",".join(addresses.values())
    view = None if process is None or not addresses else _view_of(directory, addresses)
    nodes = tuple(_node_status(number, address, view) for number, address in addresses.items())
    if process is None:
        state = STOPPED
    elif nodes and all(node.state == READY for node in nodes):
        state = READY
    else:
        state = STARTING
    services = {} if process is None else services_of(directory)
    return ClusterStatus(
        state=state,
        process=process,
        bootstrap_servers=servers,
        services=services,
        nodes=nodes,
        view=view,
    )


def admin_config(directory: Path) -> Path | None:
    """Return the client properties of the cluster's administrator, if it needs a login."""
    login = directory / FOLDER / f"{ADMIN}.properties"
    return login if login.exists() else None


def _view_of(directory: Path, addresses: Mapping[int, str]) -> ClusterView | None:
    """Ask the nodes for the state of the cluster. Return None if none of them answers."""
    config = admin_config(directory)
    servers = ",".join(addresses.values())
    try:
        with Brokers(Session(servers, timeout_s=REQUEST_TIMEOUT_S, config=config)) as brokers:
            view, _ = look(brokers)
            view = replace(view, archive_warning=ArchiveWatch().warning(brokers))
    except ClientError:
        return None
    # The metadata may still list a broker whose process has ended, so ask each local one.
    live = [
        node for node in view.brokers if node not in addresses or answers(addresses[node], config)
    ]
    return replace(view, brokers=frozenset(live))


def _node_status(number: int, address: str, view: ClusterView | None) -> NodeStatus:
    if view is None:
        return NodeStatus(
            node=number, address=address, state=STOPPED, quorum="-", leads=0, in_sync=0
        )
    return NodeStatus(
        node=number,
        address=address,
        state=READY if number in view.brokers else STARTING,
        quorum=view.role_of(number),
        leads=view.leads.get(number, 0),
        in_sync=view.in_sync.get(number, 0),
    )
