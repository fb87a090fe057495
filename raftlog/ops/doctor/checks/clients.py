"""PURE checks of clients: groups that lag, lose records or rebalance, and open transactions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, Literal

from raftlog.base.grouping import grouped
from raftlog.base.ids import MIRROR_SOURCE_CONFIG, TRANSACTION_STATE_TOPIC
from raftlog.base.text.display import counted, duration_text, iso_time, printable
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.queries.partitions import partitions_text
from raftlog.pipelines.job_state.margins import NIGHTLY_PAUSE_MS_MAX
from raftlog.pipelines.job_state.positions import DELETE_RETENTION_MS_DEFAULT, Reason, is_near

from ..facts import Facts, OpenTransaction, Reading
from ..findings import ARGUMENTS_MAX, Finding, Fix, Level, listed, some, verb
from .erasure import postpone
from .queues import due_ages_s, groups_with_known_trend

FAR_BEHIND_MS: Final = 3600_000
LATE_MS: Final = 120_000
REBALANCES_MIN: Final = 5
REBALANCING_MS_MIN: Final = 180_000  # Shorter than this, it may be a deployment.
OPEN_MS_MAX: Final = 300_000
# What starts the owner of a group of these kinds.
COMMANDS: Final = {"sink": "raftlog sink", "sql": "raftlog sql --into"}


def check_lost_records(facts: Facts) -> Iterator[Finding]:
    """Report groups whose next records were deleted before they were read, or will be soon."""
    for group, readings in _by_group(facts).items():
        lost = [
            one for one in readings if one.loss is Reason.DELETED and not _may_be_marker(facts, one)
        ]
        endangered = [
            one
            for one in readings
            if one.loss is None and one.lag
            if one.advised_bytes
            or one.cut_ms
            or (one.committed < (one.safe or 0) and not _may_be_marker(facts, one))
        ]
        # The check of queues reports what a queue without workers has lost.
        if lost and (lost[0].has_members or facts.kind_of(group) != "queue"):
            # A share group may have finished some of the deleted records.
            most = "up to " if any(one.finished for one in lost) else ""
            count = sum(one.start - one.committed for one in lost)
            text = f"group {group} has lost {most}{counted(count, 'record')}"
            meaning = "They were deleted before the group read them."
            yield _loss_finding(facts, Level.PROBLEM, lost, text=text, meaning=meaning)
        if endangered:
            text = f"group {group} will soon lose records"
            meaning = "They are deleted before the group reads them."
            if cuts_ms := [one.cut_ms for one in endangered if one.cut_ms]:
                meaning += (
                    f" The capture deletes them at {iso_time(min(cuts_ms))}, "
                    "because their table was truncated, copied again or dropped."
                )
            yield _loss_finding(facts, Level.WARNING, endangered, text=text, meaning=meaning)
        if late := [one for one in readings if one.is_compaction_near and one not in endangered]:
            text = f"group {group} may miss deletes and updates"
            meaning = "Compaction drops old changes, and later their tombstones, even if unread."
            yield _loss_finding(facts, Level.WARNING, late, text=text, meaning=meaning)
        if names := [one.partition for one in readings if _risk_to_deletes(facts, one) == "high"]:
            yield Finding(
                Level.WARNING,
                f"group {group} may miss deletes of {some(names, 'partition')}",
                "Compaction drops them after delete.retention.ms, also if they are unread.",
                tuple(job_fixes(facts, group)),
                (f"group {group}", *map(str, names)),
            )


def _risk_to_deletes(facts: Facts, one: Reading) -> Literal["low", "high"] | None:
    topic = one.partition.topic
    kept_ms = int(facts.topic_setting(topic, "delete.retention.ms") or DELETE_RETENTION_MS_DEFAULT)
    is_compacted = "compact" in (facts.topic_setting(topic, "cleanup.policy") or "")
    if one.loss or not (one.lag and is_compacted and is_near(behind=one.behind_ms, kept=kept_ms)):
        return None
    may_be_nightly = kept_ms >= DELETE_RETENTION_MS_DEFAULT and one.behind_ms < NIGHTLY_PAUSE_MS_MAX
    # On a standby, the time may be old: a mirror copies a sink's commit only when its offset moves.
    return "low" if may_be_nightly or facts.topic_setting(topic, MIRROR_SOURCE_CONFIG) else "high"


def _may_be_marker(facts: Facts, one: Reading) -> bool:
    """True if a stopped consumer lacks only one old offset, which may be a transaction's marker.

    Many clients commit the offset after their last record, so they stop before that marker.
    """
    is_known_record = one.start <= one.committed == one.end - 1
    return (
        max(one.start, one.safe or 0) == one.committed + 1
        and not (one.has_members or is_known_record)
        and facts.kind_of(one.group) not in COMMANDS
        and any(each.name.topic == TRANSACTION_STATE_TOPIC for each in facts.partitions or ())
    )


def loss_notes(facts: Facts) -> Iterator[str]:
    """Name the possible losses that are no findings, because a healthy reader can have them."""
    for group, readings in _by_group(facts).items():
        if names := [one.partition for one in readings if one.loss and _may_be_marker(facts, one)]:
            yield (
                f"group {printable(group)} has not read one deleted offset of "
                f"{some(names, 'partition')}: a record, or only the marker of a transaction"
            )
        if names := [one.partition for one in readings if _risk_to_deletes(facts, one) == "low"]:
            yield (
                f"group {printable(group)} may miss deletes of {some(names, 'partition')}; "
                "let it catch up, or raise delete.retention.ms"
            )


def job_fixes(facts: Facts, group: str) -> list[Fix]:
    """Return the fixes for the group of a sink or a query, whose offsets must not be reset."""
    command = COMMANDS.get(facts.kind_of(group))
    if command is None:
        return []
    # Without a report, the cluster does not know the command's arguments.
    when = (
        f"shows what waits; start its `{command}` again, "
        "which continues or says what --accept-loss would do"
    )
    describe = shell_command("raftlog", "groups", "describe", names=[group])
    return [Fix(describe, when), retire([group])]


def retire(groups: Sequence[str]) -> Fix:
    command = shell_command("raftlog", "groups", "delete", names=groups)
    return Fix(command, "only if it will never run again")


def raise_size(topic: str, size_bytes: int) -> Fix:
    options = with_options([topic], "--config", f"retention.bytes={size_bytes}")
    return Fix(
        shell_command("raftlog", "topics", "alter", *options),
        "keeps more of each partition, if the disks have room",
    )


def keep_longer(topic: str, *cluster: str, kept_ms: int, age_ms: int) -> Fix:
    """Return a retention that is twice the present one, or twice the age of the oldest record."""
    longer_ms = 2 * kept_ms * max(-(-age_ms // max(kept_ms, 1)), 1)
    options = with_options([topic], "--config", f"retention.ms={longer_ms}", *cluster)
    return Fix(
        shell_command("raftlog", "topics", "alter", *options),
        f"from now on, keeps records for {duration_text(longer_ms / 1000)} instead of "
        f"{duration_text(kept_ms / 1000)}",
    )


def reset_command(readings: Sequence[Reading], *options: str) -> str:
    """Return the command that resets these partitions of one group."""
    texts = partitions_text([one.partition for one in readings]).split()
    chosen = [word for text in texts for word in ("--topic", text)]
    words = with_options([readings[0].group], *chosen, *options, "--execute")
    return shell_command("raftlog", "groups", "reset-offsets", *words)


def _stopped_fixes(facts: Facts, readings: list[Reading]) -> Iterator[Fix]:
    group = readings[0].group
    if readings[0].loss:
        when = "accepts the loss: it continues with the oldest record that is left"
        yield Fix(reset_command(readings, "--to-current"), when)
    topics = sorted({one.partition.topic for one in readings})
    if group in facts.groups and len(facts.groups[group].reads) > len(topics):
        options = with_options([group], *(word for each in topics for word in ("--topic", each)))
        command = shell_command("raftlog", "groups", "delete-offsets", *options)
        yield Fix(command, "only if it now reads other topics instead")
    yield retire([group])


def _loss_finding(
    facts: Facts, level: Level, readings: list[Reading], *, text: str, meaning: str
) -> Finding:
    """Return the finding for some partitions of one group."""
    group = readings[0].group
    names = sorted(reading.partition for reading in readings)
    by_time = [one for one in readings if one.committed < (one.safe or 0) or not one.advised_bytes]
    ages_ms = grouped((one.partition.topic, one.oldest_ms) for one in by_time)
    advised = sorted(
        (one.partition.topic, one.advised_bytes) for one in readings if one.advised_bytes
    )
    fixes = [raise_size(name, largest) for name, largest in dict(advised).items()]
    for topic, of_topic in ages_ms.items():
        if (kept_ms := int(facts.topic_setting(topic, "retention.ms") or -1)) > 0:
            fixes.append(keep_longer(topic, kept_ms=kept_ms, age_ms=max(of_topic)))
    captured = {one.partition.topic for one in readings if one.cut_ms or one.is_compaction_near}
    fixes += postpone(facts, captured)
    if readings[0].has_members:
        fixes.append(_look(group))
    elif of_job := job_fixes(facts, group):
        fixes += of_job
    else:
        meaning += " It has no members."
        fixes += _stopped_fixes(facts, readings)
    return Finding(
        level,
        f"{text} of {some(names, 'partition')}",
        meaning,
        tuple(fixes),
        (f"group {group}", *map(str, names)),
    )


def check_lag(facts: Facts) -> Iterator[Finding]:
    """Report groups whose unread records are more than an hour old."""
    measured = groups_with_known_trend(facts)  # The check of queues judges these.
    for group, readings in _due_by_group(facts).items():
        behind = [
            reading
            for reading in readings
            if reading.has_members  # A program that runs on a schedule lags between its runs.
            if reading.recent is not None and reading.start <= reading.committed < reading.recent
        ]
        if behind and group not in measured:
            names = sorted(reading.partition for reading in behind)
            lag = sum(reading.lag for reading in behind)
            yield Finding(
                Level.WARNING,
                f"group {group} is {counted(lag, 'record')} behind in {some(names, 'partition')}",
                "Some of them are more than an hour old. The group is too slow, or a member hangs.",
                (Fix(_describe(group, "--watch"), "shows whether it catches up, and when"),),
                (f"group {group}", *map(str, names)),
            )


def late_consumer_notes(facts: Facts) -> Iterator[str]:
    """Name the consumers that may hang. One look can't tell them from those that commit rarely."""
    warned = {subject for finding in check_lag(facts) for subject in finding.subjects}
    workers = due_ages_s(facts)  # The check of queues names these.
    for group, readings in _due_by_group(facts).items():
        lag = sum(one.lag for one in readings if one.is_late)
        if lag and f"group {group}" not in warned and group not in workers:
            yield printable(
                f"group {group} is {counted(lag, 'record')} and over "
                f"{duration_text(LATE_MS / 1000)} behind: it is slow, commits rarely, or hangs; "
                f"see `{_describe(group, '--watch')}`"
            )


def backlog_notes(facts: Facts) -> list[str]:
    """Name the consumer groups without members whose backlog grows, all in one line.

    This is not a finding, because a batch job between its runs looks like a program that has died.
    """
    if not facts.backlogs:
        return []
    groups = [
        f"{printable(group)} ({counted(lag, 'record')})"
        for group, lag in sorted(facts.backlogs.items())
    ]
    return [
        f"{listed(groups, 'group')} {verb(len(groups), 'has', 'have')} a growing backlog and no "
        "members: start the consumers, unless they run on a schedule"
    ]


def unreported_backlogs(facts: Facts) -> dict[str, list[Reading]]:
    """Return what waits for the group of each sink or query, if no report says whether it runs."""
    return grouped(
        (one.group, one)
        for one in sorted(facts.readings or ())
        if facts.kind_of(one.group) in COMMANDS and facts.groups[one.group].job is None
        if one.lag > 0 and one.loss is None
        # A standby has copies of the groups of sinks that run at its source.
        if not facts.topic_setting(one.partition.topic, MIRROR_SOURCE_CONFIG)
    )


def unreported_notes(facts: Facts) -> Iterator[str]:
    for group, behind in unreported_backlogs(facts).items():
        lag = sum(one.lag for one in behind)
        topics = listed(sorted({one.partition.topic for one in behind}))
        yield (
            f"the state of group {printable(group)} is unknown: {counted(lag, 'record')} "
            f"{verb(lag, 'waits', 'wait')} in {topics}, "
            f"and its `{COMMANDS[facts.kind_of(group)]}` has no report that you can see"
        )


def _by_group(facts: Facts) -> dict[str, list[Reading]]:
    return grouped((reading.group, reading) for reading in sorted(facts.readings or ()))


def _due_by_group(facts: Facts) -> dict[str, list[Reading]]:
    """Leave out the partitions in which ordered workers wait for the time of a record."""
    waiting = {(queue.group, key) for queue in facts.queues or () for key in queue.due_records}
    return {
        group: [one for one in readings if (group, one.partition) not in waiting]
        for group, readings in _by_group(facts).items()
    }


def _describe(group: str, option: str) -> str:
    return shell_command("raftlog", "groups", "describe", *with_options([group], option))


def _look(group: str) -> Fix:
    return Fix(_describe(group, "--members"), "shows its members and what each has read")


def check_rebalances(facts: Facts) -> Iterator[Finding]:
    """Report groups that keep rebalancing while their records wait."""
    for group, times_ms in sorted((facts.rebalances or {}).items()):
        lasted_ms = times_ms[-1] - times_ms[0] if times_ms else 0
        if len(times_ms) >= REBALANCES_MIN and lasted_ms >= REBALANCING_MS_MIN:
            yield Finding(
                Level.WARNING,
                (
                    f"group {group} keeps rebalancing: "
                    f"{len(times_ms)} times in {duration_text(lasted_ms / 1000)}"
                ),
                (
                    "Its members stop reading each time. A member crashes again and again, "
                    "or needs longer for its records than max.poll.interval.ms."
                ),
                (_look(group),),
                (f"group {group}",),
            )


def _abort(hanging: OpenTransaction) -> Fix:
    topic, _, number = hanging.name.rpartition("-")
    options = ("--topic", f"{topic}:{number}", "--start-offset", hanging.start_offset)
    return Fix(
        shell_command("raftlog", "transactions", "abort", *options),
        "gives up its records, and lets the consumers read on",
    )


def check_transactions(facts: Facts) -> Iterator[Finding]:
    """Report hanging transactions, and those that have been open for a long time."""
    hanging = sorted(one for one in facts.transactions or () if not one.is_known)
    if hanging:
        names = list(dict.fromkeys(one.name for one in hanging))
        yield Finding(
            Level.PROBLEM,
            f"{some(names, 'partition')} {verb(len(names), 'has', 'have')} a hanging transaction",
            (
                "No coordinator knows it, so it stays open. "
                "Consumers with isolation.level=read_committed can't read past it."
            ),
            tuple(map(_abort, hanging[:ARGUMENTS_MAX])),
            tuple(names),
        )
    for one in sorted(facts.transactions or ()):
        if one.is_known and one.age_ms > OPEN_MS_MAX:
            yield Finding(
                Level.WARNING,
                f"a transaction of {one.name} has been open for {duration_text(one.age_ms / 1000)}",
                (
                    "Until it ends, consumers with isolation.level=read_committed can't read past "
                    "its first record."
                ),
                (
                    Fix(
                        shell_command("raftlog", "transactions", "abort", names=[one.name]),
                        "if its producer is gone",
                    ),
                ),
                (one.name,),
            )
