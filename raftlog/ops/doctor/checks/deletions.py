"""PURE: says what a piece of advice would delete, and who has not read it."""

from __future__ import annotations

from collections.abc import Mapping

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted, printable
from raftlog.base.text.shell import shell_command, with_options

from ..facts import Facts, Reading
from ..findings import listed, verb


def readers(facts: Facts) -> list[Reading]:
    """Return the positions of all groups that have unread records, also those of jobs."""
    return [one for one in (*(facts.readings or ()), *(facts.job_readings or ())) if one.lag > 0]


def unknown_readers_text(facts: Facts) -> str:
    """Return a clause for the end of a sentence if `readers` may be incomplete."""
    is_unknown = not facts.unknown.keys().isdisjoint(("readings", "job_readings"))
    return "; it is not known whether all groups have read them" if is_unknown else ""


def deletion_command(topic: str, ranges: Mapping[TopicPartition, range]) -> str:
    options = (f"--offset={name.partition}={each.stop}" for name, each in ranges.items())
    return shell_command("raftlog", "topics", "delete-records", *with_options([topic], *options))


def deletion_text(
    facts: Facts, topic: str, ranges: Mapping[TopicPartition, range], *, emptied_count: int
) -> str:
    """Describe the deletion of the oldest records of a topic, which empties some partitions."""
    records = counted(sum(map(len, ranges.values())), "record")
    partition_count = sum(each.name.topic == topic for each in facts.partitions or ())
    if emptied_count >= max(partition_count, len(ranges)):
        text = f"deletes all its {records} for good"
    else:
        text = f"deletes its oldest {records} for good"
        if emptied_count:
            text += f", which are all records of {counted(emptied_count, 'partition')}"
    behind = {
        printable(one.group)
        for one in readers(facts)
        if one.partition in ranges and one.committed < ranges[one.partition].stop
    }
    if behind:
        groups = listed(sorted(behind), "group")
        text += f"; {groups} {verb(len(behind), 'has', 'have')} not read them all"
    return text + unknown_readers_text(facts)
