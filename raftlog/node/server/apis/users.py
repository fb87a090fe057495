"""SASL re-authentication, and the SCRAM credentials of users.

The first login of a connection never reaches the router. The connection's session handles it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Mapping
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields, encode_response
from raftlog.node.core.controller import users
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.security import scram
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import Api, HasImage, Listeners, Shown, answers


class UserHandlers:
    """Describes the users in the newest image, and logs clients in again."""

    def __init__(self, metadata: HasImage) -> None:
        self._metadata = metadata

    @answers(
        Api(
            ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS,
            (0, 0),
            needs=Operation.DESCRIBE,
            on=Listeners.BOTH,
        )
    )
    def describe_user_scram_credentials(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer DescribeUserScramCredentials, without salts and keys. Source: KIP-554."""
        credentials = self._metadata.image.scram
        times = Counter(user.name for user in request.users or ())

        def result_of(name: str) -> dict[str, Any]:
            infos = [
                {"mechanism": kind, "iterations": credentials[name, kind].iterations}
                for kind in scram.mechanisms_of(credentials, name)
            ]
            result: dict[str, Any] = {
                "user": name,
                "error_code": ErrorCode.none,
                "error_message": None,
                "credential_infos": infos,
            }
            if times[name] > 1:
                result["error_code"] = ErrorCode.duplicate_resource
                result["error_message"] = (
                    "Cannot describe SCRAM credentials for the same user twice in a single "
                    f"request: {name}"
                )
                result["credential_infos"] = []
            elif not infos:
                result["error_code"] = ErrorCode.resource_not_found
                result["error_message"] = (
                    f"Attempt to describe a user credential that does not exist: {name}"
                )
            return result

        # A request without users asks for all users.
        results = map(result_of, times or sorted({name for name, _ in credentials}))
        return {"error_code": ErrorCode.none, "error_message": None, "results": results}

    @answers(
        Api(
            ApiKey.SASL_HANDSHAKE,
            (0, 1),
            needs=OPEN,
            on=Listeners.BOTH,
            is_raw=True,
            differs="There is no GSSAPI.",
        ),
        Api(ApiKey.SASL_AUTHENTICATE, (0, 2), needs=OPEN, on=Listeners.BOTH, is_raw=True),
    )
    def log_in_again(
        self, context: RequestContext, body: memoryview
    ) -> Response | Awaitable[Response]:
        return log_in_again(context, body)


def log_in_again(context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
    """Answer SaslHandshake and SaslAuthenticate on a connection that needs no first login.

    A client that is logged in re-authenticates. On a listener without SASL, the error is
    ILLEGAL_SASL_STATE.
    """
    if context.connection.session is not None:
        return context.connection.session.log_in(context, body)
    refusal: dict[str, Any] = {"error_code": ErrorCode.illegal_sasl_state}
    if context.api_key == ApiKey.SASL_HANDSHAKE:
        refusal["mechanisms"] = []
    else:
        refusal |= {"error_message": "This listener needs no SaslAuthenticate", "auth_bytes": b""}
    return [encode_response(context.api_key, context.api_version, context.correlation_id, refusal)]


def _with_credentials(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    """Return a predicate for an image in which the accepted credentials have changed."""
    accepted = {result.user for result in answer.results if result.error_code == ErrorCode.none}
    changed = [
        (each.name, each.mechanism)
        for each in (*request.deletions, *request.upsertions)
        if each.name in accepted
    ]
    return lambda image: all(image.scram.get(key) is not before.scram.get(key) for key in changed)


ALTER_USER_SCRAM_CREDENTIALS: Final = Api(
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
    (0, 0),
    needs=Operation.ALTER,
    decided_by=users.decide_alter_user_scram_credentials,
    visible=_with_credentials,
    differs=(
        "Deleting a user's last credential also ends its SCRAM sessions and its delegation tokens. "
        "A change that would lock brokers out of each other gets POLICY_VIOLATION."
    ),
)
