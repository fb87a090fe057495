"""PURE checks of work queues: jobs that are late or given up, and settings that lose jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from raftlog.admin.dead_letter_topics import KEEP_LETTERS, TOPIC_NAME
from raftlog.admin.retry_topics import retry_prefix
from raftlog.protocol.health_report import QueueReport
from raftlog.text.display import counted, duration_text, iso_time, printable
from raftlog.text.shell import shell_command, with_options

from ..facts import Facts, Queue
from ..findings import Finding, Fix, Level, listed, some

UNATTENDED_MS_MAX: Final = 60_000  # Shorter than this, it may be a deployment.
LOSS_SHOWN_MS: Final = 3_600_000  # Nothing undoes a loss, so only time ends its finding.
WINDOW: Final = "share.partition.max.record.locks"
WINDOW_CAP: Final = "group.share.max.partition.max.record.locks"
FULL_RATIO: Final = 0.9  # Running jobs fill the rest of a window, and brokers do not report them.


def check_dead_letter_topics(facts: Facts) -> Iterator[Finding]:
    """Report dead-letter topics that can't take letters, and jobs that have left no letter."""
    for queue in facts.queues or ():
        if problem := queue.topic_problem:
            meaning = f"The jobs that group {queue.group} gives up can't be retried."
            yield _finding(queue, Level.PROBLEM, problem.reason, meaning, Fix(problem.command))

        reports = _reports(facts, queue)
        if errors := [report.stuck_error for report in reports if report.stuck_error]:
            yield _finding(
                queue,
                Level.WARNING,
                f"group {queue.group} has dead letters that can't be written yet",
                f"The broker keeps trying: {printable(errors[0])}. "
                "If many letters wait, their partition delivers no new jobs.",
                Fix(_groups("describe", queue), "shows what is left"),
            )

        if queue.configs.get(TOPIC_NAME) and (loss := _jobs_without_letters(facts, queue)):
            yield loss


def dead_letter_notes(facts: Facts) -> Iterator[str]:
    """Name the given-up jobs of groups that have neither asked for dead letters nor opted out.

    This is not a finding, because such a group may reject jobs on purpose.
    """
    for queue in facts.queues or ():
        is_undecided = queue.wants_letters and not queue.configs.get(TOPIC_NAME)
        if is_undecided and (loss := _jobs_without_letters(facts, queue)):
            yield f"{loss.text}; `raftlog docs dead-letters` shows how to keep such jobs"


def _jobs_without_letters(facts: Facts, queue: Queue) -> Finding | None:
    losses = [report for report in _reports(facts, queue) if report.lost]
    last = max(losses, key=lambda report: report.lost_at_ms, default=None)
    if last is None or not _is_recent(queue, last.lost_at_ms):
        return None
    jobs = counted(sum(report.lost for report in losses), "job")
    why = printable(last.letter_error) or "it had no dead-letter topic that worked"
    return _finding(
        queue,
        Level.WARNING,
        f"group {queue.group} has given up {jobs} without a dead letter",
        f"The last was at {iso_time(last.lost_at_ms)}: {why}. They can't be retried.",
        Fix("raftlog docs dead-letters", "shows how to set up dead letters, or to opt out"),
    )


def check_dead_letters(facts: Facts) -> Iterator[Finding]:
    """Report dead letters that were neither retried nor dismissed, even after their deletion."""
    group_counts = Counter(queue.configs.get(TOPIC_NAME) for queue in facts.queues or ())
    for queue in facts.queues or ():
        topic = queue.configs.get(TOPIC_NAME, "")
        # In a shared topic, the deleted letters may be those that another group has closed.
        if queue.deleted_letter_count and group_counts[topic] == 1:
            letters = counted(queue.deleted_letter_count, "dead letter")
            yield _finding(
                queue,
                Level.WARNING,
                f"group {queue.group} has lost up to {letters} in {topic}",
                "Retention or delete-records deleted them before they were retried or dismissed. "
                "The logs of its workers name the jobs.",
                *_keep_letters(facts, topic),
                Fix(_groups("dismiss-dead-letters", queue), "after a retry: accepts the loss"),
            )
        if not queue.letter_count:
            continue
        least = "" if queue.is_count_complete else "at least "
        letters = counted(queue.letter_count, "dead letter")
        yield _finding(
            queue,
            Level.PROBLEM,
            f"group {queue.group} has {least}{letters} in {topic}",
            "It has given up these jobs: they were rejected, or failed too often. "
            "The logs of its workers say why.",
            Fix(_groups("retry-dead-letters", queue), "when the cause is fixed: runs them again"),
            Fix(_groups("dismiss-dead-letters", queue), "after a retry: gives up all that remain"),
            *_keep_letters(facts, topic),
        )


def _keep_letters(facts: Facts, topic: str) -> Iterator[Fix]:
    """Yield a fix for each retention limit of a dead-letter topic."""
    for name, unlimited in KEEP_LETTERS.items():
        if (limit := int(facts.topic_setting(topic, name) or unlimited)) >= 0:
            when = duration_text(limit / 1000) if name == "retention.ms" else counted(limit, "byte")
            options = with_options([topic], "--config", f"{name}={unlimited}")
            command = shell_command("raftlog", "topics", "alter", *options)
            yield Fix(command, f"otherwise retention deletes open letters after {when}")


def check_queues(facts: Facts) -> Iterator[Finding]:
    """Report jobs that wait for a worker or their next attempt, and those that retention takes."""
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
                _retire(queue, min(queue.unattended)),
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
        if queue.holdups:
            yield _held_up(queue)
        yield from _full_window(facts, queue)
        yield from _deleted_jobs(facts, queue)
        yield from _short_retentions(facts, queue)


def _held_up(queue: Queue) -> Finding:
    key, (offset, problem) = min(queue.holdups.items())
    place = ("--partition", key.partition, "--offset", offset, "--count", 1)
    return _finding(
        queue,
        Level.WARNING,
        f"group {queue.group} is held up in {some(sorted(queue.holdups), 'partition')}",
        f"At offset {offset} of {key}, {printable(problem)}. Later records wait until the handler "
        "succeeds or raises raftlog.Reject. The logs of its workers have the error.",
        Fix(
            shell_command("raftlog", "consume", *with_options([key.topic], *place)),
            "shows the record",
        ),
    )


def _full_window(facts: Facts, queue: Queue) -> Iterator[Finding]:
    """A broker reports one sum for all its partitions, so the finding says "may"."""
    window = int(queue.configs.get(WINDOW) or 0)
    if not window or all(each.waiting < FULL_RATIO * window for each in _reports(facts, queue)):
        return
    fixes = [Fix("raftlog docs workers", "shows how to make more room, under Limits")]
    brokers = (facts.broker_settings or {}).values()
    caps = [int(each[WINDOW_CAP].value or 0) for each in brokers if WINDOW_CAP in each]
    if caps and min(caps) > window:
        names = [queue.group, f"{WINDOW}={min(caps)}"]
        command = shell_command("raftlog", "configs", "set", "group", names=names)
        fixes.insert(0, Fix(command, "if only some kinds of jobs fail: lets the others pass"))
    yield _finding(
        queue,
        Level.WARNING,
        f"the waiting jobs of group {queue.group} may hold up its new jobs",
        f"A partition delivers no new job while {counted(window, 'job')} run or wait ({WINDOW}). "
        "Fix the cause of the failures, or reject the jobs that can never succeed.",
        *fixes,
    )


def _deleted_jobs(facts: Facts, queue: Queue) -> Iterator[Finding]:
    """The offsets show the loss until a worker fetches. From then on, the broker reports it."""
    recent = [each for each in _reports(facts, queue) if _is_recent(queue, each.deleted_at_ms)]
    if count := queue.deleted.total() + sum(report.deleted for report in recent):
        yield _finding(
            queue,
            Level.WARNING,
            f"group {queue.group} has lost up to {counted(count, 'job')}",
            "Retention or delete-records deleted them before they were finished. They have no "
            "dead letters. The broker logs their offsets when a worker runs, and counts them "
            "since its start.",
            Fix(_groups("describe", queue), "shows what is left"),
            *(_retire(queue, topic) for topic in sorted(queue.deleted)),
        )


def _retire(queue: Queue, topic: str) -> Fix:
    note = "only if no worker will read this topic again"
    if topic.startswith(retry_prefix(queue.group)):
        return Fix(shell_command("raftlog", "topics", "delete", topic), note)
    options = with_options([queue.group], "--topic", topic)
    command = shell_command("raftlog", "groups", "delete-offsets", *options)
    return Fix(command, f"{note}; stop all workers first")


def _is_recent(queue: Queue, loss_ms: int) -> bool:
    return queue.now_ms - loss_ms <= LOSS_SHOWN_MS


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
