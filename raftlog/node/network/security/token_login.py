"""The client's side of OAUTHBEARER, for logins to other nodes.

The token comes from a file, or from the identity provider in exchange for a client id and secret.

Source: RFC 6749 (client credentials), RFC 7628, KIP-768, KIP-1139.
"""

from __future__ import annotations

import base64
import http.client
import json
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Mapping
from typing import Final, NamedTuple

from raftlog.base.config.security import OAUTHBEARER, SecuritySettings
from raftlog.base.errors import ConfigError, ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.text.passwords import without_passwords
from raftlog.node.network.security.sasl_client import (
    Ask,
    LoginFailed,
    RunBlocking,
    choose,
    in_thread,
)

PROVIDER_TIMEOUT_S: Final = 5.0
ANSWER_BYTES_MAX: Final = 1024 * 1024
# The part of a token's lifetime after which a new one is requested, as in Kafka.
RENEWED_AFTER: Final = 0.8
REASON_CHARACTERS_MAX: Final = 200


class Token(NamedTuple):
    text: str
    ends_s: float  # By the system's clock.


class TokenClient:
    """A login with a token. Each token is used for several connections."""

    def __init__(self, settings: SecuritySettings, options: Mapping[str, str]) -> None:
        """`options` are those of the login module, which had the credentials before Kafka 4.1.

        Raises ConfigError if something is missing.
        """
        self._url = settings.sasl_oauthbearer_token_endpoint_url or ""
        if not self._url.startswith(("file:", "http:", "https:")):
            raise ConfigError(
                "a login with OAUTHBEARER needs 'sasl.oauthbearer.token.endpoint.url', a file:, "
                "http: or https: URL"
            )
        name = settings.sasl_oauthbearer_client_credentials_client_id or options.get("clientId", "")
        secret = settings.sasl_oauthbearer_client_credentials_client_secret
        if not secret:
            secret = options.get("clientSecret", "")
        try:
            self._request = urllib.request.Request(self._url)
        except ValueError:  # Its text can quote a part of the password.
            raise ConfigError("'sasl.oauthbearer.token.endpoint.url' is not a valid URL") from None
        if not self._url.startswith("file:"):
            if not (name and secret):
                raise ConfigError(
                    "a login with OAUTHBEARER needs "
                    "'sasl.oauthbearer.client.credentials.client.id' and '….client.secret'"
                )
            form = {
                "grant_type": "client_credentials",
                "scope": settings.sasl_oauthbearer_scope or options.get("scope", ""),
            }
            self._request.data = urllib.parse.urlencode(
                {key: value for key, value in form.items() if value}
            ).encode()
            credentials = base64.b64encode(f"{name}:{secret}".encode()).decode()
            self._request.add_header("Authorization", f"Basic {credentials}")
            self._request.add_header("Accept", "application/json")
        self._token = Token("", 0)
        self._renewed_s = 0.0  # The token is used until then, by the monotonic clock.

    async def log_in(self, ask: Ask, run: RunBlocking = in_thread) -> int:
        if time.monotonic() >= self._renewed_s:
            try:
                await run(self._renew)
            except LoginFailed:
                # The early renewal exists so that a short outage of the provider stops nothing.
                if time.time() >= self._token.ends_s:
                    raise
        await choose(ask, OAUTHBEARER)
        answer = await ask(
            ApiKey.SASL_AUTHENTICATE,
            {"auth_bytes": f"n,,\x01auth=Bearer {self._token.text}\x01\x01".encode()},
        )
        # A refusal, which must be acknowledged. Source: RFC 7628.
        if answer.error_code == ErrorCode.none and answer.auth_bytes:
            answer = await ask(ApiKey.SASL_AUTHENTICATE, {"auth_bytes": b"\x01"})
        if answer.error_code != ErrorCode.none:
            self._token = Token("", 0)
            self._renewed_s = 0.0
            raise self._failure(
                f"the login with a token from {self._url} failed: {answer.error_message}"
            )
        return int(answer.session_lifetime)

    def _renew(self) -> None:
        """Fetch and keep a token. If it is too late for this connection, it serves the next one."""
        self._token = self.fetch()
        self._renewed_s = time.monotonic() + RENEWED_AFTER * (self._token.ends_s - time.time())

    def fetch(self) -> Token:
        """Return a new token. This waits for the identity provider. Raises LoginFailed."""
        try:
            with urllib.request.urlopen(self._request, timeout=PROVIDER_TIMEOUT_S) as answer:
                text = answer.read(ANSWER_BYTES_MAX).decode().strip()
            if self._request.data is not None:
                text = json.loads(text)["access_token"]
            # A JWT is header.payload.signature, each in base64 without padding.
            _, payload, *_ = text.split(".")
            padding = "=" * (-len(payload) % 4)
            claims = json.loads(base64.urlsafe_b64decode(payload + padding))
            return Token(text, float(claims["exp"]))
        except urllib.error.HTTPError as error:
            # The body says what is wrong, and has no secrets. Source: RFC 6749, 5.2.
            reason = error.read(REASON_CHARACTERS_MAX).decode(errors="replace")
            raise self._failure(f"{self._url} gave no token: {error} {reason!r}") from None
        except (OSError, http.client.HTTPException) as error:
            raise self._failure(
                f"{self._url} gave no token: {getattr(error, 'reason', None) or error}"
            ) from None
        except ValueError, LookupError, TypeError, AttributeError:
            raise self._failure(
                f"{self._url} gave no token: the answer is not a JWT with a time at "
                "which it expires"
            ) from None

    def _failure(self, message: str) -> LoginFailed:
        return LoginFailed(without_passwords(message, self._url))
