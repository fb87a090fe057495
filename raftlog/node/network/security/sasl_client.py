"""The client's side of SASL: PLAIN and SCRAM, and the parts that `token_login.py` shares."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.core.security import scram

ITERATIONS_MAX: Final = 10_000_000  # More would keep this node busy for a minute.

# Sends a request, with an API key and its fields, and returns the response.
type Ask = Callable[[int, Mapping[str, Any]], Awaitable[Fields]]
# Returns the result of a function that blocks.
type RunBlocking = Callable[[Callable[[], Any]], Awaitable[Any]]


class LoginFailed(Exception):
    """The TLS handshake or the login to another node has failed. The message says why."""


async def in_thread(work: Callable[[], Any]) -> Any:
    return await asyncio.get_running_loop().run_in_executor(None, work)


async def choose(ask: Ask, mechanism: str) -> None:
    """Begin a login. Raises LoginFailed if the other node does not offer the mechanism."""
    chosen = await ask(ApiKey.SASL_HANDSHAKE, {"mechanism": mechanism})
    if chosen.error_code != ErrorCode.none:
        raise LoginFailed(f"it offers {', '.join(chosen.mechanisms)}, not {mechanism}")


class SaslClient:
    """A login with a username and password."""

    def __init__(self, mechanism: str, user: str, password: str, *, is_token: bool = False) -> None:
        """With `is_token`, the user and password are the id and HMAC of a delegation token."""
        self.mechanism = mechanism
        self.user = user
        self.password = password
        self.is_token = is_token

    async def log_in(self, ask: Ask, run: RunBlocking = in_thread) -> int:
        """Log in. Return the session's lifetime in ms, or 0 for no limit. Raises LoginFailed."""
        await choose(ask, self.mechanism)
        if self.mechanism not in scram.MECHANISMS:
            answer = await self._send(ask, f"\0{self.user}\0{self.password}")  # PLAIN.
            return int(answer.session_lifetime)

        kind = scram.MECHANISMS[self.mechanism]
        nonce = secrets.token_urlsafe()
        first = scram.client_first(self.user, nonce, is_token=self.is_token)
        answer = await self._send(ask, f"n,,{first}")
        message = bytes(answer.auth_bytes).decode(errors="replace")
        try:
            challenge = scram.parse_challenge(message)
        except ValueError as error:
            raise LoginFailed(str(error)) from None
        if (
            not challenge.nonce.startswith(nonce)
            or not scram.ITERATIONS_MIN <= challenge.iterations <= ITERATIONS_MAX
        ):
            raise LoginFailed(
                f"its challenge is not acceptable, with {challenge.iterations} iterations"
            )
        derive_key = partial(
            scram.salted_password,
            self.password,
            kind,
            salt=challenge.salt,
            iterations=challenge.iterations,
        )
        salted = await run(derive_key)  # This takes some milliseconds.
        last, expected = scram.client_final(
            salted, kind, first=first, challenge=message, nonce=challenge.nonce
        )
        answer = await self._send(ask, last)
        # SCRAM is mutual: the server must prove that it has the credentials too.
        if not hmac.compare_digest(bytes(answer.auth_bytes), expected.encode()):
            raise LoginFailed("it does not know the password either")
        return int(answer.session_lifetime)

    async def _send(self, ask: Ask, message: str) -> Fields:
        answer = await ask(ApiKey.SASL_AUTHENTICATE, {"auth_bytes": message.encode()})
        if answer.error_code != ErrorCode.none:
            raise LoginFailed(f"the login as {self.user!r} failed: {answer.error_message}")
        return answer
