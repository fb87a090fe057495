"""Finds the schema of a message: raftlog's own if there is one, or else kio's.

raftlog's own schemas describe its private APIs, or add tagged fields or defaults to kio's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kio.schema.index import LoadableEntityType, api_key_map, schema_name_map
from kio.static.constants import EntityType

from raftlog.base.codes import ApiKey
from raftlog.base.protocol import history, links, repair_requests
from raftlog.base.protocol.clocks import CompareClocksRequest, CompareClocksResponse
from raftlog.base.protocol.election_preview import PreviewElectionsRequest, PreviewElectionsResponse
from raftlog.base.protocol.log_ends import (
    REPORT_LOG_ENDS,
    ReportLogEndsRequest,
    ReportLogEndsResponse,
)
from raftlog.base.protocol.schema_modules import schema_module

# The one version of each API whose schema is raftlog's own, by the API's name in kio's style.
_VERSIONS: Final[Mapping[str, int]] = {
    "alter_share_group_offsets": 0,
    "broker_heartbeat": 2,
    "describe_share_group_offsets": 1,
    "offset_commit": 10,
    "raftlog_compare_clocks": 0,
    "raftlog_report_log_ends": 0,
    "raftlog_preview_elections": 0,
    "raftlog_read_replica": 0,
    "raftlog_hand_over": 0,
    "raftlog_scrub": 0,
    "raftlog_probe": 0,
    "raftlog_report_links": 0,
    "raftlog_read_history": 0,
    "share_acknowledge": 2,
    "share_fetch": 2,
    "streams_group_heartbeat": 1,
}
# The modules of those that extend kio's. They are loaded on first use, as kio's modules are.
_MODULES: Final[Mapping[str, str]] = {
    "alter_share_group_offsets": "share_offset_schemas",
    "broker_heartbeat": "heartbeat_schema",
    "describe_share_group_offsets": "share_offset_schemas",
    "offset_commit": "commit_failure_schema",
    "share_acknowledge": "share_failure_schemas",
    "share_fetch": "share_failure_schemas",
    "streams_group_heartbeat": "streams_heartbeat_schema",
}
# The request and the response of those that are private to raftlog.
_SCHEMAS: Final[Mapping[str, tuple[type, type]]] = {
    "raftlog_compare_clocks": (CompareClocksRequest, CompareClocksResponse),
    "raftlog_report_log_ends": (ReportLogEndsRequest, ReportLogEndsResponse),
    "raftlog_preview_elections": (PreviewElectionsRequest, PreviewElectionsResponse),
    "raftlog_read_replica": (
        repair_requests.ReadReplicaRequest,
        repair_requests.ReadReplicaResponse,
    ),
    "raftlog_hand_over": (repair_requests.HandOverRequest, repair_requests.HandOverResponse),
    "raftlog_scrub": (repair_requests.ScrubRequest, repair_requests.ScrubResponse),
    "raftlog_probe": (links.ProbeRequest, links.ProbeResponse),
    "raftlog_report_links": (links.ReportLinksRequest, links.ReportLinksResponse),
    "raftlog_read_history": (history.ReadHistoryRequest, history.ReadHistoryResponse),
}
API_NAMES: Final[Mapping[int, str]] = {
    **api_key_map,
    int(ApiKey.RAFTLOG_COMPARE_CLOCKS): "raftlog_compare_clocks",
    REPORT_LOG_ENDS: "raftlog_report_log_ends",
    int(ApiKey.RAFTLOG_PREVIEW_ELECTIONS): "raftlog_preview_elections",
    int(ApiKey.RAFTLOG_READ_REPLICA): "raftlog_read_replica",
    int(ApiKey.RAFTLOG_HAND_OVER): "raftlog_hand_over",
    int(ApiKey.RAFTLOG_SCRUB): "raftlog_scrub",
    int(ApiKey.RAFTLOG_PROBE): "raftlog_probe",
    int(ApiKey.RAFTLOG_REPORT_LINKS): "raftlog_report_links",
    int(ApiKey.RAFTLOG_READ_HISTORY): "raftlog_read_history",
}


def versions_of(name: str) -> frozenset[int]:
    """Return all versions of a message, by kio's name for it."""
    known = frozenset(schema_name_map.get(name, ()))
    return known | {_VERSIONS[name]} if name in _VERSIONS else known


def load_schema(name: str, version: int, kind: LoadableEntityType) -> type[Any]:
    """Return raftlog's own schema of a message if there is one, or else kio's."""
    schema: type[Any]
    if _VERSIONS.get(name) != version:
        module, _, class_name = schema_name_map[name][version][kind].partition(":")
        schema = getattr(schema_module(module), class_name)
    else:
        request, response = (
            _SCHEMAS.get(name)
            or schema_module(f"raftlog.base.protocol.{_MODULES[name]}").SCHEMAS[name]
        )
        schema = request if kind is EntityType.request else response
    return schema
