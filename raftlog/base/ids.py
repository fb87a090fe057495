"""Type aliases such as Offset, reserved ids, and the names of internal topics.

The aliases make signatures readable and cost nothing at run time.
"""

from __future__ import annotations

import base64
import re
import uuid
import zlib
from typing import Final, NamedTuple

type NodeId = int
type Offset = int
type LeaderEpoch = int
type PartitionEpoch = int
type BrokerEpoch = int
type ControllerEpoch = int
type ProducerId = int
type ProducerEpoch = int
TopicName = str
type TopicId = uuid.UUID
type DirectoryId = uuid.UUID
type GroupId = str

NO_UUID: Final = uuid.UUID(int=0)
NO_NODE: Final[NodeId] = -1
NO_BROKER_EPOCH: Final[BrokerEpoch] = -1
NO_LEADER_EPOCH: Final[LeaderEpoch] = -1
NO_TIMESTAMP: Final = -1
# The highest epoch of a leader, a member or a session. Producer epochs have only 16 bits.
EPOCH_MAX: Final = 2**31 - 1

# The setting by which the replication of new topics follows the machines, up to this factor.
AUTO_REPLICATION: Final = "auto.replication.factor"
REPLICATION_MAX: Final = 3

METADATA_TOPIC: Final = "__cluster_metadata"
METADATA_TOPIC_ID: Final = uuid.UUID(int=1)
TOPIC_NAME_PATTERN: Final = r"[a-zA-Z0-9._-]+"
TOPIC_NAME_CHARACTERS_MAX: Final = 249

GROUP_METADATA_TOPIC: Final = "__consumer_offsets"
TRANSACTION_STATE_TOPIC: Final = "__transaction_state"
SHARE_STATE_TOPIC: Final = "__share_group_state"
# As in Kafka, the protocol treats this as an ordinary topic. So it is not in INTERNAL_TOPICS.
REMOTE_METADATA_TOPIC: Final = "__remote_log_metadata"
INTERNAL_TOPICS: Final = frozenset(
    {GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC, SHARE_STATE_TOPIC}
)
# Only brokers write to these topics, so the tools treat all of them as internal.
BROKERS_TOPICS: Final = INTERNAL_TOPICS | {REMOTE_METADATA_TOPIC}
# The default topic of the schema registry. For brokers, it is an ordinary topic.
SCHEMAS_TOPIC: Final = "_schemas"

# Each job reports into the topic that has this prefix and the job's name.
JOB_TOPIC_PREFIX: Final = "_jobs."
CAPTURE_TOPIC_PREFIX: Final = "_capture."  # With the name of a capture, it has its position.
DEFINITIONS_SUFFIX: Final = "._definitions"  # After a capture's prefix, it describes the tables.
# The topics that keep the losses that were accepted for jobs.
GAPS_TOPIC_PREFIX: Final = "_gaps."
MIRROR_GAPS_TOPIC: Final = GAPS_TOPIC_PREFIX + "mirror"

# The metadata of the offsets that sinks and mirrors commit. It distinguishes them from the offsets
# of consumers.
SINK_MARK: Final = "raftlog sink"  # More may follow. See pipelines/jobs/sink/progress.py.
MIRROR_MARK: Final = "raftlog mirror"
WORKER_MARK: Final = "raftlog work 1"  # An ordered worker adds more. See clients/admin/holdups.py.
# The rebalance timeout of a member for which its group must wait, however long that takes.
ENDLESS_REBALANCE_MS: Final = 2**31 - 1
SQL_MARK: Final = "raftlog sql"  # The metadata of a continuous query's offsets begins with this.
OWN_MARKS: Final = (SINK_MARK, MIRROR_MARK, WORKER_MARK, SQL_MARK)
# With the target of a query, these name its group, and the topic of the records that it sets aside.
SQL_GROUP_PREFIX: Final = "sql-"
STEP_HEADER: Final = "raftlog.step"  # Each row that a query writes has it.
WINDOW_HEADER: Final = "raftlog.window"  # Such a row replaces the earlier ones with its key.
SQL_ERRORS_SUFFIX: Final = "_errors"

# The topic configs of a mirror topic.
MIRROR_SOURCE_CONFIG: Final = "mirror.source"
MIRROR_CAUGHT_UP_CONFIG: Final = "mirror.caught.up.ms"
MIRROR_STOP_CONFIG: Final = "mirror.stop"
MIRROR_ORIGIN_CONFIG: Final = "mirror.origin"
MIRROR_RETENTION_CONFIG: Final = "mirror.retention"
MIRROR_CONFIGS: Final = (
    MIRROR_SOURCE_CONFIG,
    MIRROR_CAUGHT_UP_CONFIG,
    MIRROR_STOP_CONFIG,
    MIRROR_ORIGIN_CONFIG,
    MIRROR_RETENTION_CONFIG,
)
# A mirror with new offsets stores its positions in a topic with this prefix.
MIRROR_POSITIONS_PREFIX: Final = "_mirror."
# The transactional id that marks the produce requests of a mirror. No coordinator knows it.
MIRROR_TRANSACTIONAL_ID: Final = "__raftlog_mirror"
# The batches of one partition in such a request. More would hold a broker's event loop too long.
MIRROR_BATCHES_MAX: Final = 1000

MACHINE_SETTING: Final = "broker.machine"
# This environment variable is set for the nodes of `raftlog up`. They place replicas as if each had
# its own machine, but they share one clock. The name does not begin with RAFTLOG_, because earlier
# releases would refuse it.
LOCAL_CLUSTER_VARIABLE: Final = "STARTED_BY_RAFTLOG_UP"
# This prefix and a broker id form the name of a hidden config, whose value is the machine that the
# broker has registered. DescribeConfigs returns it only to a request that names it.
MACHINE_CONFIG_PREFIX: Final = "raftlog.machine.of."
# The prefix of the cluster-wide broker configs that prove that the cluster owns its archive.
CLAIM_CONFIG_PREFIX: Final = "archive.claim.token."
# The config that says who has set `min.insync.replicas`. See node/core/controller/minimum_isr.py.
AUTOMATIC_MINIMUM_CONFIG: Final = "raftlog.automatic.min.insync.replicas"

# Reserved directory ids (KIP-858).
DIRECTORY_MIGRATING: Final = NO_UUID
DIRECTORY_UNASSIGNED: Final = uuid.UUID(int=1)
DIRECTORY_LOST: Final = uuid.UUID(int=2)
# `decommission` writes this value to cordoned.log.dirs. Like `*`, it cordons all directories, but
# it lasts only as long as the broker's registration.
CORDON_OF_LEAVING: Final = "*,*"
# Kafka reserves the first 100 UUIDs. Topics and directories have others.
RESERVED_UUIDS_MAX: Final = 100


def is_hidden_config(name: str) -> bool:
    """True for a config in which the cluster keeps a note for itself. Clients never see it."""
    return name.startswith(CLAIM_CONFIG_PREFIX) or name == AUTOMATIC_MINIMUM_CONFIG


def is_throwaway(group: str) -> bool:
    """True if a group seems to be named for one run: by Kafka's tools, with a UUID or a time."""
    if group.startswith((SQL_GROUP_PREFIX, "sink-")):
        return False
    pattern = r"^(console|perf)-consumer-|[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}"
    unix_time = r"[-_.]1[7-9]\d{8}(\d{3}|\.\d+)?$"
    return re.search(f"{pattern}|{unix_time}", group, re.IGNORECASE) is not None


class TopicPartition(NamedTuple):
    """A partition by its topic's name. `str()` returns the name of its directory, `topic-N`."""

    topic: TopicName
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


def new_kafka_id() -> str:
    """Return a random id in Kafka's form: 22 characters of URL-safe base64."""
    while True:
        text = format_uuid(uuid.uuid4())
        if not text.startswith("-"):  # It would look like an option on a command line.
            return text


def format_uuid(value: uuid.UUID) -> str:
    """Return a UUID as Kafka writes it: URL-safe base64 without padding, 22 characters."""
    return base64.urlsafe_b64encode(value.bytes).rstrip(b"=").decode()


def parse_uuid(text: str) -> uuid.UUID:
    """The inverse of `format_uuid`. Raises ValueError."""
    raw = base64.urlsafe_b64decode(text + "==")
    if len(raw) != 16:
        raise ValueError(f"{text!r} is not a base64 uuid")
    return uuid.UUID(bytes=raw)


GROUP_CHARACTERS_MAX: Final = 100  # A topic's name has this much of its group's name.


def unique_name(name: str, legal: str, length_max: int) -> str:
    """Return the legal form of a name, with a checksum if that is not the whole name."""
    if legal[:length_max] == name:
        return name
    checksum = f"-{zlib.crc32(name.encode()):08x}"
    return legal[: length_max - len(checksum)] + checksum


RETRY_TOPIC_PREFIX: Final = "retry."
# These follow `retry.GROUP.` in the topics of a queue's delayed jobs.
WAITING_MARK: Final = "__waiting."
DUE_MARK: Final = "__due."
SKIPS_MARK: Final = "__skips"  # The same for the requests to skip records of an ordered group.


def retry_ending(topic: str) -> str:
    """Return what follows `retry.GROUP.` in a name. It is empty for other topics."""
    if not topic.startswith(RETRY_TOPIC_PREFIX):
        return ""
    return topic.removeprefix(RETRY_TOPIC_PREFIX).partition(".")[2]


def is_waiting_topic(topic: str) -> bool:
    """True for `retry.GROUP.__waiting.TOPIC`, whose jobs are not due yet, and so are not lag."""
    return retry_ending(topic).startswith(WAITING_MARK)
