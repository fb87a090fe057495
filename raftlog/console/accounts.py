"""The accounts of the people who use the console.

If the cluster requires authentication, people sign in with their own user, and the cluster's ACLs
decide what they see.

The owner of the console can also sign in with the key in the address that `raftlog console` prints.
The key stands for the login in the client properties. If browsers need not sign in, they share one
account, and there is no key.
"""

from __future__ import annotations

import secrets
import time
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import TYPE_CHECKING, Final

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.client.session import Session
from raftlog.errors import ConfigError
from raftlog.text.jaas import parse_jaas

from .cluster import Cluster, Workers

if TYPE_CHECKING:
    from raftlog.client.login import ClientLogin

ACCOUNTS_MAX: Final = 100
IDLE_S_MAX: Final = 12 * 3600.0
WITH_PASSWORDS: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
OWN_LOGIN: Final = ("sasl.jaas.config", "sasl.username", "sasl.password")


@dataclass(frozen=True)
class UserSession(Session):
    """A session that uses the client properties, but logs in as another user."""

    user: str = ""
    password: str = field(default="", repr=False)
    profile: str | None = None  # The name of the cluster in the header of the pages.

    @cached_property
    def login(self) -> ClientLogin | None:
        from raftlog.client.login import ClientLogin

        shared = {name: value for name, value in self.properties.items() if name not in OWN_LOGIN}
        try:
            return ClientLogin(
                shared | {"sasl.username": self.user, "sasl.password": self.password}
            )
        except ConfigError as error:
            raise ClientError(f"{self.config}: {error}") from None


@dataclass(slots=True)
class Account:
    """A signed-in user. `user` is None if the client properties name no user."""

    user: str | None
    cluster: Cluster
    used_s: float = field(default_factory=time.monotonic)


class Accounts:
    """All accounts. `key` is None if everybody who reaches the console may use it."""

    def __init__(self, session: Session, workers: Workers, *, key: str | None) -> None:
        """Raises ClientError if the client properties are wrong."""
        self.session = session
        self._workers = workers
        self._key = key
        self._properties = session.properties
        self.owner = Account(user_in(self._properties), Cluster(session, workers))
        # By the token in the browser's cookie. The most recently used account is last.
        self._accounts: OrderedDict[str, Account] = OrderedDict()

    @property
    def is_open(self) -> bool:
        """True if browsers need not sign in."""
        return self._key is None and not self.has_passwords

    @property
    def has_passwords(self) -> bool:
        """True if people can sign in with a name and a password."""
        # Java's clients use the first name, and librdkafka the second.
        properties = self._properties
        mechanism = properties.get("sasl.mechanism") or properties.get("sasl.mechanisms", "")
        return has_logins(properties) and mechanism in WITH_PASSWORDS

    def account_of(self, token: str | None) -> Account | None:
        """Return the account of a browser's token, or None if the browser must sign in."""
        if self.is_open:
            return self.owner
        account = self._accounts.get(token or "")
        now_s = time.monotonic()
        if account is None or now_s - account.used_s > IDLE_S_MAX:
            return None
        account.used_s = now_s
        self._accounts.move_to_end(token or "")
        return account

    def open_with_key(self, key: str) -> str | None:
        """Sign the owner in. Returns the token, None if the key is wrong."""
        is_right = self._key is not None and secrets.compare_digest(
            key.encode(), self._key.encode()
        )
        return self._add(self.owner) if is_right else None

    async def open(self, user: str, password: str) -> str:
        """Sign in with a user of the cluster.

        Returns the token. Raises ClientError if the cluster refuses the login.
        """
        shared = {each.name: getattr(self.session, each.name) for each in fields(Session)}
        session = UserSession(
            **shared, user=user, password=password, profile=getattr(self.session, "profile", None)
        )
        cluster = Cluster(session, self._workers)
        # The cluster checks the password. The account is added only if this login succeeds.
        await cluster.ask(connect)
        return self._add(Account(user, cluster))

    def close(self, token: str | None) -> None:
        """Sign out."""
        account = self._accounts.pop(token or "", None)
        if account is not None and account is not self.owner:
            account.cluster.close()

    def _add(self, account: Account) -> str:
        token = secrets.token_urlsafe()
        self._accounts[token] = account
        while len(self._accounts) > ACCOUNTS_MAX:
            self.close(next(iter(self._accounts)))
        return token


def needs_key(session: Session, *, is_local: bool) -> bool:
    """True if the console must be protected by a key: it is public, or it holds a login.

    Raises ClientError.
    """
    return not is_local or has_logins(session.properties)


def user_in(properties: Mapping[str, str]) -> str | None:
    """Return the user name in client properties.

    Returns None if they have none, as with a certificate or a token.
    """
    options = parse_jaas(properties.get("sasl.jaas.config", "")) or {}
    return options.get("username") or properties.get("sasl.username")


def has_logins(properties: Mapping[str, str]) -> bool:
    """True if the cluster asks its clients for a name, a token or a certificate."""
    uses_sasl = properties.get("security.protocol", "").upper().startswith("SASL_")
    return uses_sasl or any(name.startswith("ssl.keystore.") for name in properties)


def connect(brokers: Brokers) -> None:
    """Connect to a broker and log in. Raises ClientError."""
    brokers.metadata(())
