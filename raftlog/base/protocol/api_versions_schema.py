"""ApiVersions v5, which kio lacks. Load it with `schema_module`.

It is apart from newer_schemas.py because every process needs it, and few need those.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import Final

from kio.schema.api_versions.v4.request import ApiVersionsRequest
from kio.schema.api_versions.v4.response import ApiVersionsResponse


@dataclass(frozen=True, kw_only=True)
class ApiVersionsRequest5(ApiVersionsRequest):
    """With the node that the client means to reach (KIP-1242)."""

    cluster_id: str | None = field(metadata={"kafka_type": "string"}, default=None)
    node_id: int = field(metadata={"kafka_type": "int32"}, default=-1)


SCHEMAS: Final = {"api_versions": (ApiVersionsRequest5, ApiVersionsResponse)}
