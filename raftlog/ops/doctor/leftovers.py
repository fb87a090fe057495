"""Finds what is left of queues whose groups were deleted.

The deletion keeps it on purpose, because the dead letters of such a group can still be retried.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftlog.base.dead_letters import ENABLE, TOPIC_NAME, default_dead_letter_topic
from raftlog.base.protocol.letter_headers import PREFIX
from raftlog.clients.admin.queries.configs import GROUP, SOURCES, describe_several, list_resources
from raftlog.clients.admin.queries.groups import SHARE
from raftlog.clients.admin.queries.offsets import known_bounds
from raftlog.clients.admin.retry_topics import topics_of_queue
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.dead_letters.names import POSITION_GROUP_SUFFIX
from raftlog.clients.records.waiting_jobs import first_records
from raftlog.pipelines.job_state.owners import Pipeline

from .facts import DeletedQueue, Facts

QUEUES_MAX: Final = 20  # The next diagnosis names the others.


def deleted_queues_of(pipeline: Pipeline, facts: Facts) -> list[DeletedQueue]:
    """Return the queues that have dead letters or a position in them, but no group.

    A name or a config proves nothing, because a queue may be prepared before its first worker.
    Raises ClientError.
    """
    # Without all queues, a topic that another group uses could be taken for a leftover.
    if "queues" in facts.unknown:
        return []
    topics = (facts.topic_settings or {}).keys()
    positions = {
        name.removesuffix(POSITION_GROUP_SUFFIX): name
        for name, group in pipeline.listed.items()
        if group.type == SHARE and name.endswith(POSITION_GROUP_SUFFIX)
    }
    used = {queue.configs.get(TOPIC_NAME) for queue in facts.queues or ()}
    unused = {topic for topic in topics - used if facts.topic_setting(topic, ENABLE) == "true"}
    owners = _writers_of(pipeline, facts, unused) | positions.keys()
    groups = sorted(owners - pipeline.listed.keys())[:QUEUES_MAX]
    if not groups:
        return []

    configs = _own_configs(pipeline)
    found = []
    for group in groups:
        named = {own.get(TOPIC_NAME) for name, own in configs.items() if name != group}
        read = {
            topic
            for name, role in pipeline.groups.items()
            if name != positions.get(group)
            for topic in role.reads
        }
        left = topics_of_queue(group, topics - used - named - read)
        if left or group in positions:
            own = list(configs.get(group, ()))
            found.append(DeletedQueue(group, left, positions.get(group), own))
    return found


def _writers_of(pipeline: Pipeline, facts: Facts, topics: Collection[str]) -> set[str]:
    """Return the groups that have written the first letter of their default topic, among these."""
    partitions = [each.name for each in facts.partitions or () if each.name.topic in topics]
    if not partitions:
        return set()
    starts, ends = known_bounds(pipeline.brokers, partitions)
    firsts = {name: start for name, start in starts.items() if start < ends.get(name, 0)}
    writers = (
        (letter.topic, value.decode(errors="replace"))
        for letter in first_records(pipeline.brokers, firsts)
        for name, value in letter.headers
        if name == f"{PREFIX}group" and value
    )
    return {group for topic, group in writers if default_dead_letter_topic(group) == topic}


def _own_configs(pipeline: Pipeline) -> dict[str, dict[str, str]]:
    """Return the configs that are set for each group, also for those that have never joined."""
    resources = list_resources(pipeline.brokers, GROUP)
    described = describe_several(pipeline.brokers, resources) if resources else {}
    found = {}
    for resource, configs in described.items():
        if isinstance(configs, ClientError):  # This group may name any topic.
            raise configs
        own = (each for each in configs if SOURCES.get(each.config_source) == "group")
        found[resource.name] = {each.name: each.value for each in own}
    return found
