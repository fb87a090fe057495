"""Gives a worker's group the settings and the dead-letter topic that it lacks.

A setting of the group itself is never changed. If a step fails that protects jobs, the worker does
not start, because skipped jobs would not come back. All steps can be repeated, also by several
workers at once.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.dead_letters import (
    ENABLE,
    LETTER_BYTES_MAX,
    LETTER_COPIES,
    NEW_TOPIC_CONFIGS,
    SIZE_LIMIT,
    TOPIC_NAME,
    default_dead_letter_topic,
)
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.configs import Config, ConfigAdmin
from raftlog.clients.admin.dead_letter_topics import SHARE_VERSION_MIN, dead_letter_problem
from raftlog.clients.admin.job_groups import OTHER_GROUP, refuse_job_group
from raftlog.clients.admin.queries.features import list_features
from raftlog.clients.admin.queries.groups import commits_of, describe_group
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.admin.queries.shares import ShareOffset, share_offsets
from raftlog.clients.admin.share_defaults import ISOLATION, START, await_group_configs
from raftlog.clients.admin.topics import TopicAdmin
from raftlog.clients.connection.brokers import is_retriable
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import (
    ClientError,
    NotAuthorized,
    NotFound,
    Refused,
    Transient,
    Unreachable,
)
from raftlog.clients.connection.rights_advice import how_to_allow
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import check
from raftlog.clients.records.batch_fetcher.leaders import PASSING_CODES
from raftlog.clients.records.dead_letters.names import (
    due_topic,
    retry_topic,
    waiting_topic,
)
from raftlog.clients.records.waiting_jobs import (
    Unfinished,
    first_records,
    unfinished_in,
    wait_end_ms,
)

from . import logger
from .delays import ATTEMPTS, FIRST_WAIT_MS, backoff_s, skips_waiting
from .retention_log import RetentionLog

LIMIT: Final = "share.delivery.count.limit"
BACKOFF: Final = "share.release.backoff."
AWAITED_MS: Final = 60_000  # `until_empty` waits for jobs that are due so soon after its start.
LOSS_CHECK_S: Final = 5.0
RENEWALS_FROM: Final = 2  # A version of ShareFetch.
UPGRADE: Final = "`raftlog cluster features upgrade` turns on what the brokers support"
NO_LETTERS: Final = "a job that is given up leaves no dead letter, only a line in this log"


class LaterTopics(NamedTuple):
    """Where a group keeps the delayed jobs of one topic. The first such job creates them."""

    waiting: str
    due: str

    @classmethod
    def of(cls, group: str, topic: str) -> LaterTopics:
        return cls(waiting_topic(group, topic), due_topic(group, topic))


@dataclass(frozen=True)
class Queue:
    """What a worker reads, and how its group retries."""

    group: str
    topics: Sequence[str]
    retry_topics: Sequence[str]
    attempts_max: float = math.inf  # Infinite if it is not known.
    has_backoff: bool = False  # True if the group's settings decide when a job comes again.
    later_topics: Sequence[LaterTopics] = ()  # Only those that this user may see.
    is_skipping: bool = False  # True if a test skips all waiting.
    must_end: bool = False  # True with `until_empty`.
    started_ms: int = field(default_factory=wall_ms)
    retention_log: RetentionLog = field(default_factory=RetentionLog, compare=False)

    @property
    def due_topics(self) -> list[str]:
        return [each.due for each in self.later_topics]

    @property
    def waiting_topics(self) -> list[str]:
        return [each.waiting for each in self.later_topics]

    def topic_of(self, source: str) -> str | None:
        """Return the topic whose jobs are fetched from `source`."""
        for topic in self.topics:
            if source in (topic, retry_topic(self.group, topic), due_topic(self.group, topic)):
                return topic
        return None

    def later_topics_of(self, source: str) -> LaterTopics:
        """Return where a job waits that was fetched from `source`."""
        if (topic := self.topic_of(source)) is None:
            raise ClientError("the topic of a delayed job was deleted")
        return LaterTopics.of(self.group, topic)

    def is_early(self, due_ms: int, *, now_ms: int) -> bool:
        return due_ms > now_ms and not self.is_skipping

    def is_far_off(self, due_ms: int) -> bool:
        """True if `until_empty` leaves an ordered partition that waits for this time.

        The minute counts from now, so that a short `Retry` late in a run leaves no backlog.
        """
        return self.is_early(due_ms, now_ms=wall_ms() + AWAITED_MS)

    def delay_s(self, attempt: int) -> float:
        """Return how long the worker itself must delay the release of a failed job."""
        return 0 if self.has_backoff else backoff_s(attempt)


class GroupSetup(ConfigAdmin, TopicAdmin):
    """The connections with which a worker prepares its group."""

    def session(self) -> Session:
        return self._brokers.live_session()

    def prepare(self, group: str, topics: Sequence[str]) -> Queue:
        """Raises ClientError if no worker can run, and if the cluster is not available."""
        level = self._share_level()
        retry_topics = self._check_topics(group, topics)
        try:
            self._refuse_other_type(group, "share")
            queue = self._set_up(group, topics, retry_topics, level)
        except NotAuthorized as error:
            if error.code == Code.GROUP_AUTHORIZATION_FAILED:
                allow = self._advice_to_allow(
                    "read", "describe-configs", "alter-configs", "--group", group
                )
                raise NotAuthorized(
                    error.code,
                    f"this user may not set up group {group}, so jobs could be skipped. {allow}",
                ) from None
            raise
        later_topics = self._visible_later_topics(group, topics)
        # The first fetch moves the group past deleted jobs, which hides their loss.
        with suppress(ClientError):  # An offline partition there must not hold up other jobs.
            names = [name for each in later_topics for name in each]
            with until(monotonic_s() + LOSS_CHECK_S):
                queue.retention_log.check(self._brokers, group, names)
        return replace(
            queue,
            later_topics=later_topics,
            is_skipping=skips_waiting(self._brokers.cluster_id),
        )

    def _visible_later_topics(self, group: str, topics: Sequence[str]) -> list[LaterTopics]:
        wanted = [LaterTopics.of(group, topic) for topic in topics]
        found = self._brokers.metadata([name for each in wanted for name in each]).topics
        hidden = {each.name for each in found if each.error_code == Code.TOPIC_AUTHORIZATION_FAILED}
        return [each for each in wanted if hidden.isdisjoint(each)]

    def is_empty(self, queue: Queue) -> bool:
        """Return True if the group has finished all committed jobs that are due soon.

        Raises ClientError.
        """
        if not self._has_finished(queue):
            return False
        left = unfinished_in(self._brokers, queue.group, queue.waiting_topics)
        until_ms = max(wall_ms(), queue.started_ms + AWAITED_MS)
        for record in first_records(self._brokers, {key: each.start for key, each in left.items()}):
            if not queue.is_early(wait_end_ms(record, now_ms=wall_ms()), now_ms=until_ms):
                return False
        # A job may have moved to the due topic meanwhile.
        return not left or self._has_finished(queue)

    def unfinished(self, queue: Queue) -> Mapping[TopicPartition, Unfinished]:
        """Return what is left in each partition of a queue. Raises ClientError."""
        topics = [*queue.topics, *queue.retry_topics, *queue.due_topics, *queue.waiting_topics]
        return unfinished_in(self._brokers, queue.group, topics)

    def _has_finished(self, queue: Queue) -> bool:
        topics = [*queue.topics, *queue.retry_topics, *queue.due_topics]
        partitions = list(self._brokers.leaders(topics))
        positions = self._positions(queue)
        for key, (start, end) in bounds_of(self._brokers, partitions, is_committed=True).items():
            position = positions.get(key, ShareOffset(start, lag=None))
            # Kafka's position can be a finished job, so the lag counts too.
            # One beyond the end must be corrected first, or the next records would be skipped.
            if max(start, position.start or 0) != end and position.lag != 0:
                return False
        return True

    def _positions(self, queue: Queue) -> Mapping[TopicPartition, ShareOffset]:
        return share_offsets(self._brokers, [queue.group])[queue.group]

    def _refuse_other_type(self, group: str, *types: str) -> None:
        """Also refuse a job's group. A broker refuses a type only after the group was set up."""
        try:
            found = describe_group(self._brokers, group)
        except NotAuthorized:  # Another member may read a topic that this user must not see.
            return
        has_commits = found is not None and found.type in ("classic", "consumer")
        commits = commits_of(self._brokers, group) if has_commits else {}
        refuse_job_group(self._brokers, group, commits.values(), advice=OTHER_GROUP)
        if found is not None and found.type not in types:
            delete = shell_command("raftlog", "groups", "delete", names=[group])
            raise NotFound(
                Code.GROUP_ID_NOT_FOUND,
                f"group {group} is a {found.type} group, but this worker needs a {types[0]} group "
                "(see the argument `ordered`). "
                f"Choose another name, or give up its offsets with `{delete}`. "
                "Either way, the worker starts at the first record",
            )

    def _set_up(
        self, group: str, topics: Sequence[str], retry_topics: Sequence[str], level: int
    ) -> Queue:
        configs = self.describe_configs("group", group)
        # The group's own settings. Each step adds those that it sets.
        own = {name: each.value for name, each in configs.items() if each.source == "group"}
        skips = "a new group skips the jobs from before its start"
        own |= self._set(group, configs, {START: "earliest"}, skips, is_needed=True)
        aborted = "the jobs of aborted transactions run too"
        own |= self._set(group, configs, {ISOLATION: "read_committed"}, aborted, is_needed=True)
        own |= self._set(group, configs, {LIMIT: str(ATTEMPTS)}, "jobs are given up sooner")
        backoff = {f"{BACKOFF}mode": "exponential"}
        if not any(name.startswith(BACKOFF) for name in own):
            backoff[f"{BACKOFF}ms"] = str(FIRST_WAIT_MS)
        holds = "the worker delays failed jobs itself, and they come again at once if it stops"
        own |= self._set(group, configs, backoff, holds)

        letter_topic = own.get(TOPIC_NAME, default_dead_letter_topic(group))
        if letter_topic and level >= SHARE_VERSION_MIN:
            self.prepare_letter_topic(letter_topic)
            own |= self._set(group, configs, {TOPIC_NAME: letter_topic}, NO_LETTERS, is_needed=True)
            empty = "dead letters lack the job's key and value"
            own |= self._set(group, configs, {LETTER_COPIES: "true"}, empty, is_needed=True)

        await_group_configs(self._brokers, group, own)
        if TOPIC_NAME not in configs:  # Such a Kafka has no dead letters, and no way to opt out.
            logger.warning("this cluster does not have %s, so %s", TOPIC_NAME, NO_LETTERS)
        elif letter_topic:
            with suppress(NotAuthorized):
                self._refuse_lost_letters(group, letter_topic)
        limit = own.get(LIMIT) or (configs[LIMIT].value if LIMIT in configs else None)
        return Queue(group, topics, retry_topics, float(limit or math.inf), f"{BACKOFF}mode" in own)

    def _refuse_lost_letters(self, group: str, topic: str) -> None:
        """A broker gives up a job even if it can't write its dead letter."""
        if (problem := dead_letter_problem(self._brokers, topic, group=group)) is None:
            return
        if problem.is_missing:  # The topic was just created, and one broker does not know it yet.
            raise Transient(problem.reason)
        opt_out = shell_command(
            "raftlog", "configs", "set", "group", names=[group, f"{TOPIC_NAME}="]
        )
        raise ClientError(
            f"{problem.reason}. So a job that is given up would be lost. "
            f"Run `{problem.command}`, and start the worker again: its jobs wait until then. "
            f"To work without dead letters, run `{opt_out}` instead"
        )

    def _share_level(self) -> int:
        levels = {feature.name: feature.level for feature in list_features(self._brokers)}
        _, version = self._brokers.client().supported_versions().get(ApiKey.SHARE_FETCH, (0, 0))
        if version < RENEWALS_FROM:
            raise ClientError(
                "a worker needs share groups that can renew locks, and this cluster has none: "
                "use raftlog, or Apache Kafka 4.2 or later"
            )
        if not (level := levels.get("share.version")):
            raise ClientError(f"a worker needs share groups, but share.version is 0. {UPGRADE}")
        return level

    def _check_topics(self, group: str, topics: Sequence[str]) -> list[str]:
        """Return the retry topics that this user may see. They need not exist."""
        retries = sorted({retry_topic(group, topic) for topic in topics}.difference(topics))
        for found in self._brokers.metadata([*topics, *retries]).topics:
            if found.name in retries:
                if found.error_code == Code.TOPIC_AUTHORIZATION_FAILED:
                    retries.remove(found.name)
                    allow = self._advice_to_allow("read", "--topic", found.name)
                    logger.warning("this worker gets no retried dead letters. %s", allow)
            elif found.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
                logger.warning("topic %s does not exist yet", found.name)
            else:
                check(found.error_code, about=f"topic {found.name}")
        return retries

    def _set(
        self,
        group: str,
        configs: Mapping[str, Config],
        wanted: Mapping[str, str],
        otherwise: str,
        *,
        is_needed: bool = False,
    ) -> Mapping[str, str]:
        """Set those of `wanted` that the group has not set, and return them.

        `is_needed` means that the settings protect jobs, so that a refusal is raised.
        """
        if unknown := [name for name in wanted if name not in configs]:
            level = logging.WARNING if is_needed else logging.INFO
            logger.log(level, "this cluster does not have %s, so %s", unknown[0], otherwise)
            return {}
        new = {name: value for name, value in wanted.items() if configs[name].source != "group"}
        if not new:
            return {}
        pairs = [f"{name}={value}" for name, value in new.items()]
        try:
            self.alter_configs("group", group, configs=new)
        except Refused as error:
            if isinstance(error, NotAuthorized) or is_retriable(error, PASSING_CODES):
                raise
            command = shell_command("raftlog", "configs", "set", "group", names=[group, *pairs])
            if is_needed:
                raise Refused(
                    error.code,
                    f"can't set up group {group}: {error}. Without that, {otherwise}. "
                    f"Start the worker again after an administrator has run: {command}",
                ) from None
            logger.warning("%s, because `%s` was refused: %s", otherwise, command, error)
            return {}
        logger.info("group %s: set %s", group, " ".join(pairs))
        return new

    def prepare_letter_topic(self, topic: str) -> None:
        """Create a dead-letter topic, or make room for large jobs in one that exists."""
        room = {SIZE_LIMIT: str(LETTER_BYTES_MAX)}
        (found,) = self._brokers.metadata([topic]).topics
        try:
            if not found.error_code:
                with suppress(Refused):  # A worker needs no rights for this.
                    limit = self.describe_configs("topic", topic)[SIZE_LIMIT]
                    if limit.source != "topic" and int(limit.value or 0) < LETTER_BYTES_MAX:
                        self.alter_configs("topic", topic, configs=room)
                        logger.info("topic %s: set %s=%s", topic, SIZE_LIMIT, LETTER_BYTES_MAX)
            elif self.create_topic(
                topic, partitions=1, configs=NEW_TOPIC_CONFIGS, if_not_exists=True
            ):
                logger.info("created the dead-letter topic %s", topic)
        except NotAuthorized as error:
            allow = self._advice_to_allow("create", "describe", "--topic", topic)
            raise NotAuthorized(
                error.code,
                f"this user can't find or create topic {topic}, so failed jobs could be lost. "
                f"{allow}",
            ) from None
        except Refused as error:
            if is_retriable(error, PASSING_CODES):
                raise
            configs = with_options([topic], "--config", f"{ENABLE}=true")
            create = shell_command("raftlog", "topics", "create", *map(str, configs))
            raise Refused(
                error.code,
                f"can't create topic {topic}, so failed jobs could be lost: {error}. "
                f"Start the worker again after an administrator has run: {create}",
            ) from None
        except ClientError as error:
            # `Admin` leaves a lost response to its caller. This request is safe to repeat.
            if isinstance(error.__context__, Unreachable):
                raise Unreachable(str(error)) from None
            raise

    def _advice_to_allow(self, *rights: str) -> str:
        allow = how_to_allow(self._brokers.session, *rights)
        return f"Start the worker again after an administrator has run: {allow}"
