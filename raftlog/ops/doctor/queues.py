"""Finds the jobs that workers have given up, and those that no worker takes or finishes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from raftlog.base.dead_letters import TOPIC_NAME
from raftlog.base.ids import MIRROR_SOURCE_CONFIG, TopicPartition, is_waiting_topic
from raftlog.base.protocol.letter_headers import failure_in
from raftlog.clients.admin.configs import ConfigAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.dead_letter_topics import dead_letter_problem
from raftlog.clients.admin.holdups import Holdup, Presence
from raftlog.clients.admin.queries.configs import visible_configs
from raftlog.clients.admin.queries.groups import (
    SHARE,
    WITHOUT_MEMBERS,
    Commit,
    describe_groups,
)
from raftlog.clients.admin.queries.log_reports import waiting_since_ms
from raftlog.clients.admin.queries.offsets import LATEST, bounds_of, known_offsets
from raftlog.clients.admin.queries.shares import ShareOffset, share_offsets
from raftlog.clients.admin.retry_topics import is_later_topic, retry_prefix
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.single_fetch import read_windows
from raftlog.clients.records.dead_letters.letters import OpenLetters
from raftlog.clients.records.dead_letters.names import POSITION_GROUP_SUFFIX
from raftlog.clients.records.due_times import due_ms_in
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.records.waiting_jobs import (
    WaitingJob,
    first_records,
    unfinished_in,
    wait_end_ms,
)
from raftlog.pipelines.job_state.backlogs import backlogs_of
from raftlog.pipelines.job_state.owners import Pipeline, has_ordered_workers
from raftlog.pipelines.job_state.retention_risks import ordered_risks, queue_risks

from .facts import Facts, Queue
from .health import work_reports

COUNT_S: Final = 2.0  # For the dead letters of one group.


def queues_of(pipeline: Pipeline, facts: Facts, *, now_ms: int) -> list[Queue]:
    """Return all share groups, including those without members. Raises ClientError."""
    brokers = pipeline.brokers
    names = [
        group.name
        for group in pipeline.listed.values()
        if group.type == SHARE and not group.name.endswith(POSITION_GROUP_SUFFIX)
    ]
    if not names:
        return []
    offsets = share_offsets(brokers, names)
    partitions = brokers.leaders()
    queues = []
    for name, group in sorted(describe_groups(brokers, names).items()):
        queue = Queue(group=name, now_ms=now_ms, topics={key.topic for key in offsets[name]})
        if _are_mirrors(facts, queue.topics) and not group.members:
            continue  # A standby's copy. Its workers and its operator are at the source.
        queues.append(queue)
        with _if_possible(facts, name):
            _read_configs(brokers, queue)
        if topic := queue.configs.get(TOPIC_NAME):
            with _if_possible(facts, name):
                queue.topic_problem = dead_letter_problem(brokers, topic, group=name)
            with _if_possible(facts, name):
                _count_letters(brokers, queue, topic)

        queue.subscribed = {topic for each in group.members for topic in each.subscribed or ()}
        # The group has no offset in a retry topic until a worker subscribes to it.
        prefix = retry_prefix(name)
        own = [key for key in partitions if key.topic.startswith(prefix)]
        waiting = {key.topic for key in own if is_waiting_topic(key.topic)}
        retries = {key: ShareOffset(None, None) for key in own if key.topic not in waiting}
        with _if_possible(facts, name):
            _add_overdue(brokers, queue, waiting)
        with _if_possible(facts, name):
            later = {key.topic for key in own if is_later_topic(name, key.topic)}
            queue.retention_risks = list(queue_risks(brokers, name, later))
        with _if_possible(facts, name):
            for key, offset in (retries | offsets[name]).items():
                if key.topic not in queue.subscribed and offset.lag != 0:
                    _add_unattended(brokers, facts, queue, key, offset)
    _add_work(brokers, facts, queues)
    return queues


def ordered_queues_of(pipeline: Pipeline, facts: Facts, *, now_ms: int) -> Iterator[Queue]:
    """Yield the groups that ordered workers may use, with or without members.

    Raises ClientError.
    """
    # A mirror's commits create a classic group, which keeps that type until a worker joins.
    names = sorted(
        name
        for name, group in pipeline.listed.items()
        if group.type == "consumer" or has_ordered_workers(pipeline.commits.get(name, {}).values())
    )
    # The default topic is only that of share groups.
    own = visible_configs(pipeline.brokers, "group", names, [TOPIC_NAME], with_defaults=False)
    for name, configs in own.items():
        is_stopped = pipeline.listed[name].state in WITHOUT_MEMBERS
        if is_stopped and _are_mirrors(facts, pipeline.groups[name].reads):
            continue
        commits = pipeline.commits.get(name, {})
        states = {key: Holdup.parse(each.metadata) or Holdup() for key, each in commits.items()}
        # Records that only ran beside one that kills its worker have fewer failures.
        ranked = sorted(states.items(), key=lambda item: (-item[1].failures, item[0]))
        holdups = {key: (commits[key].offset, each.problem) for key, each in ranked if each.problem}
        queue = Queue(group=name, now_ms=now_ms, configs=configs, holdups=holdups, is_ordered=True)
        queue.due_records = {
            key: (commits[key].offset, each.due_ms)
            for key, each in states.items()
            if each.is_waiting(now_ms=now_ms)
        }
        with _if_possible(facts, name):
            risks = ordered_risks(pipeline.brokers, name, queue.due_records, now_ms=now_ms)
            queue.retention_risks = [each for each in risks if each.is_known]
        if holdups:
            _add_work(pipeline.brokers, facts, [queue])
        if is_stopped:
            abandoned = {
                key: commits[key] for key in states if states[key].presence != Presence.LEFT
            }
            _add_abandoned(pipeline.brokers, facts, queue, abandoned)
        else:
            queue.presences = {
                key: each.presence
                for key, each in states.items()
                if key not in holdups and not each.presence.has_left
            }
            with _if_possible(facts, name):
                _add_ordered_age(pipeline.brokers, queue, commits)
        if topic := configs.get(TOPIC_NAME):
            with _if_possible(facts, name):
                _count_letters(pipeline.brokers, queue, topic)
        yield queue


def _add_work(brokers: Brokers, facts: Facts, queues: Sequence[Queue]) -> None:
    if not queues or not facts.is_raftlog:
        return
    with _if_possible(facts, queues[0].group):
        reports = work_reports(brokers, [queue.group for queue in queues])
        for queue in queues:
            queue.work = reports[queue.group]


def _add_overdue(brokers: Brokers, queue: Queue, waiting_topics: Collection[str]) -> None:
    left = unfinished_in(brokers, queue.group, waiting_topics)
    queue.later_count = sum(each.job_count for each in left.values())
    for key, each in left.items():
        if each.deleted_count:
            queue.deleted[key.topic] += each.deleted_count
    starts = {key: each.end - each.job_count for key, each in left.items() if each.job_count}
    for record in first_records(brokers, starts):
        late_ms = queue.now_ms - wait_end_ms(record, now_ms=queue.now_ms)
        queue.overdue_ms = max(queue.overdue_ms, late_ms)
        _add_put_off(queue, WaitingJob.parse(record))


def _add_put_off(queue: Queue, job: WaitingJob) -> None:
    if job.attempts <= 1:  # A single delay is what the sender or the handler has asked for.
        return
    first_due_ms = job.record.timestamp_ms or job.written_ms
    with suppress(ValueError):
        first_due_ms = max(first_due_ms, due_ms_in(job.record.headers) or 0)
    if queue.now_ms - first_due_ms > queue.put_off_ms:
        queue.put_off_ms = queue.now_ms - first_due_ms
        key = TopicPartition(job.record.topic, job.record.partition)
        queue.put_off_job = key, job.record.offset


def _add_ordered_age(
    brokers: Brokers, queue: Queue, commits: Mapping[TopicPartition, Commit]
) -> None:
    keys = [key for key in queue.presences if key not in queue.due_records]
    if not keys:
        return
    leaders = brokers.leaders({key.topic for key in keys})
    ends = known_offsets(brokers, keys, LATEST, leaders=leaders)
    unread = {key: range(commits[key].offset, end) for key, end in ends.items()}
    firsts = {
        (key, unread[key].start): backlog.first_ms
        for key, backlog in backlogs_of(brokers, unread, leaders).items()
        if backlog.is_readable and backlog.first_ms
    }
    for since_ms in waiting_since_ms(brokers, firsts, now_ms=queue.now_ms).values():
        queue.ordered_ms = max(queue.ordered_ms, queue.now_ms - since_ms)


def _add_abandoned(
    brokers: Brokers, facts: Facts, queue: Queue, commits: Mapping[TopicPartition, Commit]
) -> None:
    """Add what waits in the partitions whose ordered worker has not ended on purpose."""
    if not commits:
        return
    with _if_possible(facts, queue.group):
        for key, (start, end) in bounds_of(brokers, list(commits), is_committed=False).items():
            # The check `lost-records` reports the deleted records of a consumer group.
            offset = max(start, commits[key].offset)
            if offset < end:
                _add_unattended(brokers, facts, queue, key, ShareOffset(offset, lag=None))


def _are_mirrors(facts: Facts, topics: Collection[str]) -> bool:
    return bool(topics) and all(facts.topic_setting(each, MIRROR_SOURCE_CONFIG) for each in topics)


@contextmanager
def _if_possible(facts: Facts, group: str) -> Iterator[None]:
    """Mark the checks as incomplete after an error, so that one group does not hide the others."""
    try:
        yield
    except ClientError as error:
        facts.unknown.setdefault("queues", f"group {group}: {error}")


def _read_configs(brokers: Brokers, queue: Queue) -> None:
    configs = connect(ConfigAdmin, brokers).describe_configs("group", queue.group)
    queue.configs = {name: each.value or "" for name, each in configs.items()}
    if TOPIC_NAME in configs and configs[TOPIC_NAME].source == "group":
        queue.wants_letters = bool(configs[TOPIC_NAME].value)


def _count_letters(brokers: Brokers, queue: Queue, topic: str) -> None:
    def note_exception(letter: Consumed) -> None:
        queue.letter_exception = failure_in(letter.headers).exception or queue.letter_exception

    letters = OpenLetters(brokers, queue.group, topic)
    queue.deleted_letter_count = letters.deleted_count
    queue.letter_count, queue.is_count_complete = letters.count(
        timeout_s=COUNT_S, on_letter=note_exception
    )
    if not queue.letter_count and not queue.is_count_complete:
        raise ClientError(f"{topic} has too many letters of other groups to search it")


def _add_unattended(
    brokers: Brokers, facts: Facts, queue: Queue, key: TopicPartition, at: ShareOffset
) -> None:
    if at.start is None and queue.configs.get("share.auto.offset.reset") != "earliest":
        return
    log_start, end = bounds_of(brokers, [key], is_committed=False)[key]
    start = log_start if at.start is None else at.start
    if at.lag is not None and not facts.is_raftlog:
        start = max(start, end - at.lag)  # Kafka's stored start can be a finished record.
    if start < log_start:
        queue.deleted[key.topic] += log_start - start
        start = log_start
    # The lag also counts transaction markers, so only a record proves that there is a job.
    oldest = next(read_windows(brokers, {key: (start, end)}), None)
    if oldest is not None:
        queue.unattended[key.topic] += min(at.lag or end, end - start)
        first = {(key, oldest.offset): oldest.timestamp_ms or queue.now_ms}
        (since_ms,) = waiting_since_ms(brokers, first, now_ms=queue.now_ms).values()
        queue.unattended_ms = max(queue.unattended_ms, queue.now_ms - since_ms)
