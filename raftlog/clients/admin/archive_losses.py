"""Finds the archived data that a change of configs would give up, so that a command can show it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.base.protocol.archive_questions import TAKE_LOSSES
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .queries.archive import ask, ask_owner, placements_of, tiered_among
from .queries.configs import (
    BROKER,
    TIERED,
    TOPIC,
    Change,
    Resource,
    alter_configs,
    describe_configs,
)

CLAIM: Final = "archive.claim"
TAKE_WAIT_S: Final = 600.0  # The broker lists the whole archive.


def archive_losses(
    brokers: Brokers, resources: Sequence[Resource], changes: Sequence[Change]
) -> list[str]:
    """Return a line for each thing that these changes would give up. Nothing is changed.

    Raises ClientError if they may give up something, and the cluster can't tell what.
    """
    values = {change.name: (change.value or "").strip().lower() for change in changes}
    if Resource(BROKER, "") in resources and values.get(CLAIM) == "take":
        return _of_take(brokers)
    if Resource(BROKER, "") in resources and values.get(CLAIM) == "new":
        return _of_new(brokers)
    if values.get(TIERED, "true") == "true":
        return []
    names = tiered_among(brokers, [each.name for each in resources if each.kind == TOPIC])
    # If the topic's config is unset, the broker's default may keep the topic tiered.
    if values[TIERED] == "":
        names = [name for name in names if not _stays_tiered(brokers, name)]
    # A change that the cluster would reject gives up nothing.
    tried = {Resource(TOPIC, name): changes for name in names}
    errors = alter_configs(brokers, tried, validate_only=True)
    return _only_archived(brokers, [each.name for each in tried if errors[each] is None])


def _stays_tiered(brokers: Brokers, topic: str) -> bool:
    """Return True if a topic is tiered without a config of its own, or would be."""
    (own,) = describe_configs(brokers, Resource(TOPIC, topic), [TIERED])
    return any(each.name != TIERED and each.value == "true" for each in own.synonyms)


def _of_take(brokers: Brokers) -> list[str]:
    """Return what `archive.claim=take` would give up."""
    node = brokers.retry(brokers.node_ids)[0]
    answer = ask(brokers, node, TAKE_LOSSES, wait_s=TAKE_WAIT_S)
    if answer is None:
        raise ClientError(f"broker {node} has no archive")
    if answer.is_pending or answer.error:
        raise ClientError(answer.error or "the store is too slow")
    return list(answer.lines)


def _of_new(brokers: Brokers) -> list[str]:
    """Return what `archive.claim=new` would give up."""
    answer = ask_owner(brokers)
    if answer is not None and not answer.is_pending and not answer.error:
        return []  # The archive is there, so the request has no effect.
    names = [topic.name for topic in brokers.retry(brokers.metadata).topics]
    return [
        *_only_archived(brokers, tiered_among(brokers, names)),
        "the earlier restore points and the deleted topics of the former archive",
    ]


def _only_archived(brokers: Brokers, topics: Sequence[str]) -> list[str]:
    """Return a line for each partition that may have records only in the archive."""
    lines = []
    for key, place in placements_of(brokers, topics).items():
        if place is None:
            lines.append(f"{key}: the records that are on no disk. Its leader does not answer")
        elif place.remote_count:
            offsets = f"{place.start_offset} to {place.local_start_offset - 1}"
            lines.append(f"{key}: the offsets {offsets}, which are not on the leader's disk")
    return lines
