"""Tells raftlog's own topics from those of users, and says which patterns read them."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.ids import (
    BROKERS_TOPICS,
    CAPTURE_TOPIC_PREFIX,
    DEFINITIONS_SUFFIX,
    DUE_MARK,
    GAPS_TOPIC_PREFIX,
    JOB_TOPIC_PREFIX,
    MIRROR_POSITIONS_PREFIX,
    SCHEMAS_TOPIC,
    SKIPS_MARK,
    WAITING_MARK,
    retry_ending,
)

STATE_PREFIXES: Final = (
    JOB_TOPIC_PREFIX,
    CAPTURE_TOPIC_PREFIX,
    GAPS_TOPIC_PREFIX,
    MIRROR_POSITIONS_PREFIX,
)


def is_state_topic(topic: str) -> bool:
    """True if brokers, jobs or the registry keep their own state in the topic."""
    return (
        topic.startswith(STATE_PREFIXES)
        or topic.endswith(DEFINITIONS_SUFFIX)
        or topic in (*BROKERS_TOPICS, SCHEMAS_TOPIC)
    )


def is_read_by(topic: str, pattern: str) -> bool:
    """True if a reader's pattern selects a topic.

    raftlog's own topics match only a pattern that begins with an underscore, or their exact name.
    Mirrors also copy definitions and waiting jobs, because a standby needs them.
    """
    ending = retry_ending(topic)
    is_own = (
        is_state_topic(topic) or ending.startswith((WAITING_MARK, DUE_MARK)) or ending == SKIPS_MARK
    )
    if is_own and not pattern.startswith("_"):
        return topic == pattern
    return fnmatchcase(topic, pattern)
