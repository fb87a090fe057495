"""PURE checks of the archive: its errors, what a restore would lack, and disks that fill up."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftlog.base.grouping import grouped
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.protocol.archive_report import (
    CLAIM,
    DAMAGE,
    FULL,
    OUTAGE,
    PARTITION,
    REFUSED,
    TOPIC,
    UNEXPECTED,
    ArchiveReport,
    Problem,
)
from raftlog.base.text.display import counted, duration_text, size_text

from ..facts import Facts
from ..findings import Finding, Fix, Level, listed, some, verb
from .disk_limits import URGENT_S
from .disks import disks_of

type Reports = Mapping[int, ArchiveReport]

FORESEEN_S_MAX: Final = 30 * 86_400  # A disk that lasts longer is no finding.
MANUAL: Final = Fix("raftlog docs backup", "has the details")


class _Advice(NamedTuple):
    what: str
    meaning: str
    fixes: tuple[Fix, ...] = (MANUAL,)


ADVICE: Final = {
    OUTAGE: _Advice(
        "can't use the archive",
        "Writes and reads of local records continue, and nothing leaves the disks. "
        "Older records can't be read. "
        "Check the store or the mount, the network and the credentials; "
        "uploads catch up by themselves.",
    ),
    FULL: _Advice(
        "can't write to the archive",
        "New records have no backup, and tiered topics fill the disks. "
        "Nothing leaves a full archive by itself, not even deleted records. "
        "Give the store more room, or give up what only an undo needs. Uploads then catch up.",
        (
            Fix(
                "raftlog cluster archive --free",
                (
                    "shows the old restore points, deleted topics and deleted records, "
                    "and asks before it gives them up"
                ),
            ),
            MANUAL,
        ),
    ),
    CLAIM: _Advice(
        "can't claim the archive",
        (
            "Nothing is uploaded or deleted meanwhile. Check the store or the mount, "
            "and the controllers; the claim is tried again."
        ),
    ),
    REFUSED: _Advice(
        "may not write to the archive",
        "Nothing is uploaded or deleted, so new records have no backup, "
        "and tiered topics fill the disks. Older records can be read as long as "
        "the archive has them. This lasts until you do what the error says.",
    ),
    DAMAGE: _Advice(
        "found a damaged object in the archive",
        "Consumers get an error for its records. Put back a whole version of the object, "
        "or let them continue after its offsets. "
        "The broker reports this until it can read that part, or is restarted.",
    ),
    PARTITION: _Advice("can't use the archive for a partition", "The other partitions continue."),
    UNEXPECTED: _Advice(
        "had an unexpected error in the archive",
        "The work is tried again, and the archive may fall behind. This is a fault of raftlog: "
        "please report it, with the traceback in the "
        "broker's log. The broker shows it for ten minutes after its last occurrence.",
    ),
    TOPIC: _Advice(
        f"can't use {REMOTE_METADATA_TOPIC}",
        (
            "Nothing is uploaded or deleted meanwhile. "
            "The topic needs a leader and two replicas in sync."
        ),
    ),
}


def check_archive(facts: Facts) -> Iterator[Finding]:
    """Report brokers that disagree about the archive or can't use it, and overdue uploads."""
    reports = _reports(facts)
    yield from _different(facts, reports)
    yield from _problems(reports)
    yield from _failed_stores(facts, reports)
    if rehearsing := [node for node, report in reports.items() if report.is_read_only]:
        yield Finding(
            Level.WARNING,
            (
                f"{listed(rehearsing, 'broker')} only {verb(len(rehearsing), 'reads', 'read')} "
                "the archive: archive.read.only is true"
            ),
            (
                "This is for rehearsing a restore. New records are not archived, "
                "and old ones vanish when the archive's owner deletes them."
            ),
            (MANUAL,),
            _subjects(rehearsing),
        )
    writing = {node: report for node, report in reports.items() if not report.is_read_only}
    yield from _late_records(writing)
    yield from _late_metadata(writing)
    yield from _late_restore_point(writing)
    yield from _filling(facts, writing)
    yield from _strays(reports)


def archive_notes(facts: Facts) -> Iterator[str]:
    """Yield an upper bound for how much the archive lacks now, or say why that is unknown."""
    writing = {node: report for node, report in _reports(facts).items() if not report.is_read_only}
    if not writing:
        return
    first = next(iter(writing.values()))
    if reason := _why_unknown(facts, writing):
        yield f"how much the archive {first.url} lacks is unknown, because {reason}"
        return
    behind_ms = max(
        max(report.unarchived_ms, report.state_behind_ms, report.moment_behind_ms)
        for report in writing.values()
    )
    last = f"the last {_time_text(max(behind_ms, 1000))}"
    if any(report.problems for report in writing.values()):
        lacks = (
            f"lacks {last}, and more if it has lost objects"
            if behind_ms
            else "has got all records, but may have lost objects"
        )
    else:
        lacks = f"lacks at most {last}" if behind_ms else "is up to date"
    yield (
        f"the archive {first.url} {lacks} (archive.interval.ms is {_time_text(first.interval_ms)})"
    )


def _why_unknown(facts: Facts, writing: Reports) -> str | None:
    if nodes := [node for node, report in writing.items() if not report.is_claimed]:
        after_start = (
            ""
            if any(report.problems for report in writing.values())
            else " yet. After a start, that takes up to 75 s"
        )
        return f"it has not confirmed the claim of {listed(nodes, 'broker')}{after_start}"
    if facts.failed_stores:
        return f"{listed(facts.failed_stores, 'broker')} could not confirm it just now"
    if reason := facts.unknown.get("failed_stores"):
        return f"the brokers could not ask the store: {reason}"
    if nodes := sorted(facts.live - writing.keys()):
        return f"there is no figure from {listed(nodes, 'broker')}"
    if leaderless := [str(each.name) for each in facts.partitions or () if each.leader < 0]:
        return f"{some(leaderless, 'partition')} {verb(len(leaderless), 'has', 'have')} no leader"
    if nodes := [node for node, report in writing.items() if not report.is_age_known]:
        return (
            f"{listed(nodes, 'broker')} {verb(len(nodes), 'has', 'have')} not caught up with the "
            "uploads since a start or an election"
        )
    return None


def _reports(facts: Facts) -> Reports:
    return {
        node: report
        for node, report in sorted((facts.archives or {}).items())
        if report is not None
    }


def _different(facts: Facts, reports: Reports) -> Iterator[Finding]:
    urls = grouped(
        (reports[node].url if node in reports else "not set", node)
        for node in sorted(facts.archives or ())
    )
    tiered = (
        sorted(filter(facts.is_tiered, facts.topic_settings or ()))
        if facts.is_raftlog and urls and not reports
        else []
    )
    if len(urls) > 1 or tiered:
        places = "; ".join(f"{url} on {listed(nodes, 'broker')}" for url, nodes in urls.items())
        is_everywhere = len(reports) == len(facts.archives or ())
        yield Finding(
            Level.WARNING if is_everywhere else Level.PROBLEM,
            f"archive.url is {places}"
            + (
                f", but {some(tiered, 'topic')} {verb(len(tiered), 'is', 'are')} tiered"
                if tiered
                else ""
            ),
            "All brokers need the same archive, and a release that knows it. "
            "Otherwise the partitions that one of them leads are not archived, "
            "and their older records can't be read. Correct the files of the brokers, "
            "and restart them."
            + (" Different mount points of one drive do no harm." if is_everywhere else ""),
            (MANUAL,),
            _subjects(sorted(facts.archives or ())),
            is_cause=True,
        )


def _problems(reports: Reports) -> Iterator[Finding]:
    """Yield one finding for each kind of problem, or for each damaged object or partition.

    Most brokers have the same problems, so a finding names all brokers that have its problem.
    """
    found: dict[tuple[str, str], dict[int, Problem]] = defaultdict(dict)
    outages = {
        problem.error
        for report in reports.values()
        for problem in report.problems
        if problem.kind == OUTAGE
    }
    for node, report in reports.items():
        for problem in report.problems:
            # An unknown kind counts as an outage, and so does a problem with an outage's error.
            has_own_advice = problem.kind in ADVICE and problem.error not in outages
            kind = problem.kind if problem.kind == UNEXPECTED or has_own_advice else OUTAGE
            subject = problem.work if kind in (DAMAGE, PARTITION) else ""
            found[kind, subject].setdefault(node, problem)

    # A full store also causes outages and failed claims. Report only the cause.
    if (FULL, "") in found:
        found = {
            key: problems
            for key, problems in found.items()
            if key not in ((OUTAGE, ""), (CLAIM, ""))
        }
    for (kind, _), problems in found.items():
        first = next(iter(problems.values()))
        text = (
            f"{listed(problems, 'broker')} {ADVICE[kind].what}: {first.work} failed: {first.error}"
        )
        yield Finding(
            Level.PROBLEM,
            text,
            ADVICE[kind].meaning,
            ADVICE[kind].fixes,
            _subjects(list(problems)),
            is_cause=True,
        )


def _failed_stores(facts: Facts, reports: Reports) -> Iterator[Finding]:
    """Report what the store has just answered, unless another broker has reported it already."""
    kinds = {problem.kind for report in reports.values() for problem in report.problems}
    if kinds & {OUTAGE, CLAIM, REFUSED}:
        return
    advice = ADVICE[OUTAGE]
    for node, answer in (facts.failed_stores or {}).items():
        if answer.is_pending:
            level = Level.WARNING
            text = f"broker {node} gets no answer from the store of the archive"
        else:
            level = Level.PROBLEM
            text = f"broker {node} {advice.what}: {answer.error}"
        yield Finding(level, text, advice.meaning, advice.fixes, _subjects([node]), is_cause=True)


def _late_records(reports: Reports) -> Iterator[Finding]:
    interval = _time_text(min((report.interval_ms for report in reports.values()), default=0))
    late = sorted(
        (each for report in reports.values() for each in report.late),
        key=lambda each: -each.unarchived_ms,
    )
    for is_held in (False, True):
        if not (chosen := [each for each in late if each.is_held == is_held]):
            continue
        names = [each.partition for each in chosen]
        lacks = "lacks" if all(each.is_age_known for each in chosen) else "may lack more than"
        text = (
            f"the archive {lacks} the last {_time_text(chosen[0].unarchived_ms)} of "
            f"{listed(names, 'partition')}"
        )
        meaning = (
            "These records are lost if all machines are. "
            f"They should be archived within {interval} (archive.interval.ms)."
        )
        if is_held:
            fixes = (
                Fix("raftlog transactions list", "shows the open ones"),
                Fix("raftlog transactions find-hanging", "finds those that never end"),
            )
            yield Finding(
                Level.WARNING,
                f"{text}, because of open transactions",
                f"{meaning} They are uploaded when the transactions end.",
                fixes,
                tuple(names),
            )
        else:
            causes = (
                "The store is full, down or too slow, or "
                "remote.log.manager.copy.max.bytes.per.second or a topic's "
                "remote.copy.lag.ms delays them."
            )
            yield Finding(Level.WARNING, text, f"{meaning} {causes}", (MANUAL,), tuple(names))


def _late_metadata(reports: Reports) -> Iterator[Finding]:
    overdue_ms = (
        report.state_behind_ms
        for report in reports.values()
        if report.state_behind_ms > report.interval_ms
    )
    if behind_ms := max(overdue_ms, default=0):
        text = (
            "the archive lacks the changes of topics, configs, "
            f"ACLs and users of at least the last {_time_text(behind_ms)}"
        )
        yield Finding(Level.WARNING, text, "A restore would not have them.", (MANUAL,))


def _late_restore_point(reports: Reports) -> Iterator[Finding]:
    overdue_ms = (
        report.moment_behind_ms
        for report in reports.values()
        if report.moment_behind_ms > report.interval_ms
    )
    if behind_ms := max(overdue_ms, default=0):
        holders = [
            f", because {report.moment_holder}"
            for report in reports.values()
            if report.moment_holder
        ]
        holder = "".join(holders[:1])
        text = f"the archive has no restore point of the last {_time_text(behind_ms)}{holder}"
        meaning = (
            "A restore would move all groups back by that time, "
            "and nothing that was deleted since then leaves the archive."
        )
        yield Finding(Level.WARNING, text, meaning, (MANUAL,))


def _filling(facts: Facts, reports: Reports) -> Iterator[Finding]:
    paces = {
        (node, each.path): each.bytes_per_s
        for node, report in reports.items()
        for each in report.filling
    }
    for disk in disks_of(facts.directories or ()):
        pace = sum(paces.get((directory.broker, directory.path), 0) for directory in disk)
        if pace > 0:
            nodes = list(dict.fromkeys(directory.broker for directory in disk))
            free = min(directory.free_bytes or 0 for directory in disk)
            if free / pace > FORESEEN_S_MAX:
                continue
            yield Finding(
                Level.PROBLEM if free / pace < URGENT_S else Level.WARNING,
                (
                    f"while uploads are behind, the disk of {listed(nodes, 'broker')} lasts for "
                    f"{duration_text(free / pace)}"
                ),
                (
                    "Tiered records stay until the archive has them. "
                    f"The disk has {size_text(free)} free, and they add {size_text(pace)}/s."
                ),
                (MANUAL,),
                _subjects(nodes),
            )


def _strays(reports: Reports) -> Iterator[Finding]:
    if strays := [each for report in reports.values() for each in report.strays]:
        names = [each.partition for each in strays]
        count = sum(each.count for each in strays)
        yield Finding(
            Level.WARNING,
            f"{counted(count, 'remote segment')} of {listed(names, 'partition')} "
            f"{verb(count, 'is', 'are')} not part of the log, "
            f"such as {strays[0].key}",
            "A former leader uploaded records that the log has lost since, "
            "for example in an unclean election. Consumers do not get them. "
            "The retention deletes them with the log's own records of these offsets, "
            "and those of a copy go after "
            "archive.deleted.topics.retention.ms. To keep them, download the objects first.",
            (
                Fix(
                    "raftlog log dump FILE",
                    "shows the records of a downloaded object that ends in .log",
                ),
            ),
            tuple(names),
        )


def _subjects(nodes: list[int]) -> tuple[str, ...]:
    return tuple(f"broker {node}" for node in nodes)


def _time_text(time_ms: int) -> str:
    return f"{time_ms}ms" if time_ms < 1000 else duration_text(time_ms / 1000)
