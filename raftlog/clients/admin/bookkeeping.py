"""Says which patterns read raftlog's own topics."""

from __future__ import annotations

from fnmatch import fnmatchcase

from raftlog.base.ids import (
    DUE_MARK,
    SKIPS_MARK,
    WAITING_MARK,
    retry_ending,
)
from raftlog.base.state_topics import state_of


def is_read_by(topic: str, pattern: str) -> bool:
    """True if a reader's pattern selects a topic.

    raftlog's own topics match only a pattern that begins with an underscore, or their exact name.
    Mirrors also copy definitions and waiting jobs, because a standby needs them.
    """
    ending = retry_ending(topic)
    is_own = (
        state_of(topic) is not None
        or ending.startswith((WAITING_MARK, DUE_MARK))
        or ending == SKIPS_MARK
    )
    if is_own and not pattern.startswith("_"):
        return topic == pattern
    return fnmatchcase(topic, pattern)
