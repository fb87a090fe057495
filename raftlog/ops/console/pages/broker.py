"""The page of one broker: its log directories, damage, replicas and changed settings."""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.codes import Code
from raftlog.clients.admin.configs import Config, ConfigAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.configs import BROKER
from raftlog.clients.admin.queries.log_dirs import directories_of
from raftlog.clients.admin.queries.scrubs import scrub_report
from raftlog.clients.admin.stopping import StopVerdict, judge_stop
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound
from raftlog.node.core.stop_rule import StopCost

from ..lists import Column, listed
from ..node_metrics import memory_by_node
from ..page import cluster_of, if_possible, render
from .overview import MEMORY_FRESH_S, survey_of

FRESH_S: Final = 5.0
REPAIRS_SHOWN_MAX: Final = 50
NOT_IN_SYNC: Final = "not in sync"
LEADER: Final = "leader"
FOLLOWER: Final = "follower"
ROLES: Final = (NOT_IN_SYNC, LEADER, FOLLOWER)  # In the order in which the list sorts them.


class Replica(NamedTuple):
    topic: str
    partition: int
    role: str
    size_bytes: int | None = None


COLUMNS: Final = {
    "name": Column("Partition", lambda row: (row.topic, row.partition)),
    "role": Column("Role", lambda row: ROLES.index(row.role)),
    "size": Column("Size", lambda row: row.size_bytes, is_number=True),
}


async def broker(request: Request) -> Response:
    cluster = cluster_of(request)
    wanted = request.path_params["broker"]
    survey = await survey_of(cluster)
    matching = (node for node in survey.nodes if node.is_broker and str(node.node_id) == wanted)
    node = next(matching, None)
    if node is None:
        raise NotFound(Code.BROKER_ID_NOT_REGISTERED, f"no such broker: {wanted}")

    directories = None
    configs = None
    scrubs = None
    evidence = await cluster.evidence()
    if node.is_up and node.node_id in evidence.answering:
        directories, configs, scrubs = await asyncio.gather(
            if_possible(
                cluster.known(
                    ("directories", wanted),
                    lambda brokers: directories_of(brokers, node.node_id, None, is_patient=False),
                )
            ),
            if_possible(
                cluster.known(
                    ("broker settings", wanted), changed_configs, node.node_id, fresh_s=FRESH_S
                )
            ),
            if_possible(
                cluster.known(("scrubs", wanted), scrub_report, node.node_id, fresh_s=FRESH_S)
            ),
        )

    sizes = {
        (each.topic, each.partition): each.size_bytes
        for directory in directories or ()
        for each in directory.replicas
        if not each.is_future
    }
    replicas = [
        row._replace(size_bytes=sizes.get((row.topic, row.partition)))
        for row in await cluster.known(("replicas", wanted), replicas_of, node.node_id)
    ]
    disks = () if scrubs is None else scrubs.disks
    repairs = sorted(
        (repair for disk in disks for repair in disk.repairs), key=lambda repair: -repair.time_ms
    )
    memory = await cluster.known_soon("memory", memory_by_node, fresh_s=MEMORY_FRESH_S) or {}
    # A silent node or a missing quorum makes the answer slow, and the page must not wait for it.
    ask = cluster.known if evidence.confirms_metadata else cluster.known_soon
    stop = await ask(("can stop", wanted, evidence.confirms_metadata), stop_verdict, node.node_id)
    return render(
        request,
        "pages/broker.html",
        node=node,
        evidence=evidence,
        stop=stop,
        memory_bytes=memory.get(node.node_id),
        directories=directories,
        scrubs=scrubs,
        checked_ms={disk.path: disk.checked_ms for disk in disks},
        repairs=repairs[:REPAIRS_SHOWN_MAX],
        older_repairs=len(repairs[REPAIRS_SHOWN_MAX:]),
        configs=configs,
        listing=listed(request, replicas, COLUMNS, sort="-size", size=20),
    )


def stop_verdict(brokers: Brokers, node_id: int) -> StopVerdict:
    """Return the answer of `raftlog cluster can-stop`, with its error as an unknown cost."""
    try:
        return judge_stop(brokers, [node_id])
    except ClientError as error:
        return StopVerdict((node_id,), (StopCost("unknown", str(error)),))


def replicas_of(brokers: Brokers, node_id: int) -> list[Replica]:
    """Return the replicas of the topics that the user may see. Raises ClientError."""
    return sorted(
        Replica(topic.name, partition.partition_index, _role_in(partition, node_id))
        for topic in brokers.retry(brokers.metadata).topics
        for partition in topic.partitions
        if node_id in partition.replica_nodes
    )


def _role_in(partition: Any, node_id: int) -> str:
    if partition.leader_id == node_id:
        return LEADER
    return FOLLOWER if node_id in partition.isr_nodes else NOT_IN_SYNC


def changed_configs(brokers: Brokers, node_id: int) -> list[Config]:
    """Return the broker's settings that are not defaults. Raises ClientError."""
    return [
        config
        for config in connect(ConfigAdmin, brokers).describe_configs(BROKER, node_id).values()
        if config.source != "default"
    ]


ROUTES: Final = (Route("/brokers/{broker}", broker),)
