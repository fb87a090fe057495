"""PURE check of captured topics: what time will remove from them, and what remains."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from raftlog.base.ids import MIRROR_SOURCE_CONFIG
from raftlog.base.text.display import iso_time, printable
from raftlog.base.text.shell import shell_command
from raftlog.clients.records.captured.erasure import (
    HISTORY,
    NO_PERIOD,
    NO_RETENTION,
    PERIOD,
    POLICY,
    TOMBSTONES,
    CapturedTopic,
    alter_command,
    erasure_configs,
    has_retention,
    keep_command,
    period_ms_of,
    resend_wait_ms,
)

from ..facts import Facts
from ..findings import Finding, Fix, Level, some


def erasure_findings(facts: Facts) -> Iterator[Finding]:
    """Report the dropped tables whose topics and copies will be emptied."""
    for name, topic in _own_topics(facts).items():
        if due_ms := _emptied_at_ms(topic):
            subject = f"job {topic.definition.capture}"
            fixes = [Fix(keep_command(name), "keeps them")]
            if has_retention(topic.configs):
                fixes.append(Fix(alter_command([name], NO_RETENTION), "also ends its retention"))
            yield Finding(
                Level.WARNING,
                printable(
                    f"{subject} will empty topic {name} and its copies at {iso_time(due_ms)}"
                ),
                printable(
                    f"The table {topic.definition.name} was dropped, and the capture has --erase. "
                    "These may be the last copies of its rows."
                ),
                tuple(fixes),
                (subject, f"topic {name}"),
            )


def postpone(facts: Facts, topics: Iterable[str]) -> tuple[Fix, ...]:
    """Return the fixes that give the readers of these topics more time, if they are captured."""
    alike: dict[tuple[tuple[str, str], ...], list[str]] = {}
    for topic in sorted(facts.captured.keys() & topics):
        configs = facts.captured[topic].configs
        names = (HISTORY, PERIOD, TOMBSTONES) if facts.captured[topic].tombstones_ms else (PERIOD,)
        doubled = tuple(
            (name, str(min(2 * time_ms, NO_PERIOD)))
            for name in names
            if 0 < (time_ms := int(configs.get(name, 0))) < NO_PERIOD
        )
        if doubled:
            alike.setdefault(doubled, []).append(topic)
    when = "keeps changes for twice as long, and so also what the database has deleted"
    return tuple(Fix(alter_command(each, dict(doubled)), when) for doubled, each in alike.items())


def erasure_notes(facts: Facts) -> Iterator[str]:
    """Name what remains in captured topics or expires there, each with its command."""
    topics = _own_topics(facts)
    for notes_of in (_gone_notes, _replaced_notes, _stale_notes, _retention_notes):
        yield from map(printable, notes_of(topics))
    yield from _period_notes(facts)


def _own_topics(facts: Facts) -> dict[str, CapturedTopic]:
    """Leave out mirror topics, because only a command on their source has an effect."""
    return {
        name: topic
        for name, topic in facts.captured.items()
        if not facts.topic_setting(name, MIRROR_SOURCE_CONFIG)
    }


def _emptied_at_ms(topic: CapturedTopic) -> int | None:
    emptying = topic.definition.erasure.emptying
    return emptying.time_ms + topic.period_ms if emptying and topic.period_ms else None


def _gone_notes(topics: Mapping[str, CapturedTopic]) -> Iterator[str]:
    for status, tables in (("dropped", "dropped"), ("renamed", "renamed or moved")):
        names = [
            name
            for name, topic in topics.items()
            if topic.definition.status == status
            if not topic.definition.snapshot.is_emptied and not _emptied_at_ms(topic)
        ]
        if names:
            delete = shell_command("raftlog", "topics", "delete", names=names)
            yield (
                f"the last rows of {tables} tables remain in {some(names, 'topic')} and in copies. "
                f"To remove them, delete the copies, and run: {delete}"
            )


def _replaced_notes(topics: Mapping[str, CapturedTopic]) -> Iterator[str]:
    """These are no findings, because some tables are built again each night."""
    kept: dict[str, list[str]] = {}  # By capture.
    due_ms: dict[str, int] = {}  # By topic.
    for name, topic in topics.items():
        erasure = topic.definition.erasure
        if not erasure.replaced or not topic.period_ms:
            continue
        if erasure.cuts:
            due_ms[name] = erasure.cuts[0].time_ms + topic.period_ms
        elif topic.definition.status == "followed":
            kept.setdefault(topic.definition.capture, []).append(name)
    for capture, names in kept.items():
        waiting = [name for name in names if topics[name].definition.erasure.awaits_compaction]
        if waiting:
            yield (
                f"deleted and overwritten rows stay in {some(waiting, 'topic')}, because "
                "compaction would also remove the last rows of a replaced table without a key"
            )
        yield (
            f"the last rows of replaced tables remain in {some(names, 'topic')}, before a `t`, "
            "except where compaction finds a newer row with their key. To remove them, "
            f"start the capture with --erase, or run: {_snapshot_command(capture, names, topics)}"
        )
    if due_ms:
        keep = "; ".join(map(keep_command, due_ms))
        yield (
            f"old records of {some(list(due_ms), 'topic')} will be deleted from "
            f"{iso_time(min(due_ms.values()))} on, and may have the last rows of replaced tables. "
            f"To keep them, run: {keep}"
        )


def _snapshot_command(
    capture: str, names: Iterable[str], topics: Mapping[str, CapturedTopic]
) -> str:
    tables = [topics[name].definition.name for name in names]
    return shell_command("raftlog", "jobs", "snapshot", names=[capture, *tables])


def _stale_notes(topics: Mapping[str, CapturedTopic]) -> Iterator[str]:
    kept: dict[str, list[str]] = {}  # By capture.
    due_ms: dict[str, dict[str, int]] = {}  # By capture and topic.
    for name, (definition, configs) in topics.items():
        erasure = definition.erasure
        if not erasure.stale_ms or definition.status != "followed":
            continue
        wait_ms = resend_wait_ms(configs, has_key=bool(definition.key))
        if wait_ms and erasure.is_on:
            due_ms.setdefault(definition.capture, {})[name] = erasure.stale_ms + wait_ms
        elif wait_ms:
            kept.setdefault(definition.capture, []).append(name)
    for capture, names in kept.items():
        snapshot = _snapshot_command(capture, names, topics)
        yield (
            f"values that the database no longer has may remain in {some(names, 'topic')}: in "
            "`before`, old keys, dropped columns, or events without a key. Removing them sends "
            f"all rows again. For that, start the capture with --erase, or run: {snapshot}"
        )
    for capture, times_ms in due_ms.items():
        yield (
            f"job {capture} will send all rows of {some(list(times_ms), 'topic')} again, from "
            f"{iso_time(min(times_ms.values()))} on, to erase old values. "
            "To prevent that, start it with --no-erase"
        )


def _retention_notes(topics: Mapping[str, CapturedTopic]) -> Iterator[str]:
    """Without compaction this is no finding, because the user may want only recent events."""
    names = [
        name
        for name, (definition, configs) in topics.items()
        if definition.status != "removed" and has_retention(configs) and configs[POLICY] == "delete"
    ]
    if names:
        yield (
            f"retention deletes current rows from {some(names, 'topic')}, which new copies need. "
            f"To keep them, run: {alter_command(names, NO_RETENTION)}"
        )


def _period_notes(facts: Facts) -> Iterator[str]:
    """Yield notes on the captured topics without an erasure period, one for each command."""
    alike: dict[tuple[bool, str], list[str]] = {}
    linked = {one.target for job in facts.jobs or () if job.kind == "capture" for one in job.links}
    schemas = {topic.rpartition(".")[0] for topic in linked}
    for topic in sorted(facts.topic_settings or ()):
        own = {name: facts.topic_setting(topic, name) or "" for name in (PERIOD, HISTORY)}
        policy = facts.topic_setting(topic, POLICY) or ""
        # A dropped table has no link. The command expires no record of a compacted topic.
        is_table = topic in linked or (policy == "compact" and topic.rpartition(".")[0] in schemas)
        if is_table and own[PERIOD] and (period_ms_of(own) is None or "delete" not in policy):
            alike.setdefault(("compact" in policy, own[HISTORY]), []).append(topic)
    for (is_compacted, history), topics in alike.items():
        configs = erasure_configs({HISTORY: history}, has_key=is_compacted)
        yield (
            f"what the database has deleted may stay in {some(topics, 'topic')} and in copies "
            "(`raftlog docs capture-reference`, under Erasure). "
            f"To give them an erasure period, run: {alter_command(topics, configs)}"
        )
