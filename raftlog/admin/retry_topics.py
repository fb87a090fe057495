"""How the retry topics of a share group begin. Clusters store these names: never change them."""

from __future__ import annotations

import re
import zlib
from typing import Final

from raftlog.ids import DUE_MARK, RETRY_TOPIC_PREFIX, WAITING_MARK

GROUP_CHARACTERS_MAX: Final = 100


def retry_prefix(group: str) -> str:
    """Return how the retry topics of a group begin, and those of no other group."""
    legal = re.sub(r"[^A-Za-z0-9_-]", "-", group)
    return f"{RETRY_TOPIC_PREFIX}{unique_name(group, legal, GROUP_CHARACTERS_MAX)}."


def unique_name(name: str, legal: str, length_max: int) -> str:
    """Return the legal form of a name, with a checksum if that is not the whole name."""
    if legal[:length_max] == name:
        return name
    checksum = f"-{zlib.crc32(name.encode()):08x}"
    return legal[: length_max - len(checksum)] + checksum


def is_later_topic(group: str, topic: str) -> bool:
    """True for the topics in which a group keeps its jobs for later, waiting or due."""
    prefix = retry_prefix(group)
    return topic.startswith((prefix + WAITING_MARK, prefix + DUE_MARK))
