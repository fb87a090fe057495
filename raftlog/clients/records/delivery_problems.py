"""Explains why records are not delivered.

librdkafka reports only a timeout or a broker's error code. The functions here ask the cluster for
the cause, such as a partition without a leader or a setting of the topic.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.ids import MIRROR_CAUGHT_UP_CONFIG, MIRROR_SOURCE_CONFIG
from raftlog.base.protocol.health_report import CONFIG_NAME, HealthReport
from raftlog.clients.admin.queries.configs import (
    BROKER,
    TOPIC,
    Resource,
    config_values,
    describe_configs,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.rights_advice import how_to_allow
from raftlog.clients.connection.session import Session

if TYPE_CHECKING:
    from confluent_kafka import KafkaError

COMPACTED: Final = "cleanup.policy"
SIZE_MAX: Final = "max.message.bytes"
REPLICAS_MIN: Final = "min.insync.replicas"
AHEAD_MAX: Final = "message.timestamp.after.max.ms"
BEHIND_MAX: Final = "message.timestamp.before.max.ms"


class Refusal(NamedTuple):
    """Why a record was not delivered."""

    reason: str
    needs_key: bool = False  # The topic accepts only records with a key.


def why_refused(session: Session, topic: str, error: KafkaError) -> Refusal:
    """Return the error of a record, with its cause and what to do if that can be found out."""
    from confluent_kafka import KafkaError

    if error.code() in (
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    ):
        allow = how_to_allow(session, "write", "--topic", topic)
        return Refusal(f"{error.str()}: an administrator can change that with: {allow}")
    if error.code() == KafkaError.INVALID_RECORD:
        return why_key_needed(session, topic) or Refusal(error.str())
    if error.code() == KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT:
        return Refusal(
            f"topic {topic} has a message.format.version from before Kafka 0.11, which takes no "
            "idempotent producer and no headers: raise it, or send with --acks 1"
        )
    if error.code() == KafkaError.INVALID_TIMESTAMP:
        return Refusal(
            f"{error.str()}: the time of the record, or of another in its batch, is further from "
            f"now than {AHEAD_MAX} or {BEHIND_MAX} of topic {topic} allows"
        )
    cause = None
    with contextlib.suppress(ClientError), Brokers(session) as brokers:
        if error.code() == KafkaError._UNKNOWN_PARTITION:
            partition_count = len(brokers.metadata([topic]).topics[0].partitions)
            return Refusal(f"no such partition in {topic!r}: it has 0 to {partition_count - 1}")
        elif error.code() == KafkaError.MSG_SIZE_TOO_LARGE:
            return Refusal(
                f"the record is larger than {SIZE_MAX}={_config(brokers, topic, SIZE_MAX)} "
                f"of topic {topic}, alone or with its batch"
            )
        elif error.code() == KafkaError.POLICY_VIOLATION:
            if _config(brokers, topic, MIRROR_SOURCE_CONFIG):
                cause = f"{topic} is a mirror topic until `raftlog mirror promote`"
        elif is_timeout(error) or error.code() == KafkaError.KAFKA_STORAGE_ERROR:
            cause = why_silent(brokers, topic) or _why_no_room(brokers, topic)
    return Refusal(error.str() if cause is None else f"{error.str()}: {cause}")


def _why_no_room(brokers: Brokers, topic: str) -> str | None:
    """Name a leader of the topic whose disk is full, if this user may ask for that."""
    with contextlib.suppress(ClientError, ValueError):
        leaders = {each.leader_id for each in brokers.metadata([topic]).topics[0].partitions}
        for node_id in sorted(leaders - {-1}):
            found = config_values(brokers, Resource(BROKER, str(node_id)), [CONFIG_NAME])
            if HealthReport.parse(found.get(CONFIG_NAME, "{}")).full_directories:
                return f"the disk of broker {node_id} is nearly full (see `raftlog doctor`)"
    return None


def why_key_needed(session: Session, topic: str) -> Refusal | None:
    """Return why the topic refuses records without a key.

    Return None if it accepts them, or if its settings can't be read.
    """
    with contextlib.suppress(ClientError), Brokers(session) as brokers:
        if "compact" in _config(brokers, topic, COMPACTED):
            return Refusal(
                f"topic {topic} is compacted, so each record needs a key", needs_key=True
            )
    return None


def may_have_gaps(session: Session, topic: str) -> bool:
    """Return False only if the cluster says that the topic is not compacted, and was no mirror.

    A mirror leaves out markers and aborted records. The result is True if the user may not read
    the topic's settings.
    """
    with contextlib.suppress(ClientError), Brokers(session) as brokers:
        names = [COMPACTED, MIRROR_SOURCE_CONFIG, MIRROR_CAUGHT_UP_CONFIG]
        configs = describe_configs(brokers, Resource(TOPIC, topic), names)
        values = {each.name: each.value for each in configs}
        was_mirror = int(values.get(MIRROR_CAUGHT_UP_CONFIG) or -1) >= 0
        is_mirror = bool(values.get(MIRROR_SOURCE_CONFIG))
        return values.get(COMPACTED) != "delete" or is_mirror or was_mirror
    return True


def error_of_kind(error: KafkaError, text: str) -> ClientError:
    """Convert an error of librdkafka to the matching ClientError, with `text` as its message."""
    from confluent_kafka import KafkaError

    if is_timeout(error):
        return Unreachable(text)
    if error.code() in (KafkaError._UNKNOWN_PARTITION, KafkaError._UNKNOWN_TOPIC):
        return Refused(KafkaError.UNKNOWN_TOPIC_OR_PART, text)
    # librdkafka's own codes are below UNKNOWN (-1). The others come from a broker.
    return Refused(error.code(), text) if error.code() >= KafkaError.UNKNOWN else ClientError(text)


def is_timeout(error: KafkaError) -> bool:
    """True if a record failed because the cluster did not answer."""
    from confluent_kafka import KafkaError

    return error.code() in (KafkaError._MSG_TIMED_OUT, KafkaError._TIMED_OUT, KafkaError._TRANSPORT)


def ends_sending(error: KafkaError) -> bool:
    """True if the next records would fail, too."""
    return error.fatal() or is_timeout(error)


def why_no_answer(session: Session, topic: str) -> str | None:
    """Like `why_silent`, but also name a full disk, or why no broker can be reached."""
    try:
        with Brokers(session) as brokers:
            return why_silent(brokers, topic) or _why_no_room(brokers, topic)
    except ClientError as error:
        return str(error)


def why_silent(brokers: Brokers, topic: str) -> str | None:
    """Return why a topic can't be written or read at the moment, None if nothing is found.

    Raises ClientError.
    """
    from raftlog.clients.admin.poller import ClusterPoller

    with ClusterPoller(brokers.session) as poller:
        evidence = poller.poll_until_settled()
        if evidence.confirms_metadata:
            return _why_not_led(poller.brokers, topic)
        # The error of a connection names the address, which may be advertised wrongly.
        errors = [poller.errors[node] for node in sorted(poller.errors.keys() & evidence.unfenced)]
        if errors and not evidence.answering:
            return errors[0]
        return f"{evidence.problem} ({errors[0]})" if errors else evidence.problem


def _why_not_led(brokers: Brokers, topic: str) -> str | None:
    metadata = brokers.metadata([topic])
    replicas_min = int(_config(brokers, topic, REPLICAS_MIN) or 1)
    for partition in metadata.topics[0].partitions:
        name = f"{topic}-{partition.partition_index}"
        if partition.leader_id < 0:
            replicas = ", ".join(map(str, partition.replica_nodes))
            return f"{name} has no leader, because none of its brokers is available: {replicas}"
        if len(partition.isr_nodes) < replicas_min:
            return (
                f"{name} has only {len(partition.isr_nodes)} in-sync replicas, "
                f"and {REPLICAS_MIN} is {replicas_min}"
            )
    return None


def why_unread(brokers: Brokers, topic: str) -> str | None:
    """Return why a topic whose leaders answer may deliver no records, or None.

    Raises ClientError.
    """
    if _config(brokers, topic, "remote.storage.enable") != "true":
        return None
    return f"{topic} is tiered, and the archive may not be answering (see `raftlog doctor`)"


def _config(brokers: Brokers, topic: str, name: str) -> str:
    """Return the value of a topic's setting, or an empty string if the cluster reports none."""
    for config in describe_configs(brokers, Resource(TOPIC, topic), [name]):
        if config.name == name:
            return str(config.value)
    return ""
