"""How the retry topics of a share group begin. Clusters store these names: never change them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from raftlog.base.dead_letters import default_dead_letter_topic
from raftlog.base.ids import (
    DUE_MARK,
    GROUP_CHARACTERS_MAX,
    RETRY_TOPIC_PREFIX,
    WAITING_MARK,
    retry_ending,
    unique_name,
)
from raftlog.base.text.shell import shell_command

TOPIC_CHARACTERS_MAX: Final = 140  # With the prefix, this fits into the name of a topic.


def retry_prefix(group: str) -> str:
    """Return how the retry topics of a group begin, and those of no other group."""
    legal = re.sub(r"[^A-Za-z0-9_-]", "-", group)
    return f"{RETRY_TOPIC_PREFIX}{unique_name(group, legal, GROUP_CHARACTERS_MAX)}."


def is_later_topic(group: str, topic: str) -> bool:
    """True for the topics in which a group keeps its delayed jobs, waiting or due."""
    prefix = retry_prefix(group)
    return topic.startswith((prefix + WAITING_MARK, prefix + DUE_MARK))


def topics_of_queue(group: str, topics: Iterable[str]) -> list[str]:
    """Return those of the topics that have the dead letters and the retried jobs of a group."""
    letters = default_dead_letter_topic(group)
    return sorted(
        each for each in topics if each == letters or each.startswith(retry_prefix(group))
    )


def left_jobs_warning(deleted: Iterable[str], remaining: Iterable[str]) -> str | None:
    """Name the topics in which groups still have copies of the jobs of deleted topics."""
    endings = {
        unique_name(mark + topic, mark + topic, TOPIC_CHARACTERS_MAX)
        for topic in deleted
        for mark in ("", WAITING_MARK, DUE_MARK)
    }
    left = sorted(name for name in remaining if retry_ending(name) in endings)
    if not left:
        return None
    # Only the names are known, and a user's own topic may be called `retry.5m.orders`.
    delete = shell_command("raftlog", "topics", "delete", names=left)
    return (
        "Delayed jobs and retried jobs are not deleted with their topic. "
        f"If workers of raftlog made these topics, you can delete them too: `{delete}`"
    )
