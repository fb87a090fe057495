"""PURE: what a power cut would cost a cluster on one machine, and what one has left behind."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.grouping import grouped
from raftlog.base.ids import SCHEMAS_TOPIC
from raftlog.base.text.addresses import is_loopback, is_one_machine
from raftlog.base.text.display import counted

from ..facts import Facts
from ..findings import Finding, Fix, Level, some
from .clients import job_fixes, reset_command
from .settings import TOPIC, for_topics

POWER_NOTE: Final = "a power cut can lose"
FLUSH: Final = "flush.messages"


def power_notes(facts: Facts) -> list[str]:
    """Name the topics that are not flushed, if all brokers lose power together.

    This is not a finding, because the owner may have chosen speed.
    """
    brokers = facts.brokers or {}
    hosts = [broker.host for broker in brokers.values()]
    if facts.machine_count(brokers) == 1 or (hosts and all(map(is_loopback, hosts))):
        reason = "because all brokers are on one machine"
    elif is_one_machine(hosts):
        # A load balancer also gives all brokers one host. Only `broker.machine` can tell.
        if len(set(facts.machines.values())) > 1:
            return []
        reason = "if all brokers are on one machine, as their addresses suggest"
    else:
        return []
    unflushed = {
        topic: settings[FLUSH]
        for topic, settings in sorted((facts.topic_settings or {}).items())
        if topic != SCHEMAS_TOPIC and FLUSH in settings and settings[FLUSH].value != "1"
    }
    if not unflushed:
        return []

    # Name the user's topics before the internal ones.
    topics = sorted(unflushed, key=lambda topic: topic.startswith("__"))
    if all(setting.source == TOPIC for setting in unflushed.values()):
        fix = for_topics("alter", topics, "--config", f"{FLUSH}=1")
    else:
        fix = "raftlog configs set broker default log.flush.interval.messages=1"
    return [
        f"{POWER_NOTE} about the last 30 s of {some(topics, 'topic')}, and parts of transactions, "
        f"{reason}: they do not flush each record; `{fix}` prevents that"
    ]


def check_offsets_beyond_end(facts: Facts) -> Iterator[Finding]:
    """Report groups whose committed offset has outlived the records before it."""
    by_group = grouped((reading.group, reading) for reading in sorted(facts.beyond_end or ()))
    for group, readings in by_group.items():
        names = [reading.partition for reading in readings]
        count = sum(reading.committed - reading.end for reading in readings)
        yield Finding(
            Level.WARNING,
            (
                f"group {group} is {counted(count, 'record')} beyond the end of "
                f"{some(names, 'partition')}"
            ),
            (
                "The log has lost its last records, as in a power cut, or the topic was created "
                "again, or a program has committed a wrong offset. "
                "The group may skip that many new records."
            ),
            tuple(job_fixes(facts, group))
            or (
                Fix(
                    reset_command(readings, "--to-current"),
                    "with the group stopped, if nothing was produced since the loss",
                ),
                Fix(
                    reset_command(readings, "--to-timestamp", "TIME"),
                    "otherwise, with the time of the loss",
                ),
            ),
            (f"group {group}", *map(str, names)),
        )
