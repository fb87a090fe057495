"""The names of retry topics, position groups and headers. Clusters store them: never change one."""

from __future__ import annotations

from typing import Final

from raftlog.base.ids import DUE_MARK, SKIPS_MARK, WAITING_MARK, unique_name
from raftlog.base.protocol.letter_headers import PREFIX
from raftlog.clients.admin.retry_topics import (
    TOPIC_CHARACTERS_MAX,
    retry_prefix,
)

HEADER: Final = PREFIX
POSITION_HEADER: Final = "__raftlog.retried"
POSITION_GROUP_SUFFIX: Final = ".dead-letters"


def skip_topic(group: str) -> str:
    """Return the topic with the requests to skip records of an ordered group."""
    return retry_prefix(group) + SKIPS_MARK


def retry_topic(group: str, topic: str) -> str:
    """Return the topic in which a group gets the retried jobs of a topic: `retry.GROUP.TOPIC`.

    A retry topic is its own retry topic.
    """
    prefix = retry_prefix(group)
    if topic.startswith(prefix):
        return topic
    return prefix + unique_name(topic, topic, TOPIC_CHARACTERS_MAX)


def waiting_topic(group: str, topic: str) -> str:
    """Return where the jobs of a topic wait for their time: `retry.GROUP.__waiting.TOPIC`."""
    return retry_topic(group, WAITING_MARK + topic)


def due_topic(group: str, topic: str) -> str:
    """Return where a group gets the jobs that have waited: `retry.GROUP.__due.TOPIC`.

    They can't share the retry topic, whose last record must have the position of the last retry.
    """
    return retry_topic(group, DUE_MARK + topic)
