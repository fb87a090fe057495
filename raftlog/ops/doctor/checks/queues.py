"""PURE checks of work queues: jobs that are late or given up, and settings that lose jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftlog.base.dead_letters import KEEP_LETTERS, TOPIC_NAME
from raftlog.base.ids import TopicPartition, is_waiting_topic
from raftlog.base.lateness import GROWING_S, Delay
from raftlog.base.protocol.health_report import QueueReport
from raftlog.base.protocol.work_report import EXCEPTION_CHARS_MAX, TopicWork
from raftlog.base.text.display import counted, duration_text, iso_time, printable
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.holdups import STILL_S, Presence, is_unusually_long
from raftlog.clients.admin.retry_topics import retry_prefix
from raftlog.clients.records.dead_letters.overtaking import OUT_OF_ORDER, REPLAY
from raftlog.pipelines.job_state.group_verdict import planned_pause_s
from raftlog.pipelines.job_state.margins import NIGHTLY_PAUSE_MS_MAX
from raftlog.pipelines.job_state.problems import CAUSES, Cause

from ..facts import Facts, Queue
from ..findings import Finding, Fix, listed, some

LOSS_SHOWN_MS: Final = 3_600_000  # Nothing undoes a loss, so only time ends its finding.
WINDOW: Final = "share.partition.max.record.locks"
WINDOW_CAP: Final = "group.share.max.partition.max.record.locks"
FULL_RATIO: Final = 0.9  # Running jobs fill the rest of a window, and brokers do not report them.


def check_dead_letter_topics(facts: Facts) -> Iterator[Finding]:
    """Report dead-letter topics that can't take letters, and queue jobs that left no letter."""
    for queue in facts.queues or ():
        if problem := queue.topic_problem:
            meaning = f"The jobs that group {queue.group} gives up can't be retried."
            yield _finding(queue, Cause.LETTER_TOPIC, problem.reason, meaning, Fix(problem.command))

        reports = _reports(facts, queue)
        if errors := [report.stuck_error for report in reports if report.stuck_error]:
            yield _finding(
                queue,
                Cause.LETTERS_WAIT,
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
            yield f"{loss.text}; `raftlog docs work-queues` shows how to keep such jobs"


def _jobs_without_letters(facts: Facts, queue: Queue) -> Finding | None:
    losses = [report for report in _reports(facts, queue) if report.lost]
    last = max(losses, key=lambda report: report.lost_at_ms, default=None)
    if last is None or not _is_recent(queue, last.lost_at_ms):
        return None
    count = sum(report.lost for report in losses)
    jobs = counted(count, "job")
    why = printable(last.letter_error) or "it had no dead-letter topic that worked"
    return _finding(
        queue,
        Cause.LETTERS_MISSING,
        f"group {queue.group} has given up {jobs} without a dead letter",
        f"The last was at {iso_time(last.lost_at_ms)}: {why}. They can't be retried.",
        Fix("raftlog docs work-queues", "shows how to set up dead letters, or to opt out"),
        records=count,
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
                Cause.LETTERS_DELETED,
                f"group {queue.group} has lost up to {letters} in {topic}",
                "Retention or delete-records deleted them before they were retried or dismissed. "
                "The logs of its workers name the jobs.",
                *_keep_letters(facts, topic),
                Fix(_groups("dismiss-dead-letters", queue), "after a retry: accepts the loss"),
                records=queue.deleted_letter_count,
            )
        if not queue.letter_count:
            continue
        why = "No letter names an exception. The logs of its workers may say why."
        if queue.letter_exception:
            which = "The last" if queue.is_count_complete else "One"
            why = f"{which} exception was {_quoted(queue.letter_exception)}."
        retry_when = "when the cause is fixed: runs them again"
        if queue.is_ordered:
            why += f" {OUT_OF_ORDER} {REPLAY}"
            retry_when = "only if their order does not matter; first prints the exact resets"
        least = "" if queue.is_count_complete else "at least "
        letters = counted(queue.letter_count, "dead letter")
        yield _finding(
            queue,
            Cause.BAD_RECORDS,
            f"group {queue.group} has {least}{letters} in {topic}",
            f"It has given up these jobs: they were rejected, or failed too often. {why}",
            Fix(_groups("retry-dead-letters", queue), retry_when),
            Fix(_groups("dismiss-dead-letters", queue), "after a retry: gives up all that remain"),
            *_keep_letters(facts, topic),
            records=queue.letter_count,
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
    """Report queue jobs that wait for a worker or a retry, and those that retention takes."""
    for queue in facts.queues or ():
        is_due = _pause_s(queue) is None
        if is_due and Delay(queue.unattended_ms / 1000).is_late():
            jobs = counted(queue.unattended.total(), "job")
            topics = listed(sorted(queue.unattended))
            yield _finding(
                queue,
                Cause.NO_WORKER,
                f"group {queue.group} has no worker for {jobs} in {topics}",
                f"The oldest has waited for {duration_text(queue.unattended_ms / 1000)}. "
                "Start a worker before retention deletes them.",
                Fix(_groups("describe", queue), "shows what is left"),
                _retire(queue, min(queue.unattended)),
                records=queue.unattended.total(),
                waited_s=queue.unattended_ms // 1000,
            )
        if is_due and Delay(queue.overdue_ms / 1000).is_late():
            yield _overdue(queue)
        yield from _failing(facts, queue)
        if unending := _unending_job(queue):
            yield unending
        elif (still := _standstill(queue)) and still.is_unusual:
            yield _finding(
                queue,
                Cause.WORKERS_STILL,
                still.text,
                "Its handlers hang, its workers can't fetch, or a job takes much longer than all "
                "before it. If that lasts, restart the workers: their jobs run again.",
                Fix(_groups("describe", queue), "shows what is left, and who reads it"),
                **still.figures,
            )
        elif _is_falling_behind(queue):
            yield _falling_behind(queue)
        if queue.holdups:
            yield _held_up(queue)
        yield from _full_window(facts, queue)
        yield from _deleted_jobs(facts, queue)
        yield from _short_retentions(facts, queue)
        for risk in queue.retention_risks:
            meaning = "A deleted job may never run, and leaves no dead letter."
            yield _finding(queue, Cause.WAITING_AT_RISK, risk.text, meaning, Fix(risk.command))


def _unending_job(queue: Queue) -> Finding | None:
    """Report a job that never ends, although its queue may look busy."""
    return _hung_job(queue) or _put_off_jobs(queue)


def _hung_job(queue: Queue) -> Finding | None:
    for work in _topic_work(queue):
        if work.hung is not None:
            partition, offset = work.hung
            key = TopicPartition(work.topic, partition)
            return _finding(
                queue,
                Cause.WORKERS_STILL,
                f"a job of group {queue.group} runs far longer than all others: "
                f"offset {offset} of {key}",
                "Its handler may hang. Restart the workers, and kill one that keeps waiting for "
                "this job: it then runs again. Give `work` a time_limit_s that fits your jobs. "
                "That allows long ones, and makes a hung one fail.",
                _show(key, offset),
                partition=str(key),
                offset=offset,
                waited_s=work.age_ms // 1000,
            )
    return None


def _put_off_jobs(queue: Queue) -> Finding | None:
    report = max(queue.work, key=lambda each: each.put_off_for_ms, default=None)
    if report is None or report.put_off_for_ms < 1000 * GROWING_S:
        return None
    # Another broker may lead the partitions in which jobs succeed.
    successes_ms = [each.succeeded_ago_ms for each in queue.work]
    if any(each is not None and each < 1000 * GROWING_S for each in successes_ms):
        return None
    # A job with a very short wait is hardly ever in the waiting topic.
    is_recent = (report.put_off_ago_ms or 0) < 1000 * STILL_S
    if not queue.subscribed or not (queue.put_off_job or is_recent):
        return None
    meaning = (
        "Its handler raises Retry again and again. Remove the cause of that, and the jobs run at "
        "their next turn. To give them up, raise raftlog.Reject once job.attempt is too high."
    )
    fixes = [Fix(_groups("describe", queue), "shows how many wait")]
    figures: dict[str, int | str] = {"waited_s": report.put_off_for_ms // 1000}
    if queue.put_off_job:
        key, offset = queue.put_off_job
        meaning += printable(f" One of them is at offset {offset} of {key}.")
        fixes.append(_show(key, offset))
        figures |= {"records": queue.later_count, "partition": str(key), "offset": offset}
    lasted = duration_text(report.put_off_for_ms / 1000)
    text = f"group {queue.group} has put off its jobs for {lasted}, and none has succeeded"
    return _finding(queue, Cause.WORKERS_STILL, text, meaning, *fixes, **figures)


def _show(key: TopicPartition, offset: int) -> Fix:
    place = ("--partition", key.partition, "--offset", offset, "--count", 1)
    command = shell_command("raftlog", "consume", *with_options([key.topic], *place))
    return Fix(command, "shows the record")


def _overdue(queue: Queue) -> Finding:
    advice = "Start a worker."
    if queue.subscribed:
        advice = "Its workers are too old for such jobs, or too busy, or their logs have an error."
    return _finding(
        queue,
        Cause.WORKERS_STILL if queue.subscribed else Cause.NO_WORKER,
        f"the delayed jobs of group {queue.group} are overdue by up to "
        f"{duration_text(queue.overdue_ms / 1000)}",
        f"They are kept, but only a worker moves them towards their time. {advice}",
        Fix(_groups("describe", queue), "shows how many wait"),
        records=queue.later_count,
        waited_s=queue.overdue_ms // 1000,
    )


def _delays(queue: Queue) -> list[Delay]:
    """Return the delays in the topics that have workers."""
    shared = (
        Delay(each.age_ms / 1000, each.growing_ms / 1000)
        for each in _topic_work(queue)
        if each.topic in queue.subscribed
    )
    return [Delay(queue.ordered_ms / 1000), Delay(queue.put_off_ms / 1000), *shared]


def _waited_s(queue: Queue) -> float:
    return max(each.age_s for each in _delays(queue))


def due_ages_s(facts: Facts) -> dict[str, float]:
    """Return the age of the oldest due job of each group of workers."""
    ages_s = {}
    for queue in facts.queues or ():
        unread_ms = max(queue.unattended_ms, queue.overdue_ms) if _pause_s(queue) is None else 0
        # Another program's consumer group has no presences.
        if unread_ms or queue.presences or not queue.is_ordered:
            ages_s[queue.group] = max(_waited_s(queue), unread_ms / 1000)
    return ages_s


def groups_with_known_trend(facts: Facts) -> set[str]:
    """Return the groups of workers whose backlog is known to grow, or not to."""
    return {
        queue.group
        for queue in facts.queues or ()
        if _is_falling_behind(queue) or any(each.age_ms for each in _topic_work(queue))
    }


def _is_falling_behind(queue: Queue) -> bool:
    says_so = Presence.BEHIND in queue.presences.values()
    return says_so or any(each.is_falling_behind() for each in _delays(queue))


def _falling_behind(queue: Queue) -> Finding:
    more = "more threads or workers"
    if queue.is_ordered:
        more += ", up to one for each partition"
    figures = {"waited_s": int(_waited_s(queue))}
    if count := sum(each.jobs for each in _topic_work(queue)):
        figures["records"] = count
    watch = shell_command("raftlog", "groups", "describe", *with_options([queue.group], "--watch"))
    return _finding(
        queue,
        Cause.FALLS_BEHIND,
        f"group {queue.group} falls behind: "
        f"its oldest job has waited for {duration_text(_waited_s(queue))}",
        f"{CAUSES[Cause.FALLS_BEHIND].meaning} Make its handler faster, or start {more}.",
        Fix(watch, "shows whether it catches up, and when"),
        **figures,
    )


def late_queue_notes(facts: Facts) -> Iterator[str]:
    for queue in facts.queues or ():
        is_late = any(each.is_late() for each in _delays(queue))
        is_named = _is_falling_behind(queue) or _standstill(queue) or _unending_job(queue)
        if is_late and not is_named:
            waited = duration_text(_waited_s(queue))
            yield f"the oldest job of group {printable(queue.group)} has waited for {waited}"


def _pause_s(queue: Queue) -> float | None:
    """Return how long ago all workers have ended on purpose, unless a nightly run is overdue."""
    if queue.subscribed or max(queue.unattended_ms, queue.overdue_ms) > NIGHTLY_PAUSE_MS_MAX:
        return None
    return planned_pause_s(queue.work)


def ended_queue_notes(facts: Facts) -> Iterator[str]:
    for queue in facts.queues or ():
        if queue.unattended and (pause_s := _pause_s(queue)) is not None:
            yield (
                f"the workers of group {printable(queue.group)} ended {duration_text(pause_s)} "
                f"ago, and it is {counted(queue.unattended.total(), 'job')} behind"
            )


def _failing(facts: Facts, queue: Queue) -> Iterator[Finding]:
    # The two reports need different rights, and earlier releases have only the first.
    waiting = max(
        sum(report.waiting for report in _reports(facts, queue)),
        sum(each.waiting for each in _topic_work(queue)),
    )
    if not waiting:
        return
    why = "The logs of its workers say why they have failed."
    if exceptions := _exceptions(queue):
        (key, offset), exception = min(exceptions.items())
        why = f"The job at offset {offset} of {key} raised {_quoted(exception)}."
    yield _finding(
        queue,
        Cause.HANDLER_FAILS,
        f"group {queue.group} has {counted(waiting, 'job')} waiting after a failure",
        f"They run again by themselves, and are given up if they keep failing. {why}",
        Fix(_groups("describe", queue), "shows what is left"),
        records=waiting,
    )


class _Standstill(NamedTuple):
    """Workers that end no job. Unless that `is_unusual`, their jobs may only be long."""

    text: str
    is_unusual: bool
    figures: Mapping[str, int]


def groups_with_long_jobs(facts: Facts) -> dict[str, str]:
    """Describe each group that ends no job, if nothing tells a hung handler from a long job."""
    return {
        queue.group: still.text
        for queue in facts.queues or ()
        if (still := _standstill(queue))
        and not (still.is_unusual or _is_falling_behind(queue) or _unending_job(queue))
    }


def long_job_notes(facts: Facts) -> Iterator[str]:
    for text in groups_with_long_jobs(facts).values():
        yield f"{printable(text)}: its jobs are long, or its handlers hang"


def _standstill(queue: Queue) -> _Standstill | None:
    return _ordered_standstill(queue) if queue.presences else _shared_standstill(queue)


def _ordered_standstill(queue: Queue) -> _Standstill | None:
    still = {Presence.LONG_JOB, Presence.HANGING}.intersection(queue.presences.values())
    if not still:
        return None
    worst = max(still)
    keys = sorted(key for key, each in queue.presences.items() if each is worst)
    text = (
        f"group {queue.group} has finished nothing in {some(keys, 'partition')} "
        f"for over {duration_text(STILL_S)}"
    )
    return _Standstill(text, worst is Presence.HANGING, {"partitions": len(keys)})


def _shared_standstill(queue: Queue) -> _Standstill | None:
    """Brokers measure these times, so the timestamps of the records do not matter."""
    topics = [
        each
        for each in _topic_work(queue)
        if each.topic in queue.subscribed and each.jobs > each.waiting
    ]
    still_ms = max((each.still_ms for each in topics), default=0)
    ended_ago_ms = [each.ended_ago_ms for each in queue.work if each.ended_ago_ms is not None]
    still_s = min([still_ms, *ended_ago_ms]) / 1000
    if still_s <= STILL_S:
        return None
    took_s = [each.longest_ms / 1000 for each in queue.work if each.longest_ms is not None]
    is_idle = not any(each.running for each in topics)
    count = sum(each.jobs for each in topics)
    return _Standstill(
        f"group {queue.group} has {counted(count, 'job')} left, "
        f"and has finished none for {duration_text(still_s)}",
        is_idle or is_unusually_long(still_s, longest_s=max(took_s, default=None)),
        {"records": count, "waited_s": int(still_s)},
    )


def _topic_work(queue: Queue) -> list[TopicWork]:
    return [
        each for report in queue.work for each in report.topics if not is_waiting_topic(each.topic)
    ]


def _exceptions(queue: Queue) -> dict[tuple[TopicPartition, int], str]:
    """Return the recent exceptions that the user may see, by partition and offset."""
    return {
        (TopicPartition(each.topic, raised.partition), raised.offset): raised.exception
        for each in _topic_work(queue)
        if (raised := each.raised) and raised.exception
    }


def _quoted(exception: str) -> str:
    line = " ".join(exception[:EXCEPTION_CHARS_MAX].split())
    return f'"{printable(line)}"'


def _held_up(queue: Queue) -> Finding:
    exceptions = _exceptions(queue)
    explained = [key for key, (offset, _) in queue.holdups.items() if (key, offset) in exceptions]
    key = (explained or list(queue.holdups))[0]
    offset, problem = queue.holdups[key]
    why = "The logs of its workers have the error."
    if explained:
        why = f"The last exception was {_quoted(exceptions[key, offset])}."
    return _finding(
        queue,
        Cause.HELD_UP,
        f"group {queue.group} is held up in {some(sorted(queue.holdups), 'partition')}",
        f"At offset {offset} of {key}, {printable(problem)}. Later records wait until the handler "
        f"succeeds or raises raftlog.Reject. {why}",
        _show(key, offset),
        Fix(_skip(queue, key, offset), "only if it can never succeed: makes it a dead letter"),
        partitions=len(queue.holdups),
        partition=str(key),
        offset=offset,
    )


def _skip(queue: Queue, key: TopicPartition, offset: int) -> str:
    place = ("--topic", key.topic, "--partition", key.partition, "--offset", offset)
    return shell_command("raftlog", "groups", "skip-record", *with_options([queue.group], *place))


def waiting_partition_notes(facts: Facts) -> Iterator[str]:
    for queue in facts.queues or ():
        if queue.due_records:
            key, (offset, due_ms) = max(queue.due_records.items(), key=lambda item: item[1][1])
            yield printable(
                f"group {queue.group} waits on purpose in "
                f"{some(sorted(queue.due_records), 'partition')}, for up to "
                f"{duration_text(max(0, due_ms - queue.now_ms) / 1000)}; "
                f"`{_skip(queue, key, offset)}` gives up the record that is due last"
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
        Cause.WINDOW_FULL,
        f"the waiting jobs of group {queue.group} may hold up its new jobs",
        f"A partition delivers no new job while {counted(window, 'job')} run or wait ({WINDOW}). "
        "Fix the cause of the failures, or reject the jobs that can never succeed.",
        *fixes,
        limit=window,
    )


def _deleted_jobs(facts: Facts, queue: Queue) -> Iterator[Finding]:
    """The offsets show the loss until a worker fetches. From then on, the broker reports it."""
    recent = [each for each in _reports(facts, queue) if _is_recent(queue, each.deleted_at_ms)]
    if count := queue.deleted.total() + sum(report.deleted for report in recent):
        yield _finding(
            queue,
            Cause.JOBS_DELETED,
            f"group {queue.group} has lost up to {counted(count, 'job')}",
            "Retention or delete-records deleted them before they were finished. They have no "
            "dead letters. The broker logs their offsets when a worker runs, and counts them "
            "since its start.",
            Fix(_groups("describe", queue), "shows what is left"),
            *(_retire(queue, topic) for topic in sorted(queue.deleted)),
            records=count,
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
                Cause.RETENTION_SHORT,
                f"topic {topic} keeps jobs for {duration_text(kept_ms / 1000)}, "
                f"but group {queue.group} retries them for {duration_text(delay_ms / 1000)}",
                "Retention can delete a job while it waits. That leaves no dead letter.",
                Fix(shell_command("raftlog", "topics", "alter", *options)),
                retention_ms=kept_ms,
                delay_ms=delay_ms,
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


def _finding(
    queue: Queue, code: Cause, text: str, meaning: str, /, *fixes: Fix, **figures: int | str
) -> Finding:
    subjects = (f"group {queue.group}",)
    level = CAUSES[code].level
    return Finding(level, text, meaning, fixes, subjects, code=code.value, figures=figures)
