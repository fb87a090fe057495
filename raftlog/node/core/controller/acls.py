"""Creates and deletes ACLs.

Each ACL of a request is created, and each filter is applied, on its own. Source: KIP-140, KIP-290.
"""

from __future__ import annotations

import uuid
from collections.abc import Generator
from typing import Any, Final

from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidRequest,
    RecordListTooLarge,
    UnsupportedVersion,
)
from raftlog.base.grouping import grouped
from raftlog.base.protocol.acls import (
    CLUSTER_NAME,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)
from raftlog.node.core.controller.placement import Rng
from raftlog.node.core.controller.topics import new_uuid
from raftlog.node.core.decision import ITEMS_PER_STEP, Deciding, Decision, gathered
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.acls import AclFilter, acl_key, network
from raftlog.node.core.metadata.image import MetadataImage

RECORDS_MAX: Final = 10_000  # Per request, as in Kafka.

_OPERATIONS: Final = frozenset(Operation) - {Operation.UNKNOWN, Operation.ANY}
_RESOURCE_TYPES: Final = frozenset(ResourceType) - {ResourceType.UNKNOWN, ResourceType.ANY}


def decide_create_acls(
    image: MetadataImage, request: Any, *, rng: Rng
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide CreateAcls. An ACL that exists already is a success. Raises RecordListTooLarge."""
    if len(request.creations) > RECORDS_MAX:
        raise RecordListTooLarge(f"more than {RECORDS_MAX} ACLs in one request")
    created: dict[Any, r.MetadataRecord] = {}
    results: list[dict[str, Any]] = []
    for creation in request.creations:
        yield
        try:
            _check(creation, metadata_version=image.metadata_version)
        except (InvalidRequest, UnsupportedVersion) as error:
            results.append({"error_code": error.code, "error_message": str(error)})
            continue
        acl = r.AccessControlEntryRecord(
            id=new_uuid(rng),
            resource_type=creation.resource_type,
            resource_name=creation.resource_name,
            pattern_type=creation.resource_pattern_type,
            principal=creation.principal,
            host=creation.host,
            operation=creation.operation,
            permission_type=creation.permission_type,
        )
        key = acl_key(creation, creation.resource_pattern_type)
        if key not in image.acl_ids:
            created.setdefault(key, acl)
        results.append({"error_code": ErrorCode.none, "error_message": None})
    return Decision(list(created.values()), {"results": results})


def _check(creation: Any, *, metadata_version: int) -> None:
    """Raises InvalidRequest, UnsupportedVersion."""
    if creation.resource_type not in _RESOURCE_TYPES:
        raise InvalidRequest(f"Invalid resourceType {creation.resource_type}")
    if creation.resource_pattern_type not in (PatternType.LITERAL, PatternType.PREFIXED):
        raise InvalidRequest(f"Invalid patternType {creation.resource_pattern_type}")
    if creation.operation not in _OPERATIONS:
        raise InvalidRequest(f"Invalid operation {creation.operation}")
    if creation.permission_type not in (Permission.DENY, Permission.ALLOW):
        raise InvalidRequest(f"Invalid permissionType {creation.permission_type}")
    if not creation.resource_name:
        raise InvalidRequest("Invalid empty resource name")
    if creation.resource_type == ResourceType.CLUSTER and creation.resource_name != CLUSTER_NAME:
        raise InvalidRequest(f"The only valid name for the CLUSTER resource is {CLUSTER_NAME}")
    kind, colon, _ = creation.principal.partition(":")
    if not (kind and colon):
        raise InvalidRequest(f"The principal {creation.principal!r} must have the form User:name")
    if not creation.host:
        raise InvalidRequest("Host pattern cannot be null or empty")
    if "/" in creation.host:
        if metadata_version < r.CIDR_METADATA_VERSION:
            raise UnsupportedVersion(
                f"a network as the host of an ACL needs metadata.version {r.CIDR_METADATA_VERSION}"
            )
        if network(creation.host) is None:
            raise InvalidRequest(
                f"Invalid CIDR notation {creation.host!r}: it must be like 10.0.0.0/8 or fd00::/8"
            )


def decide_delete_acls(
    image: MetadataImage, request: Any
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide DeleteAcls: delete all ACLs that match one of the filters.

    Raises RecordListTooLarge.
    """
    removed: dict[uuid.UUID, r.MetadataRecord] = {}
    results: list[dict[str, Any]] = []
    by_name: dict[str, list[r.AccessControlEntryRecord]] | None = None
    for each in request.filters:
        yield
        try:
            wanted = AclFilter.of(each)
        except ApiError as error:
            results.append(
                {"error_code": error.code, "error_message": str(error), "matching_acls": ()}
            )
            continue
        candidates = wanted.candidates(image.acls, image.acl_ids)
        # Without an index, a filter for each topic would compare all ACLs for each topic.
        if len(candidates) > 1 and (name := wanted.only_name) is not None:
            if by_name is None:
                by_name = yield from _by_resource_name(image)
            candidates = by_name.get(name, ())

        matching = []
        for number, acl in enumerate(candidates, 1):
            if wanted.matches(acl):
                removed[acl.id] = r.RemoveAccessControlEntryRecord(id=acl.id)
                matching.append(_describe(acl))
            if number % ITEMS_PER_STEP == 0:
                yield
        results.append(
            {"error_code": ErrorCode.none, "error_message": None, "matching_acls": matching}
        )
    if len(removed) > RECORDS_MAX:
        raise RecordListTooLarge(f"the filters match more than {RECORDS_MAX} ACLs")
    return Decision(list(removed.values()), {"filter_results": results})


def _by_resource_name(
    image: MetadataImage,
) -> Generator[None, None, dict[str, list[r.AccessControlEntryRecord]]]:
    acls = yield from gathered(image.acls.values())
    return grouped((acl.resource_name, acl) for acl in acls)


def _describe(acl: r.AccessControlEntryRecord) -> dict[str, Any]:
    return {
        "error_code": ErrorCode.none,
        "error_message": None,
        "resource_type": acl.resource_type,
        "resource_name": acl.resource_name,
        "pattern_type": acl.pattern_type,
        "principal": acl.principal,
        "host": acl.host,
        "operation": acl.operation,
        "permission_type": acl.permission_type,
    }
