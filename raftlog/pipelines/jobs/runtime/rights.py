"""Finds the rights that a job lacks, without changing anything. All functions raise ClientError."""

from __future__ import annotations

from typing import Final

from raftlog.base.codes import ApiKey, Code
from raftlog.clients.admin.queries.topics import create_if_missing
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.clients.connection.lookups import TRANSACTION, metadata_request
from raftlog.clients.connection.wire import check
from raftlog.pipelines.job_state.own_topics import TOPIC_CONFIGS
from raftlog.pipelines.job_state.status import job_topic

# The bits of the operations in a response's authorized operations.
BITS: Final = {"READ": 1 << 3, "WRITE": 1 << 4, "DELETE": 1 << 6}
GROUPS_VERSION_MAX: Final = 5  # Later versions give no operations for a group that does not exist.


def reporting_problems(brokers: Brokers, name: str, *, has_standby: bool = True) -> list[str]:
    """Return why a job could not report, or could not have a standby."""
    topic = job_topic(name)
    problems = []
    if not may_use_topic(brokers, topic, "WRITE"):
        problems.append(f"it will have no report: it needs WRITE on the topic {topic}")
    elif not brokers.leaders([topic]):
        error = create_if_missing(
            brokers, topic, partitions=1, configs=TOPIC_CONFIGS, validate_only=True
        )
        if error is not None:
            problems.append(f"it will have no report: it can't create the topic {topic}: {error}")
    if has_standby and not _may_join(brokers, topic):
        problems.append(f"it can't have a standby: it needs READ on the group {topic}")
    return problems


def transaction_problems(brokers: Brokers, transactional_id: str) -> list[str]:
    try:
        brokers.retry(lambda: brokers.coordinator(transactional_id, TRANSACTION))
    except NotAuthorized:
        return [f"it needs WRITE on the transactional id {transactional_id}"]
    return []


def may_use_topic(brokers: Brokers, topic: str, operation: str) -> bool:
    """False if the cluster says that no ACL allows an operation of BITS."""
    request = metadata_request([topic]) | {"include_topic_authorized_operations": True}
    (found,) = brokers.retry(lambda: brokers.ask(ApiKey.METADATA, request)).topics
    if found.error_code == Code.TOPIC_AUTHORIZATION_FAILED:
        return False
    return _allows(getattr(found, "topic_authorized_operations", -1), operation)


def _may_join(brokers: Brokers, group: str) -> bool:
    def ask() -> int:
        request = {"groups": [group], "include_authorized_operations": True}
        (found,) = brokers.ask_coordinator(
            group, ApiKey.DESCRIBE_GROUPS, request, version_max=GROUPS_VERSION_MAX
        ).groups
        check(found.error_code, about=f"group {group}")
        return getattr(found, "authorized_operations", -1)

    try:
        return _allows(brokers.retry(ask), "READ")
    except NotAuthorized:
        return False


def _allows(operations: int, operation: str) -> bool:
    """The number is negative if the broker does not report the operations."""
    return operations < 0 or bool(operations & BITS[operation])
