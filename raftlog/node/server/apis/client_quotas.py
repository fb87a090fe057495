"""Describes and alters the quotas of clients. `../dispatch/quotas.py` enforces them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from raftlog.base.errors import ErrorCode, InvalidRequest, UnsupportedVersion
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.protocol.quotas import CLIENT_ID, IP, USER, QuotaKey
from raftlog.base.slices import paced
from raftlog.node.core.controller import quotas
from raftlog.node.core.metadata.entities import QuotaEntity, quota_entity
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.dispatch.api import Api, HasImage, Shown, answers

# How a component of the filter matches.
EXACT = 0
DEFAULT = 1
SPECIFIED = 2
# The order in which Kafka lists the quotas of an entity that has all four, or fewer.
KEYS_OF_FOUR: Final = (QuotaKey.PRODUCE, QuotaKey.FETCH, QuotaKey.MUTATION, QuotaKey.REQUEST)
KEYS_OF_FEWER: Final = (QuotaKey.FETCH, QuotaKey.MUTATION, QuotaKey.REQUEST, QuotaKey.PRODUCE)
ANY: Final = object()  # Stands for the name in a filter component of the type SPECIFIED.


class ClientQuotaHandlers:
    """Describes the quotas in the newest image."""

    def __init__(self, metadata: HasImage) -> None:
        self._metadata = metadata

    @answers(Api(ApiKey.DESCRIBE_CLIENT_QUOTAS, (0, 1), needs=Operation.DESCRIBE_CONFIGS))
    async def describe(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeClientQuotas.

        `strict` leaves out entities with parts that the filter does not name.

        Raises InvalidRequest, UnsupportedVersion. Source: KIP-546.
        """
        wanted: dict[str, Any] = {}
        for part in request.components:
            _check(part, wanted)
            wanted[part.entity_type] = ANY if part.match_type == SPECIFIED else part.match
        if IP in wanted and len(wanted) > 1:
            raise InvalidRequest(
                "Invalid entity filter component combination. "
                "IP filter component should not be used with others."
            )
        entries = []
        async for entity, values in paced(self._metadata.image.quotas.items()):
            if _matches(entity, wanted, is_strict=request.strict):
                parts = [{"entity_type": kind, "entity_name": name} for kind, name in entity]
                listed = [{"key": key, "value": values[key]} for key in in_kafkas_order(values)]
                entries.append({"entity": parts, "values": listed})
        return {"entries": entries}


def in_kafkas_order(keys: Collection[str]) -> list[str]:
    """Return the keys in the order in which Kafka lists them.

    That is the order of a Java HashMap, which has more buckets for four keys than for three.
    """
    order = KEYS_OF_FOUR if len(keys) == len(KEYS_OF_FOUR) else KEYS_OF_FEWER
    return sorted(keys, key=lambda key: order.index(key) if key in order else len(order))


def _check(part: Fields, seen: Mapping[str, Any]) -> None:
    if part.entity_type in seen:
        raise InvalidRequest(
            f"Entity type {part.entity_type} cannot appear more than once in the filter."
        )
    if part.entity_type not in (USER, CLIENT_ID, IP):
        raise UnsupportedVersion(f"Unsupported entity type {part.entity_type}")
    if part.match_type not in (EXACT, DEFAULT, SPECIFIED):
        raise InvalidRequest(f"Unknown match type {part.match_type}")
    if (part.match_type == EXACT) != (part.match is not None):
        raise InvalidRequest("Only an exact match has a name, and it must have one")


def _matches(entity: QuotaEntity, wanted: Mapping[str, Any], *, is_strict: bool) -> bool:
    names = dict(entity)
    if is_strict and len(names) != len(wanted):
        return False
    return all(kind in names and name in (ANY, names[kind]) for kind, name in wanted.items())


def _with_quotas(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    """Return a predicate for an image in which the quotas of the accepted entities have changed.

    An entity whose quotas were as requested already is ignored.
    """
    old_quotas = {}
    for entry, result in zip(request.entries, answer.entries, strict=True):
        if result.error_code == ErrorCode.none:
            entity = quota_entity(entry.entity)
            present = before.quotas.get(entity, {})
            if any(
                present.get(change.key) != (None if change.remove else change.value)
                for change in entry.ops
            ):
                old_quotas[entity] = before.quotas.get(entity)
    return lambda image: all(
        image.quotas.get(entity) is not old for entity, old in old_quotas.items()
    )


ALTER_CLIENT_QUOTAS: Final = Api(
    ApiKey.ALTER_CLIENT_QUOTAS,
    (0, 1),
    needs=Operation.ALTER_CONFIGS,
    decided_by=quotas.decide_alter_client_quotas,
    states="entries",
    visible=_with_quotas,
)
