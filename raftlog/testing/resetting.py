"""Takes a running cluster back to the state in which it started, by the same ways as clients and
the controller.

Open transactions are aborted. Then the controller removes everything else in one decision, the
topic of the groups included. Nodes and connections are left alone, and so is what open connections
rely on: users, tokens, and the transactional ids, which connected producers do not ask for again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from raftlog.config.node import Settings
from raftlog.controller.decisions import Decide
from raftlog.core.coordinators.transactions.transaction import Producer, State
from raftlog.core.decision import Decision
from raftlog.core.metadata import records as r
from raftlog.core.metadata.features import MIN_ISR_CONFIG
from raftlog.core.metadata.image import MetadataImage
from raftlog.errors import ApiError, NotController
from raftlog.ids import (
    CLAIM_CONFIG_PREFIX,
    REMOTE_METADATA_TOPIC,
    TRANSACTION_STATE_TOPIC,
    ProducerId,
)
from raftlog.testing.inspection import OwnedTransaction, transactions

if TYPE_CHECKING:
    from raftlog.core.coordinators.shard import Outcome, TurnContext
    from raftlog.core.coordinators.transactions.shard import TransactionShard
    from raftlog.server.node import Node

METADATA_TIMEOUT_MS: Final = 60_000
RETRY_PAUSE_MS: Final = 1
# A program that goes on starting transactions can't hold up the reset for longer.
ABORTS_MAX: Final = 1000
# By the second, brokers find the remote segments of the removed topics.
KEPT_TOPICS: Final = (TRANSACTION_STATE_TOPIC, REMOTE_METADATA_TOPIC)

logger = logging.getLogger(__name__)


async def reset(nodes: Sequence[Node]) -> None:
    """Remove what clients have made and changed, and return when every node knows."""
    for group_id in _groups_with_members(nodes):
        logger.warning(
            "group %s still has members: such a consumer may miss records after the reset; "
            "close or unsubscribe it first",
            group_id,
        )
    for _ in range(ABORTS_MAX):
        unfinished = [
            one
            for one in transactions(nodes)
            if one.transaction.state is State.ONGOING or one.transaction.state.is_prepared
        ]
        if not unfinished:
            break
        for one in unfinished:
            await _abort(one)
        await asyncio.sleep(RETRY_PAUSE_MS / 1000)
    await change_metadata(nodes, partial(_decide, nodes[0].settings))


async def change_metadata(nodes: Sequence[Node], decide: Decide) -> None:
    """Take a decision of the controller, and return when every node knows the result."""
    offset = await _submit(nodes, decide)
    waiting = (
        node.metadata.wait_for(lambda image: image.offset >= offset, timeout_ms=METADATA_TIMEOUT_MS)
        for node in nodes
    )
    await asyncio.gather(*waiting)


def _groups_with_members(nodes: Sequence[Node]) -> Iterator[str]:
    for node in nodes:
        if node.broker is not None:
            for shard in node.broker.coordinators.loaded_shards():
                yield from (group_id for group_id, group in shard.groups.items() if group.members)


async def _abort(owned: OwnedTransaction) -> None:
    """Abort a transaction as its producer would.

    So the producer can go on after an abort of its own.
    """
    coordinators, transactional_id, transaction = owned

    def decide(
        shard: TransactionShard, context: TurnContext, new_id: ProducerId | None
    ) -> Outcome[Producer | None]:
        version = transaction.client_version
        return shard.end(
            transactional_id,
            transaction.producer,
            committed=False,
            client_version=version,
            new_id=new_id,
            context=context,
        )

    with contextlib.suppress(ApiError):  # It has just ended, or is ending.
        await coordinators.decide_producer(transactional_id, decide)


async def _submit(nodes: Sequence[Node], decide: Decide) -> int:
    """Let the controller decide, and return the end of the metadata log."""
    while True:
        for node in nodes:
            if node.controller is not None and node.is_active_controller:
                try:
                    await node.controller.controller.submit(decide, at_once=True)
                    return node.image.offset
                except NotController:
                    pass
        await asyncio.sleep(RETRY_PAUSE_MS / 1000)  # Another controller is being elected.


def _decide(settings: Settings, image: MetadataImage) -> Decision[r.MetadataRecord, None]:
    records: list[r.MetadataRecord] = [
        r.RemoveTopicRecord(topic_id=topic.topic_id)
        for topic in image.topics.values()
        if topic.name not in KEPT_TOPICS
    ]
    for (kind, name), values in image.configs.items():
        if kind != r.RESOURCE_TOPIC:  # The configs of topics are removed with the topics.
            first = (
                {MIN_ISR_CONFIG: str(settings.min_insync_replicas)}
                if (kind, name) == (r.RESOURCE_BROKER, "")
                else {}
            )
            keys = (key for key in values if not key.startswith(CLAIM_CONFIG_PREFIX))
            records += [
                r.ConfigRecord(
                    resource_type=kind, resource_name=name, name=key, value=first.get(key)
                )
                for key in keys
            ]
    records += [r.RemoveAccessControlEntryRecord(id=acl_id) for acl_id in image.acls]
    for entity, quotas in image.quotas.items():
        parts = tuple(r.QuotaEntity(entity_type=kind, entity_name=name) for kind, name in entity)
        records += [
            r.ClientQuotaRecord(entity=parts, key=key, value=0.0, remove=True) for key in quotas
        ]
    return Decision(records, None)
