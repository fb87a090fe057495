"""The accounts of the people who use the console.

If the cluster requires authentication, people sign in with their own user, and the cluster's ACLs
decide what they see.

The owner of the console can also sign in with the key in the address that `raftlog console` prints.
The key stands for the login in the client properties. If browsers need not sign in, they share one
account, and there is no key.

An account ends when the cluster no longer accepts its login. An open connection proves nothing: it
outlasts a change of the password, and on Apache Kafka even the user. So each check logs in anew.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import TYPE_CHECKING, Final

from raftlog.base.errors import ConfigError
from raftlog.base.text.jaas import user_in
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.properties import has_logins
from raftlog.clients.connection.session import Session

from .cluster import Busy, Cluster, Workers
from .refill import Submitted

if TYPE_CHECKING:
    from raftlog.clients.connection.login import ClientLogin

ACCOUNTS_MAX: Final = 100
IDLE_S_MAX: Final = 12 * 3600.0
CONFIRMED_S: Final = 1.0  # Reading checks the login again after this time.
CONFIRMATION_WAIT_S: Final = 2.0  # A cluster that hangs delays a page by no more than this.
SINGLE_USE_KEY_S: Final = 120.0  # The time for the browser to start.
WITH_PASSWORDS: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
OUTAGES: Final = (Unreachable, Busy)  # These errors sign nobody out.
OWN_LOGIN: Final = ("sasl.jaas.config", "sasl.username", "sasl.password")


@dataclass(frozen=True)
class UserSession(Session):
    """A session that uses the client properties, but logs in as another user."""

    user: str = ""
    password: str = field(default="", repr=False)
    profile: str | None = None  # The name of the cluster in the header of the pages.

    @cached_property
    def login(self) -> ClientLogin | None:
        from raftlog.clients.connection.login import ClientLogin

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
    checked_s: float = field(default_factory=time.monotonic)  # When `check` began.
    check: asyncio.Task[None] | None = None
    refusal: ClientError | None = None  # Why the cluster has refused the login, if it has.
    submitted: Submitted | None = None  # The last form, to fill it again after an error.

    async def confirm(self) -> None:
        """Raise ClientError if the cluster no longer accepts the login, as of a deleted user.

        Otherwise the pages would show what the account has cached.
        """
        is_running = self.check is not None and not self.check.done()
        if not is_running and time.monotonic() - self.checked_s >= CONFIRMED_S:
            self.checked_s = time.monotonic()
            self.check = asyncio.create_task(self._check_login())
        left_s = self.checked_s + CONFIRMATION_WAIT_S - time.monotonic()
        if self.check is not None and left_s > 0:
            await asyncio.wait([self.check], timeout=left_s)
        if self.refusal is not None:
            raise self.refusal.with_traceback(None)

    async def log_in(self) -> None:
        """Log in on a new connection, as each change does first. Raises ClientError."""
        await self.cluster.run(_log_in)

    async def _check_login(self) -> None:
        try:
            await self.log_in()
        except OUTAGES:
            pass
        except ClientError as error:
            self.refusal = error
        else:
            self.refusal = None


class Accounts:
    """All accounts. `key` is None if everybody who reaches the console may use it."""

    def __init__(self, session: Session, workers: Workers, *, key: str | None) -> None:
        """Raises ClientError if the client properties are wrong."""
        self.session = session
        self._workers = workers
        self._key = key
        self._single_use_keys: dict[str, float] = {}  # With the time at which each expires.
        self._properties = session.properties
        self.owner = Account(user_in(self._properties), Cluster(session, workers))
        # By the token in the browser's cookie. The most recently used account is last.
        self._accounts: OrderedDict[str, Account] = OrderedDict()

    @property
    def is_open(self) -> bool:
        """True if browsers need not sign in."""
        return self._key is None and not self.has_passwords

    @property
    def has_key(self) -> bool:
        return self._key is not None

    @property
    def has_passwords(self) -> bool:
        """True if people can sign in with a name and a password."""
        return has_logins(self._properties) and self.mechanism in WITH_PASSWORDS

    @property
    def mechanism(self) -> str:
        """The SASL mechanism in the client properties."""
        # Java's clients use the first name, and librdkafka the second.
        properties = self._properties
        return properties.get("sasl.mechanism") or properties.get("sasl.mechanisms", "")

    def is_own_login(self, user: str) -> bool:
        """True if the client properties, and so the key, need the SCRAM password of this user."""
        return user == self.owner.user and self.mechanism.startswith("SCRAM")

    def account_of(self, token: str | None) -> Account | None:
        """Return the account of a browser's token, or None if the browser must sign in."""
        if self.is_open:
            return self.owner
        account = self._accounts.get(token or "")
        now_s = time.monotonic()
        if account is None or now_s - account.used_s > IDLE_S_MAX:
            self.close(token)
            return None
        account.used_s = now_s
        self._accounts.move_to_end(token or "")
        return account

    def single_use_key(self) -> str | None:
        """Return a key that signs the owner in once, or None if the console has no key.

        It is for the browser's command line, which all users of the machine can read.
        """
        if self._key is None:
            return None
        key = secrets.token_urlsafe(16)
        self._single_use_keys[key] = time.monotonic() + SINGLE_USE_KEY_S
        return key

    def open_with_key(self, key: str) -> str | None:
        """Sign the owner in. Returns the token, None if the key is wrong."""
        is_lasting = self._key is not None and secrets.compare_digest(
            key.encode(), self._key.encode()
        )
        is_single_use = self._single_use_keys.pop(key, 0.0) > time.monotonic()
        return self._add(self.owner) if is_lasting or is_single_use else None

    async def open(self, user: str, password: str) -> str:
        """Sign in with a user of the cluster.

        Returns the token. Raises ClientError if the cluster refuses the login.
        """
        shared = {each.name: getattr(self.session, each.name) for each in fields(Session)}
        session = UserSession(
            **shared, user=user, password=password, profile=getattr(self.session, "profile", None)
        )
        account = Account(user, Cluster(session, self._workers))
        # The cluster checks the password. The account is added only if this login succeeds.
        await account.log_in()
        return self._add(account)

    def close(self, token: str | None) -> None:
        """Sign out."""
        account = self._accounts.pop(token or "", None)
        if account is not None and account is not self.owner:
            account.cluster.close()

    def close_all_of(self, user: str) -> None:
        """Sign out all browsers that have signed in with the password of this user."""
        for token, account in list(self._accounts.items()):
            if account.user == user and account is not self.owner:
                self.close(token)

    def _add(self, account: Account) -> str:
        token = secrets.token_urlsafe()
        self._accounts[token] = account
        while len(self._accounts) > ACCOUNTS_MAX:
            self.close(next(iter(self._accounts)))
        return token


def needs_key(session: Session, *, is_local: bool, hosts: Collection[str] = ()) -> bool:
    """True if the console must be protected by a key: it is public, or it holds a login.

    `hosts` are further names of the console. They make it public, because a proxy serves them.
    Raises ClientError.
    """
    is_shared = any(host.lower() != "localhost" for host in hosts)
    return not is_local or is_shared or has_logins(session.properties)


def _log_in(session: Session) -> None:
    """Connect to a broker and log in. Raises ClientError."""
    with Brokers(session) as brokers:
        brokers.metadata(())
