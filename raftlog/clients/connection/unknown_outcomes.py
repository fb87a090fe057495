"""Decides when the error of a change must say that the change may be made nevertheless.

That is so if a request that changes the cluster was sent, and then got no response, or one that
does not rule the change out. brokers.py applies this to all requests.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any, Final

from raftlog.base.codes import ApiKey, Code

from .errors import ClientError

UNKNOWN_OUTCOME: Final = "the outcome is unknown: the change may have been made, or be made later"
CHANGES: Final = frozenset(
    {
        ApiKey.ADD_RAFT_VOTER,
        ApiKey.ALTER_CLIENT_QUOTAS,
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        ApiKey.ALTER_REPLICA_LOG_DIRS,
        ApiKey.ALTER_SHARE_GROUP_OFFSETS,
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        ApiKey.CREATE_ACLS,
        ApiKey.CREATE_DELEGATION_TOKEN,
        ApiKey.CREATE_PARTITIONS,
        ApiKey.CREATE_TOPICS,
        ApiKey.DELETE_ACLS,
        ApiKey.DELETE_GROUPS,
        ApiKey.DELETE_RECORDS,
        ApiKey.DELETE_SHARE_GROUP_OFFSETS,
        ApiKey.DELETE_TOPICS,
        ApiKey.ELECT_LEADERS,
        ApiKey.EXPIRE_DELEGATION_TOKEN,
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        ApiKey.LEAVE_GROUP,
        ApiKey.OFFSET_COMMIT,
        ApiKey.OFFSET_DELETE,
        ApiKey.REMOVE_RAFT_VOTER,
        ApiKey.RENEW_DELEGATION_TOKEN,
        ApiKey.UNREGISTER_BROKER,
        ApiKey.UPDATE_FEATURES,
        ApiKey.WRITE_TXN_MARKERS,
    }
)
HEARTBEATS: Final = frozenset(
    {ApiKey.CONSUMER_GROUP_HEARTBEAT, ApiKey.SHARE_GROUP_HEARTBEAT, ApiKey.STREAMS_GROUP_HEARTBEAT}
)
# A server also gives these errors after it has written a change, which may then be committed.
UNCERTAIN_CODES: Final = frozenset(
    {
        Code.COORDINATOR_NOT_AVAILABLE,
        Code.NOT_CONTROLLER,
        Code.NOT_COORDINATOR,
        Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        Code.NOT_LEADER_OR_FOLLOWER,
        Code.REQUEST_TIMED_OUT,
        Code.UNKNOWN_SERVER_ERROR,
    }
)


class UncertainCode(int):
    """One of UNCERTAIN_CODES in the response to a change. After a query, they are plain errors."""


def is_change(api_key: int, fields: Mapping[str, Any]) -> bool:
    """True for a request that changes the cluster. Writing records has its own rules."""
    if api_key == ApiKey.INIT_PRODUCER_ID:  # With an id, it aborts the open transaction.
        return fields.get("transactional_id") is not None
    if api_key in HEARTBEATS:  # With a negative epoch, it removes the member.
        return int(fields.get("member_epoch", 0)) < 0
    return api_key in CHANGES and not fields.get("validate_only")


def mark_uncertain_codes(part: Any) -> None:
    """Put an UncertainCode in place of each such error code in the response to a change."""
    if getattr(part, "error_code", 0) in UNCERTAIN_CODES:
        part.error_code = UncertainCode(part.error_code)
    for value in getattr(part, "__dict__", {}).values():
        if isinstance(value, list | tuple):
            for item in value:
                mark_uncertain_codes(item)


def is_outcome_unknown(error: object) -> bool:
    """True for the error of a change that may be made. That holds for errors that quote it, too."""
    return isinstance(error, ClientError) and UNKNOWN_OUTCOME in str(error)


def with_unknown_outcome[Error: ClientError](error: Error) -> Error:
    """Return an error of the same type, which also says that the outcome is unknown."""
    if is_outcome_unknown(error):
        return error
    result = copy(error)  # Some errors are constants.
    result.args = (f"{Exception.__str__(error).rstrip('.')}; {UNKNOWN_OUTCOME}",)
    return result
