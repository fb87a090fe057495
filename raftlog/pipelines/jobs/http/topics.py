"""Checks and creates the topics of an input. All functions raise ClientError."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from raftlog.base.codes import Code
from raftlog.base.ids import MIRROR_SOURCE_CONFIG
from raftlog.base.protocol.acls import Operation
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.admin.queries.topics import create_if_missing, partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Refused
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.runtime.failures import explained, user_of

from .options import MESSAGE_BYTES_MAX


def prepare(brokers: Brokers, topics: Sequence[str], *, validate_only: bool = False) -> list[str]:
    """Create the missing topics, with room for the largest body, and return their names."""
    _check_rights(brokers, topics)
    missing = [topic for topic in topics if not partition_count_of(brokers, topic)]
    for topic in missing:
        create = partial(create_if_missing, brokers, topic, validate_only=validate_only)
        error = create(configs={"max.message.bytes": str(MESSAGE_BYTES_MAX)})
        # Hosted clusters limit this config. A record that is too large for them gets 413.
        if error and error.code in (Code.POLICY_VIOLATION, Code.INVALID_CONFIG):
            error = create()
        if error:
            raise _refused(error.code, topic, f"can't create the topic {topic}: {error}")
    return missing


def schema_error(topic: str) -> InvalidArgument:
    return InvalidArgument(
        f"the topic {topic} has a registered schema, so plain bodies would break its "
        f"readers; choose another topic, or delete the subject {topic}-value"
    )


def warnings(brokers: Brokers, session: Session, topics: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each topic whose limits the input can't check before it writes."""
    user = user_of(session) or "USER"
    for topic, text in lacking_rights(brokers, topics, [Operation.DESCRIBE_CONFIGS]).items():
        fix = shell_command("raftlog", "acls", "allow", user, "describe-configs", "--topic", topic)
        yield (
            f"{text}, so a record that it refuses gets 503, and can fail other requests; "
            f"an administrator can run `{fix}`"
        )


def probe(brokers: Brokers, topics: Sequence[str]) -> None:
    """Check that the topics are writable, so that an idle input also reports failures."""
    _check_rights(brokers, topics)
    for topic in brokers.retry(lambda: brokers.metadata(topics)).topics:
        name = topic.name
        if topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
            raise _refused(topic.error_code, name, f"the topic {name} does not exist")
        if any(each.leader_id < 0 for each in topic.partitions):
            raise _refused(Code.LEADER_NOT_AVAILABLE, name, f"a partition of {name} has no leader")
    _refuse_standby(brokers, topics)


def _refuse_standby(brokers: Brokers, topics: Sequence[str]) -> None:
    """A load balancer with two sites must not choose the one that can write nothing."""
    # Ask first, because a refused request would count as a denial in the cluster.
    if lacking_rights(brokers, topics, [Operation.DESCRIBE_CONFIGS]):
        return
    configs = visible_configs(brokers, TOPIC, topics, [MIRROR_SOURCE_CONFIG])
    if all(MIRROR_SOURCE_CONFIG in configs[topic] for topic in topics):
        raise ClientError("its topics are mirror topics until `raftlog mirror promote`")


def _check_rights(brokers: Brokers, topics: Sequence[str]) -> None:
    for topic, text in lacking_rights(brokers, topics, [Operation.WRITE]).items():
        raise _refused(Code.TOPIC_AUTHORIZATION_FAILED, topic, text)


def _refused(code: int, topic: str, text: str) -> Refused:
    return explained(Refused(code, text), topic=topic)
