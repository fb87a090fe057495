"""The mechanisms with which clients log in: PLAIN and SCRAM, and OAUTHBEARER of `tokens.py`.

An `Exchange` is one login. It takes the client's messages one by one and raises LoginRefused if
they are wrong.
"""

from __future__ import annotations

import base64
import hmac
import secrets
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple, Protocol

from raftlog.base.config.node import Settings
from raftlog.base.environment import SystemClock
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.principals import Principal
from raftlog.base.text.jaas import parse_jaas
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import DelegationTokenRecord
from raftlog.node.core.security import scram
from raftlog.node.core.security.tokens import is_expired, token_hmac

PLAIN_USER: Final = "user_"  # In sasl.jaas.config: user_alice="password".
SCRAM_BYTES_MAX: Final = 4096  # The largest message of a client. Usernames are short.

MACHINE_TIME: Final = SystemClock().wall_ms

type Metadata = Callable[[], MetadataImage]
type WallTime = Callable[[], int]  # Returns ms since the Unix epoch.
type _Keys = tuple[bytes, bytes, bytes, int]  # Salt, stored key, server key, iterations.


class LoginRefused(Exception):
    """Authentication has failed. The message is for the client, and `why` is for the log."""

    def __init__(self, text: str, why: str | None = None) -> None:
        super().__init__(text)
        self.why = why or text


class Step(NamedTuple):
    """The answer to a message of the client.

    With `principal`, the client is logged in, for `lifetime_ms` if that is set.
    """

    answer: bytes
    principal: Principal | None = None
    lifetime_ms: int | None = None


class Exchange(Protocol):
    """The server's side of one login with one SASL mechanism."""

    def ready(self, message: bytes) -> Awaitable[None] | None:
        """Return what to wait for before `step` can take the message, or None."""

    def step(self, message: bytes) -> Step:
        """Answer the client's next message. Raises LoginRefused."""


def plain_users(settings: Settings, listener: str) -> Mapping[str, str]:
    """Return the passwords of the users that can log in to a listener with PLAIN."""
    options = parse_jaas(settings.for_listener(listener, "PLAIN").sasl_jaas_config or "") or {}
    return {
        option.removeprefix(PLAIN_USER): value
        for option, value in options.items()
        if option.startswith(PLAIN_USER)
    }


class Plain:
    """A name and a password in one message.

    The users are in `sasl.jaas.config`. Source: RFC 4616.
    """

    def __init__(self, passwords: Mapping[str, str]) -> None:
        self._passwords = passwords

    def ready(self, message: bytes) -> None:
        return None

    def step(self, message: bytes) -> Step:
        parts = message.split(b"\0")
        # Only the first part, the authorization id, may be empty.
        if len(parts) != 3 or not all(parts[1:]):
            raise LoginRefused(
                "Invalid SASL/PLAIN response: expected an optional authorization id, "
                "a username and a password"
            )
        authorization_id, name, password = parts
        user = name.decode(errors="replace")
        known = self._passwords.get(user)
        # An unknown user is compared with random bytes, and so fails like a wrong password.
        expected = secrets.token_bytes() if known is None else known.encode()
        if not hmac.compare_digest(password, expected):
            raise LoginRefused(
                "Authentication failed: Invalid username or password",
                f"wrong username or password, as {user!r}",
            )
        if authorization_id and authorization_id != name:
            raise LoginRefused(
                "Authentication failed: Client requested an authorization id that is "
                "different from username"
            )
        return Step(b"", Principal("User", user))


class Scram:
    """A challenge that only a client with the password can answer.

    The users are in the metadata log. Source: RFC 5802.

    A client can also log in with a delegation token, whose id is then the username.
    """

    def __init__(
        self,
        mechanism: str,
        metadata: Metadata,
        token_secret: str | None = None,
        wall_ms: WallTime = MACHINE_TIME,
    ) -> None:
        """`token_secret` is None if there are no delegation tokens. They expire by `wall_ms`.

        Raises MalformedFrame if the users are not known yet: the client will try again.
        """
        if metadata().offset == 0:
            raise MalformedFrame("the users are not known yet, because this node is starting")
        self._mechanism = mechanism
        self._kind = scram.MECHANISMS[mechanism]
        self._metadata = metadata
        self._token_secret = token_secret
        self._wall_ms = wall_ms
        self._token: DelegationTokenRecord | None = None
        self._user: str | None = None  # Set only for a user that exists.
        self._first: scram.ClientFirst | None = None
        self._challenge = scram.Challenge("", b"", 0)
        self._keys = b"", b""  # The stored key and the server key.

    def ready(self, message: bytes) -> None:
        return None

    def step(self, message: bytes) -> Step:
        if len(message) > SCRAM_BYTES_MAX:
            raise LoginRefused(
                f"Authentication failed: a message has {len(message)} bytes; "
                f"at most {SCRAM_BYTES_MAX} are allowed"
            )
        try:
            if self._first is None:
                return self._begin(scram.parse_client_first(message.decode()))
            stored_key, server_key = self._keys
            answer = scram.server_final(
                message.decode(),
                self._kind,
                stored_key=stored_key,
                server_key=server_key,
                first=self._first.signed,
                challenge=self._challenge,
            )
        except ValueError as error:
            raise self._refusal(str(error)) from None
        if answer is None:
            raise self._refusal("wrong username or password")
        return self._logged_in(self._first.name, answer.encode())

    def is_revoked(self, image: MetadataImage) -> bool:
        """True if the user or the token of this login is deleted. A new password is no deletion."""
        if self._token is not None:
            return self._token.token_id not in image.tokens
        return self._user is not None and not scram.mechanisms_of(image.scram, self._user)

    def _refusal(self, why: str) -> LoginRefused:
        text = (
            "Authentication failed during authentication due to invalid credentials with SASL "
            f"mechanism {self._mechanism}"
        )
        return LoginRefused(text, f"{why}, as {'' if self._first is None else self._first.name!r}")

    def _begin(self, first: scram.ClientFirst) -> Step:
        if first.authorization_id not in (None, first.name):
            raise LoginRefused(
                "Authentication failed: Client requested an authorization id that is "
                "different from username"
            )
        self._first = first
        salt, stored_key, server_key, iterations = (
            self._token_keys(first.name) if first.is_token else self._user_keys(first.name)
        )
        self._keys = stored_key, server_key
        self._challenge = scram.Challenge(first.nonce + secrets.token_urlsafe(), salt, iterations)
        return Step(str(self._challenge).encode())

    def _logged_in(self, name: str, answer: bytes) -> Step:
        if self._token is None:
            return Step(answer, Principal("User", name))
        kind, _, owner = self._token.owner.partition(":")
        return Step(
            answer,
            Principal(kind, owner, is_token=True),
            max(1, self._token.expiration_timestamp - self._wall_ms()),
        )

    def _token_keys(self, token_id: str) -> _Keys:
        """Return the SCRAM credentials of a delegation token, or random ones if it is not valid."""
        token = self._metadata().tokens.get(token_id)
        salt = secrets.token_bytes()
        if token is None or not self._token_secret or is_expired(token, now_ms=self._wall_ms()):
            return salt, secrets.token_bytes(), secrets.token_bytes(), scram.ITERATIONS_MIN
        self._token = token
        password = base64.b64encode(token_hmac(self._token_secret, token_id)).decode()
        salted = scram.salted_password(
            password, self._kind, salt=salt, iterations=scram.ITERATIONS_MIN
        )
        known = scram.credential(
            token_id, self._kind, salt=salt, iterations=scram.ITERATIONS_MIN, salted_password=salted
        )
        return salt, known.stored_key, known.server_key, known.iterations

    def _user_keys(self, name: str) -> _Keys:
        """Return the SCRAM credentials of a user.

        An unknown user gets random keys, so that its login fails like one with a wrong password.
        """
        users = self._metadata().scram
        known = users.get((name, self._kind))
        if known is not None:
            self._user = name
            return known.salt, known.stored_key, known.server_key, known.iterations
        if not users:
            return (
                secrets.token_bytes(),
                secrets.token_bytes(),
                secrets.token_bytes(),
                scram.ITERATIONS_MIN,
            )
        # An unknown name gets the same salt each time and on all nodes, as a real user does.
        # Otherwise a client could find out which users exist.
        model = users[min(users)]
        digest = hmac.digest(model.server_key, f"{self._mechanism} {name}".encode(), "sha512")
        salt = digest[: len(model.salt)]
        return salt, secrets.token_bytes(), secrets.token_bytes(), model.iterations
