"""The tenants of the coordinator runtime: the group, transaction and share coordinators.

The work that they do outside their shards is in `node/broker/coordinators`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    INTERNAL_TOPICS,
    SHARE_STATE_TOPIC,
    TRANSACTION_STATE_TOPIC,
    TopicName,
)
from raftlog.base.protocol.acls import ResourceType
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.groups.share.records import ShareStates
from raftlog.node.core.coordinators.shard import InternalTopic, Tenant
from raftlog.node.core.coordinators.share import records as share_records
from raftlog.node.core.coordinators.share.shard import ShareShard
from raftlog.node.core.coordinators.transactions import records
from raftlog.node.core.coordinators.transactions.shard import TransactionShard
from raftlog.node.core.coordinators.transactions.transaction import State
from raftlog.node.core.margin import Need


def _need_of_group(shard: GroupShard, group_id: str, written: Sequence[Any]) -> Need:
    group = shard.groups.get(group_id)
    # A classic group is in memory before its first record.
    is_stored = group is not None and (
        not isinstance(group, ClassicGroup) or group.stored is not None
    )
    if not is_stored and group_id not in shard.offsets:
        return Need.NEW
    # The deletion of a share group begins with such a record.
    if all(isinstance(value, ShareStates) and not value.initializing for _, value in written):
        return Need.END
    return Need.CHANGE


def _need_of_transaction(shard: TransactionShard, transactional_id: str, _: Sequence[Any]) -> Need:
    transaction = shard.transactions.get(transactional_id)
    if transaction is None:
        return Need.NEW
    is_under_way = transaction.state in (State.ONGOING, State.PREPARE_COMMIT, State.PREPARE_ABORT)
    return Need.END if is_under_way else Need.CHANGE


def _need_of_share_partition(shard: ShareShard, _: str, written: Sequence[Any]) -> Need:
    if any(partition not in shard.states for partition, _ in written):
        return Need.NEW
    # A snapshot lets the coordinator delete all earlier records.
    are_snapshots = all(isinstance(value, share_records.Snapshot) for _, value in written)
    return Need.END if are_snapshots else Need.CHANGE


GROUPS: Final = Tenant(
    topic=GROUP_METADATA_TOPIC,
    topic_settings=lambda settings: InternalTopic(
        settings.offsets_topic_num_partitions,
        settings.offsets_topic_replication_factor,
        settings.offsets_topic_segment_bytes,
    ),
    key_type=0,
    resource_type=ResourceType.GROUP,
    new_shard=GroupShard,
    encode=codec.encode,
    decode=codec.decode,
    need_of=_need_of_group,
    encode_in_steps=codec.encode_in_steps,
    decode_in_steps=codec.decode_in_steps,
)
TRANSACTIONS: Final = Tenant(
    topic=TRANSACTION_STATE_TOPIC,
    topic_settings=lambda settings: InternalTopic(
        settings.transaction_state_log_num_partitions,
        settings.transaction_state_log_replication_factor,
        settings.transaction_state_log_segment_bytes,
        settings.transaction_state_log_min_isr,
    ),
    key_type=1,
    resource_type=ResourceType.TRANSACTIONAL_ID,
    new_shard=TransactionShard,
    encode=records.encode,
    decode=records.decode,
    need_of=_need_of_transaction,
    encode_in_steps=records.encode_in_steps,
    decode_in_steps=records.decode_in_steps,
)
SHARE_STATES: Final = Tenant(
    topic=SHARE_STATE_TOPIC,
    topic_settings=lambda settings: InternalTopic(
        settings.share_coordinator_state_topic_num_partitions,
        settings.share_coordinator_state_topic_replication_factor,
        settings.share_coordinator_state_topic_segment_bytes,
        settings.share_coordinator_state_topic_min_isr,
    ),
    key_type=2,
    resource_type=None,
    new_shard=ShareShard,
    encode=share_records.encode,
    decode=share_records.decode,
    need_of=_need_of_share_partition,
    newest_only=False,
    needs_records_below=lambda shard, offset: (
        bool(shard.states) and shard.first_needed_offset < offset
    ),
)
TENANTS: Final[Mapping[TopicName, Tenant[Any]]] = {
    tenant.topic: tenant for tenant in (GROUPS, TRANSACTIONS, SHARE_STATES)
}
assert TENANTS.keys() == INTERNAL_TOPICS
