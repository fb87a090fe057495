"""Delegation tokens. Brokers describe them, the controller decides on changes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.core.controller import tokens
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.authorization import token_guards
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import Api, HasImage, Shown, answers


class TokenHandlers:
    """Describes the tokens in the newest image."""

    def __init__(self, settings: Settings, *, metadata: HasImage, clock: Clock) -> None:
        self._settings = settings
        self._metadata = metadata
        self._clock = clock

    @answers(Api(ApiKey.DESCRIBE_DELEGATION_TOKEN, (1, 3), needs=token_guards.describe_tokens))
    def describe(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeDelegationToken: all tokens, or those of some owners."""
        sender = tokens.TokenContext(context.principal, self._settings, self._clock.wall_ms())
        # This raises an error if tokens are disabled, or if this client may not use them.
        secret = sender.secret
        owners = (
            None
            if request.owners is None
            else {f"{owner.principal_type}:{owner.principal_name}" for owner in request.owners}
        )
        found = [
            token
            for _, token in sorted(self._metadata.image.tokens.items())
            if owners is None or token.owner in owners
        ]
        described = [
            tokens.describe_token(token, secret)
            | {"renewers": [_renewer(each) for each in token.renewers]}
            for token in found
        ]
        return {"error_code": ErrorCode.none, "tokens": described}


def _renewer(principal: str) -> dict[str, str]:
    kind, _, name = principal.partition(":")
    return {"principal_type": kind, "principal_name": name}


def _created(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    """Return a predicate for an image that has the new token, if one was created."""
    return lambda image: bool(answer.error_code) or answer.token_id in image.tokens


CREATE_DELEGATION_TOKEN: Final = Api(
    ApiKey.CREATE_DELEGATION_TOKEN,
    (1, 3),
    needs=token_guards.create_token,
    decided_by=tokens.decide_create_token,
    visible=_created,
)
# Only the owner and the renewers of a token may change it. The deciders check that.
RENEW_DELEGATION_TOKEN: Final = Api(
    ApiKey.RENEW_DELEGATION_TOKEN, (1, 2), needs=OPEN, decided_by=tokens.decide_renew_token
)
EXPIRE_DELEGATION_TOKEN: Final = Api(
    ApiKey.EXPIRE_DELEGATION_TOKEN, (1, 2), needs=OPEN, decided_by=tokens.decide_expire_token
)
