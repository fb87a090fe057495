"""The SCRAM user with which a broker logs in to the other brokers."""

from __future__ import annotations

from typing import NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.text.jaas import parse_jaas
from raftlog.node.core.security.scram import MECHANISMS


class BrokerLogin(NamedTuple):
    """A broker's mechanism, user and password. The password is None if it is not known here."""

    mechanism: str
    user: str
    password: str | None = None

    def __str__(self) -> str:
        """Return the form in which a broker registers its login. It has no password."""
        return f"{self.mechanism}.{self.user}"

    def __repr__(self) -> str:
        return f"BrokerLogin({self})"

    @classmethod
    def registered_as(cls, text: str) -> BrokerLogin:
        mechanism, _, user = text.partition(".")
        return cls(mechanism, user)


def broker_login(settings: Settings) -> BrokerLogin | None:
    """Return the login of a broker with these settings, or None if it does not use SCRAM."""
    mechanism = settings.sasl_mechanism_inter_broker_protocol
    listener = settings.inter_broker_listener_name
    if mechanism not in MECHANISMS or not settings.protocol_of(listener).has_sasl:
        return None
    options = parse_jaas(settings.for_listener(listener, mechanism).sasl_jaas_config or "") or {}
    if "username" not in options:
        return None
    return BrokerLogin(mechanism, options["username"], options.get("password"))
