"""The private APIs with which faults are found. See base/protocol/links.py."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.controller.controller import Controller
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.repair import PRIVATE
from raftlog.node.server.dispatch.api import Api, Charge, HasImage, Listeners, answers


class ProbeHandler:
    """Answers the probes of other brokers."""

    def __init__(self, metadata: HasImage) -> None:
        self._metadata = metadata

    @answers(
        Api(
            ApiKey.RAFTLOG_PROBE,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            charge=Charge.NOTHING,
            differs=PRIVATE,
        )
    )
    def probe(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        image = self._metadata.image
        sender = image.brokers.get(request.broker_id)
        return {
            "error_code": ErrorCode.none,
            "metadata_offset": image.offset,
            "is_fenced": sender is None or sender.fenced,
            "padding": request.padding,
        }


class LinkReportHandler:
    """Passes the reports of brokers on to the active controller of this node."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller

    @answers(
        Api(
            ApiKey.RAFTLOG_REPORT_LINKS,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            on=Listeners.CONTROLLER,
            charge=Charge.NOTHING,
            differs=PRIVATE,
        )
    )
    def report_links(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        return self._controller.report_links(request)
