"""The server's side of OAUTHBEARER: the client has a signed token (JWT) of an identity provider.

The provider's public keys are a JWKS document, in a file or at a URL. It is read again when it is
old, and when a token has an unknown key.

Source: RFC 7628, KIP-255, KIP-768.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
import urllib.request
from collections.abc import Awaitable
from functools import partial
from typing import Any, Final

from joserfc import jwt
from joserfc.errors import BadSignatureError, InvalidKeyIdError, JoseError, MissingKeyError
from joserfc.jwk import KeySet

from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError
from raftlog.base.protocol.principals import Principal
from raftlog.base.text.passwords import without_passwords
from raftlog.node.core.security.scram import unescaped
from raftlog.node.network.security.sasl import LoginRefused, Step

# The accepted signature algorithms. All of them use public keys.
ALGORITHMS: Final = (
    "RS256",
    "RS384",
    "RS512",
    "PS256",
    "PS384",
    "PS512",
    "ES256",
    "ES384",
    "ES512",
    "EdDSA",
    "Ed25519",
)
JWKS_BYTES_MAX: Final = 1024 * 1024
JWKS_TIMEOUT_S: Final = 5.0
REFRESH_MS_MIN: Final = 10_000  # Tokens with unknown keys can't make this node ask more often.
PAIRS_MAX: Final = 100  # Key-value pairs in a client's first message.
MESSAGE_BYTES_MAX: Final = 128 * 1024  # `joserfc` refuses larger tokens.
REFUSED: Final = b'{"status":"invalid_token"}'

_HEADER: Final = re.compile(rb"n,(?:a=(?P<id>[^,]*))?,")
_BEARER: Final = re.compile(rb"auth=Bearer (?P<token>[A-Za-z0-9._~+/=-]+)", re.IGNORECASE)

_log = logging.getLogger(__name__)


class Issuer:
    """The identity provider of one listener: its keys, and what a token must say."""

    def __init__(self, settings: Settings) -> None:
        """Raises ConfigError if a setting is missing."""
        self._url = settings.sasl_oauthbearer_jwks_endpoint_url or ""
        if not self._url.startswith(("file:", "http:", "https:")):
            raise ConfigError(
                "OAUTHBEARER needs 'sasl.oauthbearer.jwks.endpoint.url', a file:, http: or https: "
                "URL"
            )
        issuer = settings.sasl_oauthbearer_expected_issuer
        audiences = settings.sasl_oauthbearer_expected_audience
        if not issuer and not settings.sasl_oauthbearer_allow_unverified_issuer:
            raise ConfigError("OAUTHBEARER needs 'sasl.oauthbearer.expected.issuer'")
        if not audiences and not settings.sasl_oauthbearer_allow_unverified_audience:
            raise ConfigError("OAUTHBEARER needs 'sasl.oauthbearer.expected.audience'")
        self._user_claim = settings.sasl_oauthbearer_sub_claim_name
        required_claims: dict[str, Any] = {
            "exp": {"essential": True},
            self._user_claim: {"essential": True},
        }
        if issuer:
            required_claims["iss"] = {"essential": True, "value": issuer}
        if audiences:
            required_claims["aud"] = {"essential": True, "values": list(audiences)}
        # Each check needs new rules: older versions of joserfc read the clock when these are made.
        self._new_rules = partial(
            jwt.JWTClaimsRegistry,
            leeway=settings.sasl_oauthbearer_clock_skew_seconds,
            **required_claims,
        )
        self._refresh_ms = settings.sasl_oauthbearer_jwks_endpoint_refresh_ms
        self._keys = KeySet([])
        self._loaded_s = -float("inf")
        self._problem = ""  # Why the keys could not be loaded. They are tried again soon.
        self._loading: asyncio.Future[None] | None = None

    def keys_for(self, token: str) -> Awaitable[None] | None:
        """Reload the signing keys if they are old or lack this token's key.

        Return what to wait for before `check`, or None.
        """
        age_ms = (time.monotonic() - self._loaded_s) * 1000
        has_key = self._has_key(token)
        is_outdated = age_ms > self._refresh_ms
        should_retry = age_ms > REFRESH_MS_MIN and (self._problem or not has_key)
        if self._loading is None and (is_outdated or should_retry):
            self._loading = asyncio.ensure_future(self._load())
        # A token with a known key does not wait for the reload.
        return None if self._loading is None or has_key else asyncio.shield(self._loading)

    def check(self, token: str) -> tuple[str, int]:
        """Return the user of a token and the time until it expires, in ms.

        Raises JoseError or ValueError if the token is not valid.
        """
        claims = jwt.decode(token, self._keys, algorithms=ALGORITHMS).claims
        self._new_rules().validate(claims)
        user = claims[self._user_claim]
        if not isinstance(user, str) or not user:
            raise ValueError(f"claim {self._user_claim!r} is not a name")
        return user, max(1, int((claims["exp"] - time.time()) * 1000))

    def _has_key(self, token: str) -> bool:
        try:
            jwt.decode(token, self._keys, algorithms=ALGORITHMS)
        except BadSignatureError, InvalidKeyIdError, MissingKeyError:
            return False
        except JoseError, ValueError:
            return True  # Other keys would not help.
        return True

    async def _load(self) -> None:
        try:
            self._keys = await asyncio.get_running_loop().run_in_executor(
                None, _read_keys, self._url
            )
        except Exception as error:  # After any error, the old keys stay in use.
            problem = without_passwords(str(error), self._url) or type(error).__name__
            if problem != self._problem:
                _log.error(
                    "can't load the keys of the identity provider from %s, trying again: %s",
                    without_passwords(self._url, self._url),
                    problem,
                )
            self._problem = problem
        else:
            self._problem = ""
        finally:
            self._loaded_s = time.monotonic()
            self._loading = None


def _read_keys(url: str) -> KeySet:
    import json

    with urllib.request.urlopen(url, timeout=JWKS_TIMEOUT_S) as answer:
        document = json.loads(answer.read(JWKS_BYTES_MAX))
    listed = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(listed, list):
        raise ValueError("this is not a JWKS document, because it has no list of keys")
    keys = []
    problem = "it is empty"
    for key in listed:
        try:
            keys += KeySet.import_key_set({"keys": [key]}).keys
        except Exception as error:
            # The library raises many kinds. Keys that are not understood are ignored. Source: RFC
            # 7517, 5.
            problem = f"{type(error).__name__}: {error}"
    if not keys:
        raise ValueError(f"no key in the list can be used: {problem}")
    return KeySet(keys)


def parse_first_message(message: bytes) -> tuple[bytes, str] | None:
    """Return the authorization id, which may be empty, and the token.

    None if the message is malformed.
    """
    if len(message) > MESSAGE_BYTES_MAX:
        return None
    header, *pairs = message.split(b"\x01", PAIRS_MAX)
    authorization = _HEADER.fullmatch(header)
    bearer = next(filter(None, map(_BEARER.fullmatch, pairs)), None)
    # The message ends with two separators.
    if authorization is None or bearer is None or pairs[-2:] != [b"", b""]:
        return None
    return authorization["id"] or b"", bearer["token"].decode()


class OAuthBearer:
    """One login with a token.

    An invalid one is first answered with the reason, which the client must acknowledge.
    """

    def __init__(self, issuer: Issuer) -> None:
        self._issuer = issuer
        self._refusal: LoginRefused | None = None

    def ready(self, message: bytes) -> Awaitable[None] | None:
        found = parse_first_message(message)
        if found is None:
            return None
        _, token = found
        return self._issuer.keys_for(token)

    def step(self, message: bytes) -> Step:
        if self._refusal is not None:
            raise self._refusal
        found = parse_first_message(message)
        if found is None:
            raise LoginRefused("Authentication failed: Invalid OAUTHBEARER client first message")
        authorization_id, token = found
        try:
            user, lifetime_ms = self._issuer.check(token)
        except (JoseError, ValueError) as error:
            self._refusal = LoginRefused(
                REFUSED.decode(), f"the token is not valid: {str(error).rstrip(': ')}"
            )
            return Step(REFUSED)
        if authorization_id and unescaped(authorization_id.decode(errors="replace")) != user:
            raise LoginRefused(
                "Authentication failed: Client requested an authorization id that is different "
                "from the token's principal name"
            )
        return Step(b"", Principal("User", user), lifetime_ms)
