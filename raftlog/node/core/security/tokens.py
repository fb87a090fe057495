"""Delegation tokens: short-lived passwords for programs that act for a user. Source: KIP-48.

The metadata log has only the token's id. Its password is computed from that and the secret that all
nodes share.
"""

from __future__ import annotations

import hmac

from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import DelegationTokenRecord


def token_hmac(secret: str, token_id: str) -> bytes:
    """Return the HMAC of a token. In base64, it is the password with which a client logs in."""
    return hmac.digest(secret.encode(), token_id.encode(), "sha512")


def find_token(image: MetadataImage, secret: str, code: bytes) -> DelegationTokenRecord | None:
    """Return the token whose HMAC is `code`, or None."""
    for token in image.tokens.values():
        if hmac.compare_digest(token_hmac(secret, token.token_id), code):
            return token
    return None


def is_expired(token: DelegationTokenRecord, *, now_ms: int) -> bool:
    return min(token.max_timestamp, token.expiration_timestamp) < now_ms
