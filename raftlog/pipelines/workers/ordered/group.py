"""Checks an ordered worker's group, and writes its dead letters, which no broker does for it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftlog.base.codes import ApiKey
from raftlog.base.dead_letters import ENABLE, TOPIC_NAME, default_dead_letter_topic
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.protocol.letter_headers import letter_headers
from raftlog.base.system.clocks import wall_ns
from raftlog.clients.admin.holdups import Holdup
from raftlog.clients.admin.queries.configs import TOPIC, Resource, config_values
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.shares import ShareOffset
from raftlog.clients.admin.share_defaults import START
from raftlog.clients.connection.brokers import is_retriable
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Refused, Unreachable
from raftlog.clients.records.batch_fetcher.leaders import PASSING_CODES
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.job_state.skips import Skip, requested_skips

from .. import logger
from ..delays import skips_waiting
from ..group_setup import NO_LETTERS, GroupSetup, Queue
from ..handlers import failure_of

COMMITS_BY_ID_FROM: Final = 10  # A version of OffsetCommit.
RETRY_S: Final = 1.0  # No turn begins during a request. The worker's loop repeats it later.
LETTER_CONFIGS: Final = {ENABLE: "true", "cleanup.policy": "delete"}
RIGHTS: Final = "`raftlog docs rights` lists the rights for dead letters"


class OrderedGroup(GroupSetup):
    """All methods raise ClientError."""

    def prepare(self, group: str, topics: Sequence[str]) -> Queue:
        self._topics = topics
        self._letters: PartitionClient | None = None
        self._brokers.retry_s = RETRY_S
        if not self._brokers.client().supports(ApiKey.OFFSET_COMMIT, COMMITS_BY_ID_FROM):
            raise ClientError("an ordered worker needs raftlog, or Apache Kafka 4.2 or later")
        retry_topics = self._check_topics(group, topics)
        self._refuse_other_type(group, "consumer", "classic")
        try:
            if topic := self._letter_topic(group):
                self.prepare_letter_topic(topic)
        except Refused as error:
            if is_retriable(error, PASSING_CODES):
                raise
            # A consumer's rights are enough to start: no record is skipped without a letter.
            logger.warning("a rejected record will hold up its partition: %s. %s", error, RIGHTS)
        # This outlasts the group, and tells a retry of dead letters not to create a share group.
        with suppress(NotAuthorized):
            self._set(
                group,
                self.describe_configs("group", group),
                {START: "earliest"},
                "a retry may create a share group",
            )
        return Queue(
            group, topics, retry_topics, is_skipping=skips_waiting(self._brokers.cluster_id)
        )

    def write_letter(self, group: str, job: Consumed, attempt: int, error: BaseException) -> None:
        headers = letter_headers(
            job.headers,
            origin=TopicPartition(job.topic, job.partition),
            offset=job.offset,
            group=group,
            deliveries=attempt,
            is_rejected=True,
            failure=failure_of(error),
        )
        letter = Record(0, wall_ns() // 1_000_000, job.key, job.value, headers)
        # Look it up each time: nothing reports the letters in a group's former topic.
        if not (topic := self._letter_topic(group)):
            return
        letters = self._letters
        if letters is None or letters.name.topic != topic:
            self.prepare_letter_topic(topic)
            self._refuse_unsuitable(topic)
            letters = PartitionClient(self._brokers, TopicPartition(topic, 0))
        # After a refusal, the topic is checked again.
        self._letters = None
        try:
            letters.write([letter], Compression.NONE)
        except Unreachable:
            self._letters = letters  # Its producer id keeps a late letter from following others.
            raise
        except NotAuthorized as error:
            # The broker's own error may name the cluster instead of the topic.
            advice = self._advice_to_allow("write", "--topic", topic)
            raise NotAuthorized(error.code, advice) from None
        self._letters = letters

    def keeps_letters(self, group: str) -> bool:
        """True if the group has a dead-letter topic, so that a rejected record is kept."""
        return bool(self._letter_topic(group))

    def _letter_topic(self, group: str) -> str | None:
        """Return no name if the group has opted out of dead letters, or the cluster has none."""
        configs = self.describe_configs("group", group)
        default = default_dead_letter_topic(group)
        self._set(group, configs, {TOPIC_NAME: default}, NO_LETTERS, is_needed=True)
        if (config := configs.get(TOPIC_NAME)) is None:
            return None
        return config.value if config.source == "group" else default

    def _refuse_unsuitable(self, topic: str) -> None:
        """Letters must not come back as records, mix with other data, or be compacted away."""
        if topic in self._topics:
            raise ClientError(f"this worker reads topic {topic}; change the group's {TOPIC_NAME}")
        with suppress(NotAuthorized):
            configs = config_values(self._brokers, Resource(TOPIC, topic), list(LETTER_CONFIGS))
            for name, needed in LETTER_CONFIGS.items():
                if configs.get(name, needed) != needed:
                    raise ClientError(
                        f"topic {topic} can't take dead letters without {name}={needed}; "
                        f"set that, or change the group's {TOPIC_NAME}"
                    )

    def _positions(self, queue: Queue) -> dict[TopicPartition, ShareOffset]:
        """A partition has no lag while its next record is far off, unless that is to be skipped."""
        positions = {}
        far_off = {}
        for key, commit in commits_of(self._brokers, queue.group).items():
            positions[key] = ShareOffset(commit.offset, lag=None)
            holdup = Holdup.parse(commit.metadata)
            if holdup is not None and queue.is_far_off(holdup.due_ms):
                far_off[key] = Skip(*key, commit.offset, holdup.hold_id)
        requested: set[Skip] = set()
        if far_off:
            with suppress(NotAuthorized):
                requested = requested_skips(self._brokers, queue.group)
        for key, skip in far_off.items():
            if skip not in requested:
                positions[key] = ShareOffset(skip.offset, lag=0)
        return positions
