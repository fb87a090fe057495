"""`Admin`'s methods for the users that log in with a password, by SCRAM."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftlog.client.brokers import Brokers
from raftlog.client.errors import InvalidArgument
from raftlog.client.wire import check
from raftlog.codes import ApiKey

from .arguments import is_sendable, one_name, whole_number
from .connected import Connected

if TYPE_CHECKING:
    from raftlog.protocol.messages import Fields

# The number in the protocol, and the hash function.
MECHANISMS: Final = {"SCRAM-SHA-256": (1, "sha256"), "SCRAM-SHA-512": (2, "sha512")}
MECHANISM_DEFAULT: Final = "SCRAM-SHA-512"
ITERATIONS_DEFAULT: Final = 4096
# Far more than a cluster accepts. The password is hashed here first, which would take hours for
# 2**31.
ITERATIONS_MAX: Final = 1_000_000


@dataclass(frozen=True, kw_only=True)
class Credential:
    """A stored password: its SCRAM mechanism, and how often it was hashed."""

    mechanism: str
    iterations: int


@dataclass(frozen=True, kw_only=True)
class User:
    """A user, with one credential for each mechanism with which it can log in."""

    name: str
    credentials: tuple[Credential, ...]


class UserAdmin(Connected):
    """Shows and changes the users that log in with SCRAM."""

    def list_users(self) -> list[User]:
        """Return the users that have a password, sorted by name."""
        return sorted(map(_user_of, _describe(self._brokers, None)), key=lambda user: user.name)

    def describe_user(self, user: str) -> User:
        """Return one user.

        Args:
            user: The name of the user.

        Raises:
            NotFound: The user has no password.
        """
        (found,) = _describe(self._brokers, [{"name": one_name(user, "user")}])
        check(found.error_code, found.error_message)
        return _user_of(found)

    def set_password(
        self,
        user: str,
        *,
        password: str,
        mechanism: str = MECHANISM_DEFAULT,
        iterations: int = ITERATIONS_DEFAULT,
    ) -> None:
        """Create a user, or change its password for one mechanism.

        A password for the other mechanism stays valid.

        Args:
            user: The name of the user.
            password: The new password. Only a salted hash of it is sent.
            mechanism: `"SCRAM-SHA-256"` or `"SCRAM-SHA-512"`.
            iterations: How often the password is hashed. More make a stolen hash harder to use.

        Raises:
            InvalidArgument: The password is empty, or the mechanism is unknown.
            Refused: The cluster rejects the user's name or the number of iterations.
        """
        if one_name(mechanism, "mechanism") not in MECHANISMS:
            raise InvalidArgument(f"mechanism {mechanism!r} is not one of {', '.join(MECHANISMS)}")
        if not isinstance(password, str) or not password:  # The message must not show the value.
            raise InvalidArgument(
                "the password is empty" if password == "" else "the password must be a string"
            )
        if not is_sendable(password):
            raise InvalidArgument("the password is not valid Unicode, or is too long")
        if whole_number(iterations, "iterations", minimum=1) > ITERATIONS_MAX:
            raise InvalidArgument(
                f"{iterations} iterations are too many; Kafka accepts 4096 to 16384"
            )

        number, algorithm = MECHANISMS[mechanism]
        salt = secrets.token_bytes()
        salted = hashlib.pbkdf2_hmac(algorithm, password.encode(), salt, iterations)
        upsertion = {
            "name": one_name(user, "user"),
            "mechanism": number,
            "iterations": iterations,
            "salt": salt,
            "salted_password": salted,
        }
        _alter(self._brokers, {"deletions": [], "upsertions": [upsertion]})

    def delete_user(self, user: str) -> None:
        """Delete all passwords of a user.

        Its ACLs and quotas stay, and its connections stay open until their session ends.

        Args:
            user: The name of the user.

        Raises:
            NotFound: The user has no password.
        """
        # Kafka allows one change for each user in a request.
        for credential in self.describe_user(user).credentials:
            number, _ = MECHANISMS[credential.mechanism]
            deletion = {"name": user, "mechanism": number}
            _alter(self._brokers, {"deletions": [deletion], "upsertions": []})


def _describe(brokers: Brokers, users: list[dict[str, str]] | None) -> list[Fields]:
    answer = brokers.retry(
        lambda: brokers.ask(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, {"users": users})
    )
    check(answer.error_code, answer.error_message)
    return list(answer.results)


def _alter(brokers: Brokers, changes: Mapping[str, Any]) -> None:
    answer = brokers.ask_controller(
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        changes,
        repeatable=not changes["deletions"],
        at_bootstrap=True,
    )
    for result in answer.results:
        check(result.error_code, result.error_message)


def _user_of(found: Fields) -> User:
    names = {number: name for name, (number, _) in MECHANISMS.items()}
    credentials = (
        Credential(
            mechanism=names.get(each.mechanism, str(each.mechanism)), iterations=each.iterations
        )
        for each in found.credential_infos
    )
    return User(name=found.user, credentials=tuple(credentials))
