"""Asks a cluster for the facts that `check` needs. All functions raise ClientError.

The reader need not run. A fact stays unknown if the user lacks the right to it, or if its
partition has no leader.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.ids import MIRROR_CONFIGS, TopicPartition
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.log_dirs import replica_sizes
from raftlog.clients.admin.queries.offsets import (
    EARLIEST,
    LATEST,
    EpochEnd,
    epoch_ends,
    known_offsets,
    local_starts,
)
from raftlog.clients.admin.queries.partitions import grouped, partitions_in
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.identity import shared_ends

from .backlogs import backlogs_of
from .positions import Position, Retention, SizeLimit, Source, is_same_topic

CONFIGS: Final = ("cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms")


def sources_of(
    brokers: Brokers, positions: Mapping[TopicPartition, Position]
) -> dict[TopicPartition, Source]:
    """Return the source of each position whose partition answers.

    The sources lack `tail` and `is_unread_compacted`, which only the reader itself can find.
    """
    leaders = brokers.leaders({key.topic for key in positions}) if positions else {}
    ends = known_offsets(brokers, list(positions), LATEST, leaders=leaders)
    starts = known_offsets(brokers, list(ends), EARLIEST, leaders=leaders)
    if not starts:
        return {}
    names = sorted({key.topic for key in starts})
    topics = brokers.retry(lambda: brokers.metadata(names)).topics
    ids = {each.name: str(each.topic_id) for each in topics if getattr(each, "topic_id", None)}
    configs = visible_configs(brokers, TOPIC, names, CONFIGS)
    # A topic with another id may be a mirror of the one that was read.
    replaced = {
        key for key in starts if not is_same_topic(positions[key].topic_id, ids.get(key.topic))
    }
    mirrors = visible_configs(brokers, TOPIC, {key.topic for key in replaced}, MIRROR_CONFIGS)
    epochs = {
        key: each.epoch
        for key, each in positions.items()
        if key in starts and each.epoch is not None
        if key not in replaced  # A mirror has its own epochs.
    }
    answers = epoch_ends(brokers, epochs) if epochs else {}
    unread = {
        key: range(max(start, positions[key].offset), ends[key]) for key, start in starts.items()
    }
    backlogs = backlogs_of(brokers, unread, leaders)
    limits = size_limits(brokers, ends, lambda topic, name: configs.get(topic, {}).get(name))
    return {
        key: Source(
            key,
            range(start, ends[key]),
            topic_id=ids.get(key.topic),
            shared_end=shared_ends(mirrors.get(key.topic, {}), {key.partition: ends[key]})
            .get(positions[key].topic_id or "", {})
            .get(key.partition),
            epoch_end=end if isinstance(end := answers.get(key), EpochEnd) else None,
            retention=Retention.of(configs[key.topic]),
            unread_ms=backlogs[key].first_ms,
            backlog=backlogs[key],
            size_limit=limits.get(key),
        )
        for key, start in starts.items()
    }


def size_limits(
    brokers: Brokers,
    ends: Mapping[TopicPartition, int],
    config_of: Callable[[str, str], str | None],
) -> dict[TopicPartition, SizeLimit]:
    """Return the limits of the partitions that have one. Sizes need DESCRIBE on the cluster."""
    kept = {
        key: kept_bytes
        for key in ends
        if "delete" in (config_of(key.topic, "cleanup.policy") or "")
        if (kept_bytes := int(config_of(key.topic, "retention.bytes") or -1)) >= 0
    }
    if not kept:
        return {}
    starts = local_starts(brokers, list(kept))
    asked = grouped(list(kept))
    topics = brokers.retry(lambda: brokers.metadata(list(asked))).topics
    leaders = {key: each.leader_id for key, each in partitions_in(topics) if key in starts}
    sizes: dict[tuple[int, str, int], int] = {}
    for leader in set(leaders.values()).intersection(brokers.node_ids()):
        with suppress(ClientError):
            sizes |= replica_sizes(brokers, [leader], asked)
    return {
        key: SizeLimit(kept[key], size_bytes / (ends[key] - starts[key]))
        for key, leader in leaders.items()
        if (size_bytes := sizes.get((leader, *key))) and starts[key] < ends[key]
    }
