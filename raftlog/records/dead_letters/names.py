"""The names of retry topics, position groups and headers. Clusters store them: never change one."""

from __future__ import annotations

import re
import zlib
from typing import Final

HEADER: Final = "__dlq.errors."  # The prefix of a dead letter's headers. Source: KIP-1191.
POSITION_HEADER: Final = "__raftlog.retried"
POSITION_GROUP_SUFFIX: Final = ".dead-letters"
GROUP_CHARACTERS_MAX: Final = 100
TOPIC_CHARACTERS_MAX: Final = 140  # Together they fit into the name of a topic.


def default_dead_letter_topic(group: str) -> str:
    """Return the dead-letter topic that `raftlog.work` gives a group: `dlq.GROUP`."""
    return f"dlq.{_unique(group, re.sub(r'[^A-Za-z0-9._-]', '-', group), GROUP_CHARACTERS_MAX)}"


def retry_topic(group: str, topic: str) -> str:
    """Return the topic in which a group gets the retried jobs of a topic: `retry.GROUP.TOPIC`.

    A retry topic is its own retry topic.
    """
    prefix = retry_prefix(group)
    if topic.startswith(prefix):
        return topic
    return prefix + _unique(topic, topic, TOPIC_CHARACTERS_MAX)


def retry_prefix(group: str) -> str:
    """Return how the retry topics of a group begin, and those of no other group."""
    return f"retry.{_unique(group, re.sub(r'[^A-Za-z0-9_-]', '-', group), GROUP_CHARACTERS_MAX)}."


def _unique(name: str, legal: str, length_max: int) -> str:
    """Return the legal form of a name, with a checksum if that is not the whole name."""
    if legal[:length_max] == name:
        return name
    checksum = f"-{zlib.crc32(name.encode()):08x}"
    return legal[: length_max - len(checksum)] + checksum
