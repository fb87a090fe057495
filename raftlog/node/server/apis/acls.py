"""Access control lists.

Without `authorizer.class.name`, DescribeAcls, CreateAcls and DeleteAcls return SECURITY_DISABLED.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode, SecurityDisabled
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import paced
from raftlog.node.core.controller import acls
from raftlog.node.core.controller.placement import Rng
from raftlog.node.core.decision import Deciding
from raftlog.node.core.metadata.acls import AclFilter, acl_key
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import MetadataRecord
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.dispatch.api import Api, HasImage, Listeners, Shown, answers


class AclHandlers:
    """Describes the ACLs in the newest image."""

    def __init__(self, settings: Settings, metadata: HasImage) -> None:
        self._settings = settings
        self._metadata = metadata

    @answers(Api(ApiKey.DESCRIBE_ACLS, (1, 3), needs=Operation.DESCRIBE, on=Listeners.BOTH))
    async def describe_acls(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeAcls: the ACLs that match a filter, by resource.

        Raises InvalidRequest, SecurityDisabled.
        """
        _check_enabled(self._settings)
        image = self._metadata.image
        wanted = AclFilter.of(request)
        resources: dict[tuple[int, int, str], list[dict[str, Any]]] = {}
        async for acl in paced(wanted.candidates(image.acls, image.acl_ids)):
            if wanted.matches(acl):
                entry = {
                    "principal": acl.principal,
                    "host": acl.host,
                    "operation": acl.operation,
                    "permission_type": acl.permission_type,
                }
                resource = (acl.resource_type, acl.pattern_type, acl.resource_name)
                resources.setdefault(resource, []).append(entry)
        return {
            "resources": [
                {
                    "resource_type": kind,
                    "pattern_type": pattern,
                    "resource_name": name,
                    "acls": entries,
                }
                for (kind, pattern, name), entries in resources.items()
            ]
        }


def _granted(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    """Return a predicate for an image that has all created ACLs."""
    accepted = [
        acl
        for acl, result in zip(request.creations, answer.results, strict=False)
        if result.error_code == ErrorCode.none
    ]
    keys = [acl_key(acl, acl.resource_pattern_type) for acl in accepted]
    return lambda image: all(key in image.acl_ids for key in keys)


def _revoked(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    """Return a predicate for an image that has none of the deleted ACLs."""
    keys = [
        acl_key(acl, acl.pattern_type)
        for result in answer.filter_results
        for acl in result.matching_acls
    ]
    return lambda image: not any(key in image.acl_ids for key in keys)


def _check_enabled(settings: Settings) -> None:
    """Raise SecurityDisabled if no authorizer is configured."""
    if not settings.authorizer_class_name:
        raise SecurityDisabled("No Authorizer is configured.")


def _create(
    image: MetadataImage, request: Fields, *, settings: Settings, rng: Rng
) -> Deciding[MetadataRecord, dict[str, Any]]:
    _check_enabled(settings)
    return acls.decide_create_acls(image, request, rng=rng)


def _delete(
    image: MetadataImage, request: Fields, *, settings: Settings
) -> Deciding[MetadataRecord, dict[str, Any]]:
    _check_enabled(settings)
    return acls.decide_delete_acls(image, request)


CREATE_ACLS: Final = Api(
    ApiKey.CREATE_ACLS,
    (1, 3),
    needs=Operation.ALTER,
    decided_by=_create,
    states="creations",
    visible=_granted,
)
DELETE_ACLS: Final = Api(
    ApiKey.DELETE_ACLS,
    (1, 3),
    needs=Operation.ALTER,
    decided_by=_delete,
    states="filters",
    visible=_revoked,
)
