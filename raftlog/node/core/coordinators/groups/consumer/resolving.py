"""Finds the topics that match the regular expressions that a consumer group subscribes to.

Finding them takes long, so it is done outside the shard.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.base.ids import GroupId, Offset, TopicName
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.consumer.records import ResolvedRegex
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatRequest
from raftlog.node.core.coordinators.groups.consumer.update import GroupUpdate
from raftlog.node.core.coordinators.groups.group import Groups
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise

# A group's regular expressions are resolved no more often than this, as in Kafka.
RESOLVE_PAUSE_MS: Final = 10_000


class ResolveRegexes(NamedTuple):
    """Work outside the shard: find the matching topics that the member may see.

    `store_resolved` is called with the result.
    """

    group_id: GroupId
    regexes: Sequence[str]
    may_see: Callable[[TopicName], bool] | None = None


def regex_work(
    group: ConsumerGroup, request: HeartbeatRequest, topics_version: Offset, context: TurnContext
) -> Sequence[ResolveRegexes]:
    """Return the work item that resolves the group's regular expressions, if that is due.

    It is due if an expression is new, if topics were created or deleted, or if the refresh interval
    has passed.
    """
    regexes = sorted(group.subscribed_regexes)
    if not regexes or context.now.monotonic_ms < group.memory.resolving_until_ms:
        return ()
    now_ms = context.now.wall_ms
    resolved = [group.regexes[regex] for regex in regexes if regex in group.regexes]
    if len(resolved) == len(regexes):
        newest_ms = max(regex.timestamp_ms for regex in resolved)
        is_old = now_ms > newest_ms + context.settings.group_consumer_regex_refresh_interval_ms
        has_new_topics = any(regex.version < topics_version for regex in resolved)
        # The first comparison ends the pause if the wall clock was set back.
        is_recent = newest_ms <= now_ms <= newest_ms + RESOLVE_PAUSE_MS
        if is_recent or not (is_old or has_new_topics):
            return ()
    group.memory.resolving_until_ms = context.now.monotonic_ms + RESOLVE_PAUSE_MS
    return (ResolveRegexes(group.group_id, regexes, request.may_see),)


def store_resolved(
    shard: Groups, group_id: GroupId, resolved: Mapping[str, ResolvedRegex], context: TurnContext
) -> Outcome[None]:
    """Store which topics match a group's regular expressions."""
    group = shard.groups.get(group_id)
    if not isinstance(group, ConsumerGroup):
        return Outcome(None)
    group.memory.resolving_until_ms = 0
    return stepwise(_store(GroupUpdate(group, context), resolved))


def _store(update: GroupUpdate, resolved: Mapping[str, ResolvedRegex]) -> Steps[Outcome[None]]:
    yield from update.resolve(resolved)
    return Outcome(None, update.records)
