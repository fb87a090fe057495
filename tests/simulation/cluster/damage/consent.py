"""The only decision that damage leaves to the operator in these runs.

If all replicas have crashed and one of them has lost the end of its log, no log is proven complete.
The controller then waits for the operator to ask for an unclean election of the most complete one.
That must lose no record, so the request holds only while every replica can take part.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_NODE, TopicPartition
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.core.controller import recovery
from raftlog.node.core.controller.elections import may_lead
from raftlog.node.core.metadata.image import MetadataImage
from tests.simulation.cluster.clients import REQUEST_MS_MAX, Admin, Gone
from tests.simulation.cluster.damage.wounds import Wounds
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.planting import around

LOOK_EVERY_S: Final = 3.0
UNCLEAN: Final = 1


@contextlib.contextmanager
def consenting(cluster: FragileCluster, wounds: Wounds, admin: Admin) -> Iterator[None]:
    """Let an operator ask for unclean elections while the context lasts."""
    with around(recovery, "_elect_one", _elect_among_all):
        task = cluster.loop.create_task(_give_consent(cluster, wounds, admin))
        try:
            yield
        finally:
            task.cancel()


def _elect_among_all(
    elect: Callable[..., tuple[ErrorCode, str | None]],
    image: MetadataImage,
    settings: Settings,
    name: TopicPartition,
    kind: int,
    *rest: Any,
) -> tuple[ErrorCode, str | None]:
    """Withdraw the request if the controller would pass over a replica.

    The operator can't check this earlier: a fault may fence a broker while the request travels.
    """
    state = image.partition(name)
    if kind == UNCLEAN and state is not None:
        away = [node_id for node_id in state.replicas if not may_lead(image, state, node_id)]
        if away:
            return ErrorCode.eligible_leaders_not_available, f"The operator waits for {away}."
    return elect(image, settings, name, kind, *rest)


async def _give_consent(cluster: FragileCluster, wounds: Wounds, admin: Admin) -> None:
    """Ask for unclean elections.

    They are for damaged partitions that stay without a leader although all their replicas are back.
    """
    before: list[TopicPartition] = []
    while True:
        await asyncio.sleep(LOOK_EVERY_S)
        damaged = sorted(
            {wound.name for wound in wounds.all if wound.name is not None and wound.batches}
        )
        waiting = [name for name in damaged if _is_waiting(cluster, name)]
        topics = [
            {"topic": name.topic, "partitions": [name.partition]}
            for name in waiting
            if name in before
        ]
        for topic in topics:
            cluster.note(f"the operator asks for an unclean election in {topic}")
            with contextlib.suppress(Gone):
                await admin.ask_anyone(
                    ApiKey.ELECT_LEADERS,
                    {
                        "election_type": UNCLEAN,
                        "topic_partitions": [topic],
                        "timeout": REQUEST_MS_MAX,
                    },
                )
        before = waiting


def _is_waiting(cluster: FragileCluster, name: TopicPartition) -> bool:
    state = cluster.newest.partition(name)
    if state is None or state.leader != NO_NODE or state.isr or state.elr:
        return False
    return all(
        cluster.is_ready(node_id)
        and cluster.is_current(node_id)
        and node_id not in cluster.failed_directories
        for node_id in state.replicas
    )
