"""`Admin`'s methods for delegation tokens: short-lived passwords for programs acting for a user."""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotFound
from raftlog.clients.connection.wire import check

from .arguments import Duration, Names, milliseconds_of, names_of, one_name
from .connected import Connected

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

LONGEST: Final = -1  # The longest period that the cluster's settings allow.
AT_ONCE: Final = -1


@dataclass(frozen=True, kw_only=True)
class Token:
    """A delegation token.

    `owner` and `renewers` are principals, such as `User:alice`. It can be renewed until
    `max_timestamp_ms`.

    A client logs in by SCRAM with `token_id` as its user, `secret` as its password, and
    `tokenauth=true`. `repr()` leaves out the secret.
    """

    token_id: str
    owner: str
    renewers: tuple[str, ...]
    expiry_timestamp_ms: int
    max_timestamp_ms: int
    secret: str = field(repr=False)


class TokenAdmin(Connected):
    """Creates, renews and deletes delegation tokens."""

    def list_tokens(self) -> list[Token]:
        """Return the tokens that the caller may see.

        Raises:
            Refused: Tokens are disabled in the cluster, or the caller has not logged in.
        """
        answer = self._brokers.retry(
            lambda: self._brokers.ask(ApiKey.DESCRIBE_DELEGATION_TOKEN, {"owners": None})
        )
        check(answer.error_code)
        return [
            _token_of(
                token, (f"{each.principal_type}:{each.principal_name}" for each in token.renewers)
            )
            for token in answer.tokens
        ]

    def create_token(self, *, renewers: Names = (), lifetime_ms: Duration | None = None) -> Token:
        """Create a token for the caller.

        Args:
            renewers: Other users that may renew the token.
            lifetime_ms: The token can't be renewed beyond this time, such as `"12h"`. The default
                is the longest time that the cluster allows.

        Raises:
            Refused: Tokens are disabled in the cluster, or the caller has not logged in.
        """
        names = [name.removeprefix("User:") for name in names_of(renewers, "renewer")]
        # 0 is refused, because Kafka would treat it as LONGEST.
        lifetime = (
            LONGEST
            if lifetime_ms is None
            else milliseconds_of(lifetime_ms, "lifetime_ms", minimum=1)
        )
        request = {
            "renewers": [{"principal_type": "User", "principal_name": name} for name in names],
            "max_lifetime": lifetime,
        }
        answer = self._brokers.ask_controller(
            ApiKey.CREATE_DELEGATION_TOKEN, request, repeatable=False, at_bootstrap=True
        )
        check(answer.error_code)
        return _token_of(answer, (f"User:{name}" for name in names))

    def renew_token(self, token_id: str) -> Token:
        """Extend a token by the cluster's renewal period, and return it with its new expiry.

        Args:
            token_id: The id of the token.

        Raises:
            NotFound: The token does not exist, or the caller may not see it.
        """
        return _change(
            self._brokers,
            self.list_tokens(),
            one_name(token_id, "token id"),
            ApiKey.RENEW_DELEGATION_TOKEN,
            {"renew_period": LONGEST},
        )

    def delete_token(self, token_id: str) -> Token:
        """Delete a token, so that nobody can log in with it.

        Returns the token, with the time of its deletion as its expiry.

        Args:
            token_id: The id of the token.

        Raises:
            NotFound: The token does not exist, or the caller may not see it.
        """
        return _change(
            self._brokers,
            self.list_tokens(),
            one_name(token_id, "token id"),
            ApiKey.EXPIRE_DELEGATION_TOKEN,
            {"expiry_time_period": AT_ONCE},
        )


def _change(
    brokers: Brokers,
    tokens: Iterable[Token],
    token_id: str,
    api_key: int,
    fields: Mapping[str, int],
) -> Token:
    """Renew or expire a token. Both requests name it by its secret, which `tokens` provides."""
    token = next((token for token in tokens if token.token_id == token_id), None)
    if token is None:
        raise NotFound(
            Code.DELEGATION_TOKEN_NOT_FOUND, f"there is no token {token_id}, or you may not see it"
        )
    answer = brokers.ask_controller(
        api_key,
        {"hmac": base64.b64decode(token.secret), **fields},
        repeatable=api_key == ApiKey.RENEW_DELEGATION_TOKEN,
        at_bootstrap=True,
    )
    check(answer.error_code)
    return replace(token, expiry_timestamp_ms=answer.expiry_timestamp)


def _token_of(token: Fields, renewers: Iterable[str]) -> Token:
    return Token(
        token_id=token.token_id,
        owner=f"{token.principal_type}:{token.principal_name}",
        renewers=tuple(renewers),
        expiry_timestamp_ms=token.expiry_timestamp,
        max_timestamp_ms=token.max_timestamp,
        secret=base64.b64encode(token.hmac).decode(),
    )
