"""The group coordinator, which keeps its state in `__consumer_offsets`.

This module does the work that a group's shard asks for: it resolves regular expressions, and
initializes the state of share partitions.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import InvalidRegularExpression
from raftlog.base.ids import TopicName
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.partition import Decide
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.broker.coordinators.share_offsets import initialize_states, storing
from raftlog.node.broker.coordinators.share_state_client import ShareStateClient
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.groups.consumer.records import ResolvedRegex
from raftlog.node.core.coordinators.groups.consumer.resolving import ResolveRegexes, store_resolved
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.groups.share.states import InitializeStates
from raftlog.node.core.coordinators.regexes import compile_regex
from raftlog.node.core.coordinators.tenants import GROUPS

TOPICS_PER_STEP: Final = 500  # The topic names that are matched in one iteration of the event loop.
STEP_MS_MAX: Final = 3  # A step ends earlier if the expression is slow.

type GroupCoordinators = CoordinatorRuntime[GroupShard]

logger = logging.getLogger(__name__)


def topics_with_stale_offsets(groups: GroupCoordinators) -> set[TopicName]:
    """Return the deleted topics on which this broker's groups may still have offsets."""
    names = {name for delta in groups.unapplied_deltas() for name in delta.deleted_topics.values()}
    return names.union(*(shard.deleted_topics() for shard in groups.loaded_shards()))


def group_coordinators(
    environment: Environment,
    settings: Settings,
    *,
    replicas: ReplicaManager,
    metadata: MetadataFollower,
    auto_topics: AutoTopics,
    share_states: ShareStateClient,
) -> GroupCoordinators:
    """Return the runtime of this broker's group coordinators."""

    async def resolve(work: ResolveRegexes) -> Decide[GroupShard, None]:
        """Find the topics that match a group's regular expressions."""
        image = metadata.image
        now_ms = environment.clock.wall_ms()
        names = list(image.topics)
        resolved = {}
        for regex in work.regexes:
            found: set[str] = set()
            try:
                compiled = compile_regex(regex)
                paused_ms = environment.clock.monotonic_ms()
                for number, name in enumerate(names):
                    if compiled.matches((name,)) and (work.may_see is None or work.may_see(name)):
                        found.add(name)
                    if (
                        number % TOPICS_PER_STEP == 0
                        or environment.clock.monotonic_ms() - paused_ms >= STEP_MS_MAX
                    ):
                        await asyncio.sleep(0)
                        paused_ms = environment.clock.monotonic_ms()
            except InvalidRegularExpression as error:
                # An earlier coordinator with higher limits has accepted it.
                logger.error("group %s gets no topics for an expression: %s", work.group_id, error)
            resolved[regex] = ResolvedRegex(frozenset(found), image.offset, now_ms)
        return lambda shard, context: store_resolved(shard, work.group_id, resolved, context)

    async def do(work: ResolveRegexes | InitializeStates) -> Decide[GroupShard, None]:
        if isinstance(work, ResolveRegexes):
            return await resolve(work)
        return storing(work, await initialize_states(share_states, work))

    return CoordinatorRuntime(
        GROUPS,
        do,
        environment,
        settings,
        replicas=replicas,
        metadata=metadata,
        auto_topics=auto_topics,
    )
