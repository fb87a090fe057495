"""The dead-letter topic that a group gets if it names none. Brokers and clients both create it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from raftlog.base.ids import GROUP_CHARACTERS_MAX, unique_name

# The configs of a group.
TOPIC_NAME: Final = "errors.deadletterqueue.topic.name"
LETTER_COPIES: Final = "errors.deadletterqueue.copy.record.enable"
# The broker setting that gives each share group such a topic.
BY_DEFAULT: Final = "group.share.dead.letters.enable"
# The configs of the topic.
ENABLE: Final = "errors.deadletterqueue.group.enable"
SIZE_LIMIT: Final = "max.message.bytes"

# A letter is the last trace of a job, so it stays until somebody deletes it.
KEEP_LETTERS: Final[Mapping[str, str]] = {"retention.ms": "-1", "retention.bytes": "-1"}
# The limit of the jobs' own topic is not enough, because they may be compressed there.
LETTER_BYTES_MAX: Final = 48 * 2**20
NEW_TOPIC_CONFIGS: Final[Mapping[str, str]] = {
    ENABLE: "true",
    "cleanup.policy": "delete",
    SIZE_LIMIT: str(LETTER_BYTES_MAX),
    **KEEP_LETTERS,
}


def default_dead_letter_topic(group: str, *, prefix: str = "") -> str:
    """Return `dlq.GROUP`, behind the `prefix` that the brokers require if it lacks that.

    Clusters store this name: never change it.
    """
    legal = re.sub(r"[^A-Za-z0-9._-]", "-", group)
    name = f"dlq.{unique_name(group, legal, GROUP_CHARACTERS_MAX)}"
    return name if name.startswith(prefix) else prefix + name
