"""Finds what is left of queues whose groups were deleted.

The deletion keeps it on purpose, because the dead letters of such a group can still be retried.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.dead_letters import ENABLE, TOPIC_NAME, default_dead_letter_topic
from raftlog.clients.admin.configs import ConfigAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.groups import SHARE
from raftlog.clients.admin.retry_topics import topics_of_queue
from raftlog.clients.records.dead_letters.names import POSITION_GROUP_SUFFIX
from raftlog.pipelines.job_state.owners import Pipeline

from .facts import DeletedQueue, Facts

QUEUES_MAX: Final = 20  # The next diagnosis names the others.


def deleted_queues_of(pipeline: Pipeline, facts: Facts) -> list[DeletedQueue]:
    """Return the queues that have dead letters or a position in them, but no group.

    Raises ClientError.
    """
    topics = (facts.topic_settings or {}).keys()
    used = {queue.configs.get(TOPIC_NAME) for queue in facts.queues or ()}
    positions = {
        name.removesuffix(POSITION_GROUP_SUFFIX): name
        for name, group in pipeline.listed.items()
        if group.type == SHARE and name.endswith(POSITION_GROUP_SUFFIX)
    }
    owners = {
        owner
        for topic in topics - used
        if facts.topic_setting(topic, ENABLE) == "true"
        if default_dead_letter_topic(owner := topic.partition(".")[2]) == topic
    }
    # Without all queues, a topic that another group uses could be taken for a leftover.
    if "queues" in facts.unknown:
        return []
    found = []
    for group in sorted((owners | positions.keys()) - pipeline.listed.keys())[:QUEUES_MAX]:
        configs = connect(ConfigAdmin, pipeline.brokers).describe_configs("group", group)
        own = [name for name, config in configs.items() if config.source == "group"]
        left = topics_of_queue(group, topics - used)
        found.append(DeletedQueue(group, left, positions.get(group), own))
    return found
