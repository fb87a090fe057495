"""PURE checks of work queues: jobs that are late or given up, and settings that lose jobs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from raftlog.admin.dead_letter_topics import TOPIC_NAME
from raftlog.protocol.health_report import QueueReport
from raftlog.text.display import counted, duration_text, iso_time, printable
from raftlog.text.shell import shell_command, with_options

from ..facts import Facts, Queue
from ..findings import Finding, Fix, Level, listed

UNATTENDED_MS_MAX: Final = 60_000  # Shorter than this, it may be a deployment.
LOSS_SHOWN_MS: Final = 3_600_000  # Nothing undoes a loss, so only time ends its finding.


def check_dead_letter_topics(facts: Facts) -> Iterator[Finding]:
    """Report dead-letter topics that can't take letters, and jobs that have left no letter."""
    for queue in facts.queues or ():
        if problem := queue.topic_problem:
            meaning = f"The jobs that group {queue.group} gives up can't be retried."
            yield _finding(queue, Level.PROBLEM, problem.reason, meaning, Fix(problem.command))

        losses = [report for report in _reports(facts, queue) if report.lost]
        last = max(losses, key=lambda report: report.lost_at_ms, default=None)
        is_fixed = queue.configs.get(TOPIC_NAME) and not problem
        if last is None or (is_fixed and queue.now_ms - last.lost_at_ms > LOSS_SHOWN_MS):
            continue
        jobs = counted(sum(report.lost for report in losses), "job")
        why = printable(last.letter_error) or "it had no dead-letter topic that worked"
        yield _finding(
            queue,
            Level.WARNING,
            f"group {queue.group} has given up {jobs} without a dead letter",
            f"The last was at {iso_time(last.lost_at_ms)}: {why}. They can't be retried.",
            Fix("raftlog docs dead-letters", "shows how to set up a dead-letter topic"),
        )


def check_dead_letters(facts: Facts) -> Iterator[Finding]:
    """Report dead letters that were neither retried nor dismissed."""
    for queue in facts.queues or ():
        if not queue.letter_count:
            continue
        least = "" if queue.is_count_complete else "at least "
        letters = counted(queue.letter_count, "dead letter")
        yield _finding(
            queue,
            Level.PROBLEM,
            f"group {queue.group} has {least}{letters} in {queue.configs[TOPIC_NAME]}",
            "It has given up these jobs: they were rejected, or failed too often. "
            "The logs of its workers say why.",
            Fix(_groups("retry-dead-letters", queue), "when the cause is fixed: runs them again"),
            Fix(_groups("dismiss-dead-letters", queue), "only if they can never succeed"),
        )


def check_queues(facts: Facts) -> Iterator[Finding]:
    """Report jobs that wait for a worker or for their next attempt, and too short a retention."""
    for queue in facts.queues or ():
        if queue.unattended_ms > UNATTENDED_MS_MAX:
            jobs = counted(queue.unattended.total(), "job")
            topics = listed(sorted(queue.unattended))
            yield _finding(
                queue,
                Level.WARNING,
                f"group {queue.group} has no worker for {jobs} in {topics}",
                f"The oldest has waited for {duration_text(queue.unattended_ms / 1000)}. "
                "Start a worker before retention deletes them.",
                Fix(_groups("describe", queue), "shows what is left"),
                Fix(_groups("delete", queue), "only if it will never run again"),
            )
        if waiting := sum(report.waiting for report in _reports(facts, queue)):
            yield _finding(
                queue,
                Level.WARNING,
                f"group {queue.group} has {counted(waiting, 'job')} waiting after a failure",
                "They run again by themselves, and are given up if they keep failing. "
                "The logs of its workers say why they have failed.",
                Fix(_groups("describe", queue), "shows what is left"),
            )
        yield from _short_retentions(facts, queue)


def _short_retentions(facts: Facts, queue: Queue) -> Iterator[Finding]:
    delay_ms = _total_delay_ms(queue.configs)
    for topic in sorted(queue.topics):
        kept_ms = int(facts.topic_setting(topic, "retention.ms") or -1)
        deletes = "delete" in (facts.topic_setting(topic, "cleanup.policy") or "")
        if deletes and 0 <= kept_ms < delay_ms:
            options = with_options([topic], "--config", f"retention.ms={2 * delay_ms}")
            yield _finding(
                queue,
                Level.WARNING,
                f"topic {topic} keeps jobs for {duration_text(kept_ms / 1000)}, "
                f"but group {queue.group} retries them for {duration_text(delay_ms / 1000)}",
                "Retention can delete a job while it waits. That leaves no dead letter.",
                Fix(shell_command("raftlog", "topics", "alter", *options)),
            )


def _total_delay_ms(configs: Mapping[str, str]) -> int:
    """Return how long a job that always fails waits between its first and its last attempt."""
    factor = {"fixed": 1, "exponential": 2}.get(configs.get("share.release.backoff.mode", ""))
    if factor is None:
        return 0
    first_ms = int(configs["share.release.backoff.ms"])
    longest_ms = int(configs["share.release.backoff.max.ms"])
    waits = range(int(configs["share.delivery.count.limit"]) - 1)
    return sum(min(first_ms * factor**number, longest_ms) for number in waits)


def _reports(facts: Facts, queue: Queue) -> list[QueueReport]:
    brokers = (facts.health or {}).values()
    return [report for broker in brokers for report in broker.queues if report.group == queue.group]


def _groups(verb: str, queue: Queue) -> str:
    return shell_command("raftlog", "groups", verb, names=[queue.group])


def _finding(queue: Queue, level: Level, text: str, meaning: str, *fixes: Fix) -> Finding:
    return Finding(level, text, meaning, fixes, (f"group {queue.group}",))
