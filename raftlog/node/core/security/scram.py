"""Logins with SCRAM: the credentials of users, and the messages and proofs of both sides.

Source: RFC 5802, KIP-554.

The metadata log has no passwords: only keys to check them. As in Kafka, names and passwords are
used as they are (the RFC has them normalized), salts can have any length, and channel binding is
not supported.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from collections.abc import Container
from typing import Final, NamedTuple

from raftlog.node.core.metadata.records import UserScramCredentialRecord

# The mechanisms, and their numbers in requests and records.
MECHANISMS: Final = {"SCRAM-SHA-256": 1, "SCRAM-SHA-512": 2}
HASHES: Final = {1: "sha256", 2: "sha512"}
ITERATIONS_MIN: Final = 4096
ITERATIONS_MAX: Final = 16384
# In a client's first message: the name is the id of a delegation token.
TOKEN_EXTENSION: Final = "tokenauth=true"

_NAME: Final = r"(?:[^\0=,]|=2C|=3D)+"
_NONCE: Final = r"[!-+\--~]+"  # Printable ASCII without a comma.
_EXTENSIONS: Final = r"(?:,[A-Za-z]+=[^\0,]+)*"
_CLIENT_FIRST: Final = re.compile(
    rf"[ny],(?:a=({_NAME}))?,(n=({_NAME}),r=({_NONCE})({_EXTENSIONS}))"
)
_SERVER_FIRST: Final = re.compile(
    rf"r=({_NONCE}),s=([A-Za-z0-9+/=]*),i=([0-9]{{1,8}}){_EXTENSIONS}"
)


class ClientFirst(NamedTuple):
    """The first message of a login. `signed` is the part of it that both sides sign."""

    name: str
    authorization_id: str | None
    nonce: str
    signed: str
    is_token: bool


class Challenge(NamedTuple):
    """The server's answer to the first message."""

    nonce: str
    salt: bytes
    iterations: int

    def __str__(self) -> str:
        return f"r={self.nonce},s={_text(self.salt)},i={self.iterations}"


def mechanisms_of(credentials: Container[tuple[str, int]], name: str) -> list[int]:
    """Return the mechanisms for which a user has a credential. A deleted user has none."""
    return [mechanism for mechanism in HASHES if (name, mechanism) in credentials]


def parse_client_first(message: str) -> ClientFirst:
    """Parse the client-first-message. Raises ValueError."""
    found = _CLIENT_FIRST.fullmatch(message)
    if found is None:
        raise ValueError("the first message is malformed")
    authorization_id, signed, name, nonce, extensions = found.groups()
    is_token = TOKEN_EXTENSION in extensions.split(",")
    return ClientFirst(
        unescaped(name), authorization_id and unescaped(authorization_id), nonce, signed, is_token
    )


def client_first(name: str, nonce: str, *, is_token: bool) -> str:
    """Return the signed part of the client-first-message. The client sends `n,,` before it."""
    escaped = name.replace("=", "=3D").replace(",", "=2C")
    return f"n={escaped},r={nonce}" + (f",{TOKEN_EXTENSION}" if is_token else "")


def parse_challenge(message: str) -> Challenge:
    """Parse the server-first-message. Raises ValueError."""
    found = _SERVER_FIRST.fullmatch(message)
    if found is None:
        raise ValueError("the server's first message is malformed")
    nonce, salt, iterations = found.groups()
    return Challenge(nonce, base64.b64decode(salt, validate=True), int(iterations))


def salted_password(password: str, mechanism: int, *, salt: bytes, iterations: int) -> bytes:
    return hashlib.pbkdf2_hmac(HASHES[mechanism], password.encode(), salt, iterations)


def client_final(
    salted: bytes, mechanism: int, *, first: str, challenge: str, nonce: str
) -> tuple[str, str]:
    """Return the client-final-message, and the answer that a genuine server must give.

    `first` and `challenge` are the two earlier messages of the login.
    """
    algorithm = HASHES[mechanism]
    unproven = f"c=biws,r={nonce}"  # `n,,` in base64.
    signed = f"{first},{challenge},{unproven}".encode()
    client_key = hmac.digest(salted, b"Client Key", algorithm)
    signature = hmac.digest(hashlib.new(algorithm, client_key).digest(), signed, algorithm)
    expected = hmac.digest(hmac.digest(salted, b"Server Key", algorithm), signed, algorithm)
    return f"{unproven},p={_text(_xor(client_key, signature))}", f"v={_text(expected)}"


def server_final(
    message: str,
    mechanism: int,
    *,
    stored_key: bytes,
    server_key: bytes,
    first: str,
    challenge: Challenge,
) -> str | None:
    """Return the answer to a client's last message.

    Return None if the client does not know the password. Raises ValueError.
    """
    algorithm = HASHES[mechanism]
    unproven, _, proof = message.rpartition(",p=")
    if unproven.split(",")[1:2] != [f"r={challenge.nonce}"]:
        raise ValueError("the last message is malformed")
    signed = f"{first},{challenge},{unproven}".encode()
    client_key = _xor(
        base64.b64decode(proof, validate=True), hmac.digest(stored_key, signed, algorithm)
    )
    if not hmac.compare_digest(hashlib.new(algorithm, client_key).digest(), stored_key):
        return None
    return f"v={_text(hmac.digest(server_key, signed, algorithm))}"


def unescaped(name: str) -> str:
    """Return a name of a login message, in which commas and equals signs are escaped."""
    return name.replace("=2C", ",").replace("=3D", "=")


def _xor(left: bytes, right: bytes) -> bytes:
    if len(left) != len(right):
        raise ValueError("the proof has a wrong length")
    return bytes(one ^ other for one, other in zip(left, right, strict=True))


def _text(content: bytes) -> str:
    return base64.b64encode(content).decode()


def credential(
    name: str, mechanism: int, *, salt: bytes, iterations: int, salted_password: bytes
) -> UserScramCredentialRecord:
    """Return the record of a user's credential. `salted_password` is the password after PBKDF2."""
    algorithm = HASHES[mechanism]
    client_key = hmac.digest(salted_password, b"Client Key", algorithm)
    return UserScramCredentialRecord(
        name=name,
        mechanism=mechanism,
        salt=salt,
        stored_key=hashlib.new(algorithm, client_key).digest(),
        server_key=hmac.digest(salted_password, b"Server Key", algorithm),
        iterations=iterations,
    )
