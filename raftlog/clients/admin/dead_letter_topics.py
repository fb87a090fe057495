"""Finds out whether a topic can take dead letters. Brokers only log that it can't (KIP-1191)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftlog.base.dead_letters import (
    BY_DEFAULT,
    ENABLE,
    KEEP_LETTERS,
    NEW_TOPIC_CONFIGS,
    TOPIC_NAME,
    default_dead_letter_topic,
)
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotFound

from .queries.configs import BROKER, TOPIC, Resource, config_values
from .queries.features import list_features

PREFIX: Final = "errors.deadletterqueue.topic.name.prefix"
AUTO_CREATE: Final = "errors.deadletterqueue.auto.create.topics.enable"
KEEP_JOBS: Final = {**KEEP_LETTERS, "cleanup.policy": "delete"}
SHARE_VERSION_MIN: Final = 2


class DeadLetterProblem(NamedTuple):
    """A sentence that says why a topic can't take dead letters, and the command that fixes it."""

    reason: str
    command: str
    is_missing: bool = False


def has_dead_letters(brokers: Brokers) -> bool:
    """True if the cluster's share groups can write dead letters. Raises ClientError."""
    levels = {feature.name: feature.level for feature in list_features(brokers)}
    return (levels.get("share.version") or 0) >= SHARE_VERSION_MIN


def dead_letter_problem(
    brokers: Brokers, topic: str, *, group: str = "GROUP"
) -> DeadLetterProblem | None:
    """Return why a topic can't take dead letters, or None if it can. Raises ClientError."""

    def problem(why: str, *words: str) -> DeadLetterProblem:
        reason = f"topic {topic} can't take dead letters: {why}"
        return DeadLetterProblem(reason, shell_command("raftlog", *words))

    def topics(verb: str, configs: Mapping[str, str]) -> list[str]:
        options = (word for pair in configs.items() for word in ("--config", "=".join(pair)))
        return ["topics", verb, *map(str, with_options([topic], *options))]

    if not has_dead_letters(brokers):
        needed = f"share.version={SHARE_VERSION_MIN}"
        upgrade = ("cluster", "features", "upgrade", "--feature", needed)
        return problem(f"the cluster needs {needed}", *upgrade)

    broker = Resource(BROKER, str(min(brokers.node_ids(), default=0)))
    settings = config_values(brokers, broker, [PREFIX, AUTO_CREATE, BY_DEFAULT])
    prefix = settings.get(PREFIX, "")
    if not topic.startswith(prefix):
        rename = ("configs", "set", "group", group, f"{TOPIC_NAME}={prefix}{topic}")
        wrong = problem(f"its name must begin with {prefix!r}", *rename)
        # The topic with the right name may be missing, too. It must be ready before the change.
        first = dead_letter_problem(brokers, prefix + topic, group=group)
        return wrong._replace(command=f"{first.command} && {wrong.command}") if first else wrong

    try:
        configs = config_values(brokers, Resource(TOPIC, topic), [ENABLE, "cleanup.policy"])
    except NotFound:
        is_default = topic == default_dead_letter_topic(group, prefix=prefix)
        if settings.get(AUTO_CREATE) == "true" or (
            is_default and settings.get(BY_DEFAULT) == "true"
        ):
            return None
        missing = problem("it does not exist", *topics("create", NEW_TOPIC_CONFIGS))
        return missing._replace(is_missing=True)
    changes: dict[str, str] = {}
    reasons = []
    if configs.get(ENABLE) != "true":
        changes[ENABLE] = "true"
        reasons.append(f"{ENABLE} is false")
    if "compact" in configs.get("cleanup.policy", ""):
        changes["cleanup.policy"] = "delete"
        reasons.append(
            "it is compacted, so it refuses letters without a key, and keeps one for each key"
        )
    return problem("; ".join(reasons), *topics("alter", changes)) if changes else None
