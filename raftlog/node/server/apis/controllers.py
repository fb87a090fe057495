"""Envelope, in which brokers forward client requests, and DescribeCluster on a controller."""

from __future__ import annotations

import inspect
from collections.abc import Container, Mapping
from typing import Any, Final

from raftlog.base.environment import joined
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.acls import OPERATIONS_NOT_REQUESTED, Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.headers import RequestHeader, parse_request_header
from raftlog.base.protocol.messages import Fields
from raftlog.base.protocol.principals import Principal, decode_principal
from raftlog.node.controller.controller import Controller
from raftlog.node.network.addresses import kafka_address
from raftlog.node.network.connection import RequestContext
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.server.dispatch.api import Api, Listeners, answers
from raftlog.node.server.dispatch.router import Router

CONTROLLERS: Final = 2  # DescribeCluster's endpoint types.
ADDRESS_BYTES: Final = (4, 16)  # IPv4 and IPv6.


class ForwardedContext(RequestContext):
    """The context of a request in an envelope.

    It has the address of the client, and the connection of the broker.
    """

    __slots__ = ("_client_host",)

    def __init__(
        self, context: RequestContext, header: RequestHeader, principal: Principal, address: bytes
    ) -> None:
        super().__init__(
            context.connection,
            header.api_key,
            header.api_version,
            header.correlation_id,
            header.client_id,
            context.listener,
            principal,
        )
        self._client_host = kafka_address(address)

    @property
    def client_host(self) -> str:
        return self._client_host


class ControllerHandlers:
    """Unpacks forwarded requests, and describes the controllers.

    Call `route` with the controller's router before the first request. The requests inside
    envelopes are dispatched through it, and so are authorized with the client's principal.
    """

    def __init__(
        self,
        controller: Controller,
        *,
        controllers: Controllers,
        cluster_id: str,
        forwarded: Container[int],
    ) -> None:
        """`forwarded` has the keys of the APIs that brokers forward."""
        self._forwarded = forwarded
        self._controller = controller
        self._controllers = controllers
        self._cluster_id = cluster_id
        self._router: Router | None = None

    def route(self, router: Router) -> None:
        self._router = router

    @answers(Api(ApiKey.ENVELOPE, (0, 0), needs=Operation.CLUSTER_ACTION, on=Listeners.CONTROLLER))
    async def envelope(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer Envelope: handle the request inside as if the broker's client had sent it here.

        Errors of the envelope itself: NOT_CONTROLLER, after which the broker tries another
        controller; INVALID_REQUEST if brokers do not forward this API, or if the client's address
        is missing; PRINCIPAL_DESERIALIZATION_FAILURE and UNSUPPORTED_VERSION if the principal or
        the request can't be read. Source: KIP-590.
        """
        if context.holds_connection:
            # An unclean election waits for reports that follow on this connection. The broker keeps
            # the order of its client's requests.
            context.release_connection()
        if not self._controller.is_active:
            return {"error_code": ErrorCode.not_controller}
        if len(request.client_host_address) not in ADDRESS_BYTES:
            return {"error_code": ErrorCode.invalid_request}
        principal = decode_principal(request.request_principal or b"")
        if principal is None:
            return {"error_code": ErrorCode.principal_deserialization_failure}
        try:
            header = parse_request_header(request.request_data)
            if header.api_key not in self._forwarded:
                return {"error_code": ErrorCode.invalid_request}
            inner = ForwardedContext(context, header, principal, request.client_host_address)
            assert self._router is not None
            response = self._router.dispatch(
                inner, memoryview(request.request_data)[header.body_offset :]
            )
            if inspect.isawaitable(response):
                response = await response
        except MalformedFrame:
            return {"error_code": ErrorCode.unsupported_version}
        # This controller may have lost its leadership meanwhile. The broker then retries.
        if not self._controller.is_active:
            return {"error_code": ErrorCode.not_controller}
        return {"error_code": ErrorCode.none, "response_data": joined(response or ())}

    @answers(Api(ApiKey.DESCRIBE_CLUSTER, (0, 2), needs=Operation.ALTER, on=Listeners.CONTROLLER))
    def describe_cluster(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeCluster with the controllers. v0 can't ask for them. Source: KIP-919."""
        reply: dict[str, Any] = {
            "error_code": ErrorCode.none,
            "endpoint_type": CONTROLLERS,
            "cluster_id": self._cluster_id,
            "controller_id": self._controller.leadership.leader_id,
            "brokers": [],
            "cluster_authorized_operations": OPERATIONS_NOT_REQUESTED,
        }
        if request.endpoint_type != CONTROLLERS:
            reply["error_code"] = ErrorCode.mismatched_endpoint_type
            reply["error_message"] = (
                "The request was sent to an endpoint of type CONTROLLER, "
                f"but we wanted an endpoint of type {request.endpoint_type}"
            )
            return reply
        reply["brokers"] = [
            {
                "broker_id": voter.node_id,
                "host": voter.addresses[0].host,
                "port": voter.addresses[0].port,
                "rack": None,
                "is_fenced": False,
            }
            for voter in self._controllers.voters.members
        ]
        return reply
