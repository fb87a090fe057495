"""Changes of client quotas.

All changes of one entity are made, or none. Source: KIP-546, KIP-599, KIP-612.
"""

from __future__ import annotations

import ipaddress
import math
from typing import Any, Final

from raftlog.base.errors import ErrorCode, InvalidRequest
from raftlog.base.protocol.quotas import CLIENT_ID, IP, OF_CLIENTS, USER, WHOLE_NUMBERS, QuotaKey
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import EMPTY, QuotaEntity, quota_entity
from raftlog.node.core.metadata.image import MetadataImage

VALUE_MAX: Final = 2**63 - 1


def decide_alter_client_quotas(
    image: MetadataImage, request: Any
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide AlterClientQuotas."""
    records: list[r.MetadataRecord] = []
    results = []
    seen: set[QuotaEntity] = set()
    for entry in request.entries:
        yield
        entity = quota_entity(entry.entity)
        code = ErrorCode.none
        message = None
        try:
            if entity in seen:
                raise InvalidRequest("The request has this entity twice")
            seen.add(entity)
            _check_entity(entity)
            records += _changes(image, entity, entry.ops)
        except InvalidRequest as error:
            code = error.code
            message = str(error)
        names = [{"entity_type": kind, "entity_name": name} for kind, name in entity]
        results.append({"error_code": code, "error_message": message, "entity": names})
    return Decision([] if request.validate_only else records, {"entries": results})


def _check_entity(entity: QuotaEntity) -> None:
    kinds = [kind for kind, _ in entity]
    if not kinds:
        raise InvalidRequest("Invalid empty client quota entity")
    for kind, name in entity:
        if kind not in (USER, CLIENT_ID, IP):
            raise InvalidRequest(f"Unhandled client quota entity type: {kind}")
        if kinds.count(kind) > 1:
            raise InvalidRequest(f"Invalid client quota entity, duplicate entity entry {kind}")
        if name == "":
            raise InvalidRequest(f"Empty {kind} not supported")
    if IP in kinds:
        if len(kinds) > 1:
            raise InvalidRequest(
                "Invalid quota entity combination, "
                "IP entity should not be combined with User or ClientId"
            )
        _check_address(dict(entity)[IP])


def _check_address(name: str | None) -> None:
    """Raise InvalidRequest for anything but an IP address.

    Kafka accepts host names, too, and looks them up.
    """
    try:
        ipaddress.ip_address(name or "::")
    except ValueError:
        raise InvalidRequest(f"{name} is not a valid IP address") from None


def _changes(image: MetadataImage, entity: QuotaEntity, operations: Any) -> list[r.MetadataRecord]:
    """Return the records for the operations that change a quota. Raises InvalidRequest."""
    present = image.quotas.get(entity, EMPTY)
    parts = tuple(r.QuotaEntity(entity_type=kind, entity_name=name) for kind, name in entity)
    allowed = (QuotaKey.CONNECTION,) if IP in dict(entity) else OF_CLIENTS
    changes: dict[str, r.MetadataRecord | None] = {}
    for operation in operations:
        key = operation.key
        value = operation.value
        if key in changes:
            raise InvalidRequest(f"Duplicate quota key {key}")
        if operation.remove:
            changes[key] = (
                r.ClientQuotaRecord(entity=parts, key=key, value=0.0, remove=True)
                if key in present
                else None
            )
            continue
        if key not in allowed:
            raise InvalidRequest(f"Invalid configuration key {key}")
        if not 0 < value <= VALUE_MAX:
            raise InvalidRequest(f"Quota {key} must be greater than 0 and at most {VALUE_MAX}")
        if key in WHOLE_NUMBERS and not math.isclose(value, round(value), abs_tol=1e-6):
            raise InvalidRequest(f"{key} cannot be a fractional value.")
        changes[key] = (
            r.ClientQuotaRecord(entity=parts, key=key, value=value, remove=False)
            if present.get(key) != value
            else None
        )
    return [change for change in changes.values() if change is not None]
