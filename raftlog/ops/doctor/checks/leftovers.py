"""PURE notes on what commands and advice have left behind, each with the command that removes it.

They are no findings, because the owner may still want it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.text.display import printable, size_text
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.throttles import NOTE_TAG, SIDES, list_name

from ..facts import Facts
from ..findings import listed, some, verb
from .replicas import MINIMUM, REPLICAS_WANTED, replica_counts
from .settings import TOPIC, for_topics

MOVE_NOTES: Final = tuple(map(list_name, SIDES))  # The settings that mark a throttle as ours.


def throttle_notes(facts: Facts) -> Iterator[str]:
    """Name the throttles of moves that have ended."""
    nodes = [
        node
        for node, settings in sorted((facts.broker_settings or {}).items())
        if any(name in settings and NOTE_TAG in settings[name].value for name in MOVE_NOTES)
    ]
    if nodes and not any(each.adding for each in facts.partitions or ()):
        yield (
            f"no partition is moving, but the throttle of a move is still set on "
            f"{listed(nodes, 'broker')}; `raftlog topics reassign --watch` removes it"
        )


def lowered_minimum_notes(facts: Facts) -> Iterator[str]:
    """Name the topics that still have the low minimum ISR of an outage."""
    defaults = [each[MINIMUM] for each in (facts.broker_settings or {}).values() if MINIMUM in each]
    default = min((int(each.value) for each in defaults), default=1)
    lacking = {each.name.topic for each in facts.partitions or () if each.missing}
    topics = [
        topic
        for topic, count in replica_counts(facts).items()
        if count >= REPLICAS_WANTED and count > default and topic not in lacking
        if (own := (facts.topic_settings or {}).get(topic, {}).get(MINIMUM))
        if own.source == TOPIC and int(own.value) < default
    ]
    if topics:
        yield (
            f"all replicas are in sync, but {some(topics, 'topic')} "
            f"{verb(len(topics), 'has', 'have')} a lower {MINIMUM} than the cluster; unless that "
            f"is intended, run `{for_topics('alter', topics, '--unset', MINIMUM)}`"
        )


def restored_notes(facts: Facts) -> Iterator[str]:
    """Name the directories of records that were set aside, and are in a topic again."""
    for found in facts.set_aside or ():
        if restored := found.report.restored:
            size = size_text(sum(each.size_bytes for each in restored))
            paths = [each.path for each in restored]
            yield (
                f"broker {found.broker} still keeps {size} of records that were restored; on "
                f"{found.host}, `{shell_command('raftlog', 'log', 'discard', *paths)}` frees that"
            )


def deleted_queue_notes(facts: Facts) -> Iterator[str]:
    """Name the topics, groups and configs that belong to a queue without a group."""
    for queue in facts.deleted_queues or ():
        commands = []
        if queue.position_group:
            commands.append(
                shell_command("raftlog", "groups", "delete", names=[queue.position_group])
            )
        if queue.topics:
            commands.append(shell_command("raftlog", "topics", "delete", names=queue.topics))
        if queue.configs:
            names = [queue.group, *queue.configs]
            commands.append(shell_command("raftlog", "configs", "unset", "group", names=names))
        yield printable(
            f"there is no group {queue.group}, but its dead letters and retried jobs are kept; "
            f"if it will never run again, {listed(f'`{each}`' for each in commands)} "
            f"{verb(len(commands), 'deletes', 'delete')} them for good"
        )
