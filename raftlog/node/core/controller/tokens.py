"""Creates, renews and expires delegation tokens. Source: KIP-48, KIP-900."""

from __future__ import annotations

from typing import Any, NamedTuple

from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    DelegationTokenAuthDisabled,
    DelegationTokenExpired,
    DelegationTokenNotFound,
    DelegationTokenOwnerMismatch,
    DelegationTokenRequestNotAllowed,
    InvalidPrincipalType,
)
from raftlog.base.protocol.principals import ANONYMOUS, Principal
from raftlog.node.core.controller.placement import Rng
from raftlog.node.core.controller.topics import new_uuid
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.security.tokens import find_token, is_expired, token_hmac

USER: str = ANONYMOUS.kind


class TokenContext(NamedTuple):
    """The principal that sends a token request, the node's settings, and the time."""

    principal: Principal
    settings: Settings
    now_ms: int

    @property
    def secret(self) -> str:
        """The secret key from which the passwords of tokens are computed.

        Raises ApiError if tokens are disabled, or if this client may not use them.
        """
        if self.principal == ANONYMOUS or self.principal.is_token:
            raise DelegationTokenRequestNotAllowed(
                "Delegation tokens need a login with a password or a certificate"
            )
        if not self.settings.delegation_token_secret_key:
            raise DelegationTokenAuthDisabled(
                "Delegation tokens are disabled: delegation.token.secret.key is not set"
            )
        return self.settings.delegation_token_secret_key


def decide_create_token(
    image: MetadataImage, request: Any, context: TokenContext, *, rng: Rng
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide CreateDelegationToken. Raises ApiError."""
    # Read the secret first: that checks whether this client may use tokens at all.
    secret = context.secret
    now_ms = context.now_ms
    settings = context.settings
    requester = context.principal

    owner = Principal(
        getattr(request, "owner_principal_type", None) or USER,
        getattr(request, "owner_principal_name", None) or "",
    )
    owner = owner if owner.name else requester
    if any(renewer.principal_type != USER for renewer in request.renewers):
        raise InvalidPrincipalType("Renewers must have the type User")
    lifetime_ms = settings.delegation_token_max_lifetime_ms
    if request.max_lifetime > 0:
        lifetime_ms = min(lifetime_ms, request.max_lifetime)

    token = r.DelegationTokenRecord(
        owner=str(owner),
        requester=str(requester),
        renewers=tuple(
            f"{renewer.principal_type}:{renewer.principal_name}" for renewer in request.renewers
        ),
        issue_timestamp=now_ms,
        max_timestamp=now_ms + lifetime_ms,
        expiration_timestamp=now_ms + min(lifetime_ms, settings.delegation_token_expiry_time_ms),
        token_id=str(new_uuid(rng)),
    )
    return Decision([token], describe_token(token, secret) | {"error_code": 0})


def decide_renew_token(
    image: MetadataImage, request: Any, context: TokenContext
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide RenewDelegationToken. Raises ApiError."""
    token = _own_token(image, request.hmac, context)
    if is_expired(token, now_ms=context.now_ms):
        raise DelegationTokenExpired("The token has expired")
    period_ms = context.settings.delegation_token_expiry_time_ms
    if request.renew_period > 0:
        period_ms = min(period_ms, request.renew_period)
    return _expire_at(token, context.now_ms + period_ms)


def decide_expire_token(
    image: MetadataImage, request: Any, context: TokenContext
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide ExpireDelegationToken.

    A negative period removes the token at once. Raises ApiError.
    """
    token = _own_token(image, request.hmac, context)
    if request.expiry_time_period < 0:
        return Decision(
            [r.RemoveDelegationTokenRecord(token_id=token.token_id)],
            {"error_code": 0, "expiry_timestamp": context.now_ms},
        )
    if is_expired(token, now_ms=context.now_ms):
        raise DelegationTokenExpired("The token has expired")
    return _expire_at(token, context.now_ms + request.expiry_time_period)


def decide_remove_expired(image: MetadataImage, *, now_ms: int) -> Decision[r.MetadataRecord, None]:
    expired = [
        token.token_id for token in image.tokens.values() if is_expired(token, now_ms=now_ms)
    ]
    return Decision(
        [r.RemoveDelegationTokenRecord(token_id=token_id) for token_id in expired], None
    )


def describe_token(token: r.DelegationTokenRecord, secret: str) -> dict[str, Any]:
    """Return the fields of a token that responses have in common."""
    owner_type, _, owner_name = token.owner.partition(":")
    requester_type, _, requester_name = token.requester.partition(":")
    return {
        "principal_type": owner_type,
        "principal_name": owner_name,
        "token_requester_principal_type": requester_type,
        "token_requester_principal_name": requester_name,
        "issue_timestamp": token.issue_timestamp,
        "expiry_timestamp": token.expiration_timestamp,
        "max_timestamp": token.max_timestamp,
        "token_id": token.token_id,
        "hmac": token_hmac(secret, token.token_id),
    }


def _own_token(image: MetadataImage, code: bytes, context: TokenContext) -> r.DelegationTokenRecord:
    """Return a token that the principal may renew and expire."""
    token = find_token(image, context.secret, bytes(code))
    if token is None:
        raise DelegationTokenNotFound("There is no such token")
    if str(context.principal) not in (token.owner, *token.renewers):
        raise DelegationTokenOwnerMismatch(
            "Only the owner and the renewers of a token may change it"
        )
    return token


def _expire_at(
    token: r.DelegationTokenRecord, timestamp_ms: int
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    changed = replace(token, expiration_timestamp=min(token.max_timestamp, timestamp_ms))
    return Decision([changed], {"error_code": 0, "expiry_timestamp": changed.expiration_timestamp})
