"""Returns a running cluster to the state in which it started.

A reset has two steps. First the transaction coordinators abort all open transactions. Then the
controller removes topics, configs, ACLs and quotas in one decision. That includes
`__consumer_offsets`, and with it all groups.

Nodes and connections are left alone. So is the state that open connections rely on: users,
delegation tokens, and transactional ids, which connected producers do not initialize again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, NotController
from raftlog.base.ids import (
    CLAIM_CONFIG_PREFIX,
    METADATA_TOPIC,
    REMOTE_METADATA_TOPIC,
    TRANSACTION_STATE_TOPIC,
    ProducerId,
)
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.node.controller.decisions import Decide
from raftlog.node.core.coordinators.transactions.transaction import Producer, State
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.testing.inspection import OwnedTransaction, transactions

if TYPE_CHECKING:
    from raftlog.node.core.coordinators.shard import Outcome, TurnContext
    from raftlog.node.core.coordinators.transactions.shard import TransactionShard
    from raftlog.node.server.node import Node

METADATA_TIMEOUT_MS: Final = 60_000
RETRY_PAUSE_MS: Final = 1
# Rounds of aborts. A program that keeps starting transactions must not block the reset forever.
ABORTS_MAX: Final = 1000
# Brokers need the remote metadata topic to find the archived segments of the removed topics.
KEPT_TOPICS: Final = (TRANSACTION_STATE_TOPIC, REMOTE_METADATA_TOPIC)

logger = logging.getLogger(__name__)


async def reset(nodes: Sequence[Node]) -> None:
    """Remove what clients have created or changed, and wait until every node has seen that."""
    for group_id in _groups_with_members(nodes):
        logger.warning(
            "group %s still has members: such a consumer may miss records after the reset; "
            "close or unsubscribe it first",
            group_id,
        )
    for _ in range(ABORTS_MAX):
        unfinished = [
            owned
            for owned in transactions(nodes)
            if owned.transaction.state is State.ONGOING or owned.transaction.state.is_prepared
        ]
        if not unfinished:
            break
        for owned in unfinished:
            await _abort(owned)
        await asyncio.sleep(RETRY_PAUSE_MS / 1000)
    await change_metadata(nodes, partial(_decide_reset, nodes[0].settings))


async def change_metadata(nodes: Sequence[Node], decide: Decide) -> None:
    """Run `decide` on the active controller, and wait until every node has applied the result."""
    offset = await _submit(nodes, decide)
    waiting = (
        node.metadata.wait_for(lambda image: image.offset >= offset, timeout_ms=METADATA_TIMEOUT_MS)
        for node in nodes
    )
    await asyncio.gather(*waiting)
    TopicChanges.note()


def _groups_with_members(nodes: Sequence[Node]) -> Iterator[str]:
    for node in nodes:
        if node.broker is not None:
            for shard in node.broker.coordinators.loaded_shards():
                yield from (group_id for group_id, group in shard.groups.items() if group.members)


async def _abort(owned: OwnedTransaction) -> None:
    """Abort a transaction as its producer would, so that the producer is not fenced.

    The producer can continue after it has called abort itself.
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


def _decide_reset(settings: Settings, image: MetadataImage) -> Decision[r.MetadataRecord, None]:
    """Return the metadata records that remove topics, configs, ACLs and quotas."""
    records: list[r.MetadataRecord] = [
        r.RemoveTopicRecord(topic_id=topic.topic_id)
        for topic in image.topics.values()
        if topic.name not in KEPT_TOPICS
    ]
    for (kind, name), values in image.configs.items():
        # The configs of topics are removed with the topics.
        if kind != r.RESOURCE_TOPIC or name == METADATA_TOPIC:
            # A key without an initial value gets None, which deletes it.
            initial = {}
            if (kind, name) == (r.RESOURCE_BROKER, ""):
                initial[MIN_ISR_CONFIG] = str(settings.min_insync_replicas)
            keys = (key for key in values if not key.startswith(CLAIM_CONFIG_PREFIX))
            records += [
                r.ConfigRecord(
                    resource_type=kind, resource_name=name, name=key, value=initial.get(key)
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
