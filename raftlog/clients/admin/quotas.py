"""`Admin`'s methods for quotas, which limit how much users, client ids and addresses may use."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple, dataclass
from typing import Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.protocol.quotas import CLIENT_ID, IP, OF_CLIENTS, USER, QuotaKey
from raftlog.base.text.numbers import plain_number
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.wire import check

from .arguments import Names, config_texts, names_of, one_name
from .connected import Connected
from .users import doubtful_user, known_users

# The name of a default quota. In the protocol, that name is null.
ALL_OTHERS: Final = "*"
# How a filter matches a name.
EXACT = 0
DEFAULT = 1


@dataclass(frozen=True, kw_only=True)
class Quota:
    """One limit for a user, a client id, a client id of a user, or an address.

    The name `*` marks the default quota, for all that have no quota of their own.
    """

    user: str | None
    client_id: str | None
    ip: str | None
    name: str
    value: float


class QuotaAdmin(Connected):
    """Shows and changes quotas."""

    def list_quotas(
        self, *, user: str | None = None, client_id: str | None = None, ip: str | None = None
    ) -> list[Quota]:
        """Return the quotas, sorted.

        Args:
            user: Return only the quotas of this user. `"*"` selects the default quotas.
            client_id: The same for a client id.
            ip: The same for an IP address. It can't be combined with `user` or `client_id`.
        """
        components = [
            {
                "entity_type": kind,
                "match_type": DEFAULT if name == ALL_OTHERS else EXACT,
                "match": None if name == ALL_OTHERS else name,
            }
            for kind, name in owner_of(user, client_id, ip).items()
        ]
        answer = self._brokers.retry(
            lambda: self._brokers.ask(
                ApiKey.DESCRIBE_CLIENT_QUOTAS, {"components": components, "strict": False}
            )
        )
        check(answer.error_code, answer.error_message)
        quotas: list[Quota] = []
        for entry in answer.entries or ():
            owner = {
                part.entity_type: ALL_OTHERS if part.entity_name is None else part.entity_name
                for part in entry.entity
            }
            names = {
                "user": owner.get(USER),
                "client_id": owner.get(CLIENT_ID),
                "ip": owner.get(IP),
            }
            quotas += (
                Quota(**names, name=each.key, value=_plain(each.value)) for each in entry.values
            )
        return sorted(quotas, key=lambda quota: tuple(map(str, astuple(quota))))

    def alter_quotas(
        self,
        *,
        user: str | None = None,
        client_id: str | None = None,
        ip: str | None = None,
        quotas: Mapping[str, float | str] | None = None,
        unset: Names = (),
        validate_only: bool = False,
    ) -> list[str]:
        """Set and remove the quotas of a user, a client id, both, or an address.

        All changes are made, or none. The result lists the names in `unset` that are not known
        quotas, and so may be misspelt. A RuntimeWarning names a user that does not exist, but is
        close to one that does.

        Args:
            user: The user. `"*"` sets the default for users without a quota of their own.
            client_id: The same for a client id.
            ip: The same for an IP address. It can't be combined with `user` or `client_id`.
            quotas: The values to set, for `producer_byte_rate`, `consumer_byte_rate`,
                `request_percentage`, `controller_mutation_rate` and, for addresses,
                `connection_creation_rate`. Rates are per second and broker. Byte rates may have
                units, such as `"10MiB"`.
            unset: The names of the quotas to remove.
            validate_only: Only let the cluster check the request, and change nothing.

        Raises:
            InvalidArgument: No owner or no change is given, a value is not a number, or the user
                is given as a principal, such as `User:alice`.
            Refused: The cluster rejects a quota.
        """
        entity = [
            {"entity_type": kind, "entity_name": None if name == ALL_OTHERS else name}
            for kind, name in owner_of(user, client_id, ip).items()
        ]
        operations = [
            {"key": name, "value": float(quota_value(name, text)), "remove": False}
            for name, text in config_texts(quotas).items()
        ]
        operations += [
            {"key": name, "value": 0.0, "remove": True}
            for name in names_of(unset, "name of a quota")
        ]
        if not entity:
            raise InvalidArgument("name the owner with user, client_id or ip")
        if not operations:
            raise InvalidArgument("no changes are given")
        wanted = list(config_texts(quotas))
        doubt = None
        if wanted and user is not None and user != ALL_OTHERS:
            users = known_users(self._brokers)
            _check_user(user, users)
            doubt = doubtful_user(user, users)
        request = {
            "entries": [{"entity": entity, "ops": operations}],
            "validate_only": validate_only,
        }
        (result,) = self._brokers.ask_controller(
            ApiKey.ALTER_CLIENT_QUOTAS, request, at_bootstrap=True
        ).entries
        is_invalid = result.error_code == Code.INVALID_REQUEST
        reason = _misfit(wanted, is_of_address=ip is not None) if is_invalid else None
        check(result.error_code, reason or result.error_message)
        if doubt is not None:
            self._warn(doubt)
        return sorted({str(each["key"]) for each in operations if each["remove"]} - set(QuotaKey))


def _check_user(name: str, users: Collection[str]) -> None:
    """Raise InvalidArgument for a principal, which ACLs accept. Its quota would limit nobody."""
    kind, separator, meant = name.partition(":")
    if separator and kind.strip().lower() == "user" and name not in users:
        raise InvalidArgument(
            f"a quota for {name!r} would limit nobody; write the name alone: {meant.strip()!r}"
        )


def _misfit(names: Sequence[str], *, is_of_address: bool) -> str | None:
    """Explain why a cluster has refused one of these quotas, if that is because of its name."""
    allowed = (QuotaKey.CONNECTION,) if is_of_address else OF_CLIENTS
    owner = "an address" if is_of_address else "a user or a client id"
    for name in names:
        if name not in allowed:
            return f"{owner} can't have the quota {name!r}, but only {', '.join(allowed)}"
    return None


def owner_of(user: str | None, client_id: str | None, ip: str | None) -> dict[str, str]:
    """Return the given names by Kafka's entity type. Raises InvalidArgument."""
    if ip is not None and (user is not None or client_id is not None):
        raise InvalidArgument("a quota is for an address, or for a user and client")
    return {
        kind: one_name(name, kind)
        for kind, name in ((USER, user), (CLIENT_ID, client_id), (IP, ip))
        if name is not None
    }


def quota_value(name: str, text: str) -> float:
    """Parse the value of a quota, such as `10MiB/s` or `50%`. Raises InvalidArgument."""
    amount = text.strip().removesuffix("%") if name == QuotaKey.REQUEST else text
    try:
        value = float(plain_number(config_texts({name: amount})[name]))
    except ValueError:
        value = math.nan
    if not math.isfinite(value):
        raise InvalidArgument(f"{name}: {text!r} is not a number")
    return _plain(value)


def _plain(value: float) -> float:
    """Return a whole number as an int, so that it is printed without a decimal point."""
    return int(value) if value.is_integer() else value
