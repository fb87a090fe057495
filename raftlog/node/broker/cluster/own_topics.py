"""The internal topics that brokers create: those of the coordinators, and that of the archive."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.ids import REMOTE_METADATA_TOPIC, TopicName
from raftlog.node.core.coordinators.shard import InternalTopic
from raftlog.node.core.coordinators.tenants import TENANTS

REMOTE_METADATA_SEGMENT_BYTES: Final = 100 * 2**20


def _remote_metadata(settings: Settings) -> InternalTopic:
    """Return the settings of `__remote_log_metadata`.

    The topic is durable. Replicas delete segments because of its records, so those records must
    survive a power loss.
    """
    counts = (
        settings.rlmm_config_remote_log_metadata_topic_num_partitions,
        settings.rlmm_config_remote_log_metadata_topic_replication_factor,
    )
    return InternalTopic(*counts, REMOTE_METADATA_SEGMENT_BYTES, min_isr=2, is_durable=True)


OWN_TOPICS: Final[Mapping[TopicName, Callable[[Settings], InternalTopic]]] = {
    **{name: tenant.topic_settings for name, tenant in TENANTS.items()},
    REMOTE_METADATA_TOPIC: _remote_metadata,
}
