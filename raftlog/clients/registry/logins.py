"""HTTP Basic authentication with the names and passwords of the cluster's users.

The registry checks a password by logging in to the cluster with it. It then uses that connection to
ask what the user may do.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from starlette.requests import Request

from raftlog.base.config.security import OAUTHBEARER, REGISTRY_ACLS, SecurityProtocol
from raftlog.base.errors import ConfigError, RaftlogError
from raftlog.clients.connection.login import ClientLogin
from raftlog.clients.registry import errors
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.permissions import Permissions
from raftlog.clients.registry.topic import CLIENT_ID, TIMEOUT_MS, Topic, operations_on
from raftlog.node.network.peers import PeerConnection, PeerRefused, PeerUnreachable
from raftlog.node.network.servers import connect

REMEMBERED_S: Final = 3.0  # A deletion or a new password takes effect after this time.
REMEMBERED_MAX: Final = 1000
CONNECTIONS_MAX: Final = 100  # The connections with which users' permissions are checked.
AT_ONCE_MAX: Final = 4  # Concurrent logins. Each costs the cluster some milliseconds.
SETTING_S: Final = 1.0  # How long the cluster's setting REGISTRY_ACLS is cached.
# How long to wait if the cluster does not return that setting. It may log each refusal.
SETTING_MISSING_S: Final = 30.0
# The properties with the registry's own credentials.
OWN_CREDENTIALS: Final = ("sasl.jaas.config", "sasl.username", "sasl.password")


def admitting_only(password: str) -> Callable[[Request], Awaitable[Permissions]]:
    """Return the check for a private registry, whose only client is its own process."""

    async def admit(request: Request) -> Permissions:
        _, given = _credentials(request)
        if not secrets.compare_digest(given.encode(), password.encode()):
            raise RegistryError(errors.UNAUTHORIZED, "Unauthorized")
        return Permissions()

    return admit


def _credentials(request: Request) -> tuple[str, str]:
    """Return the user and the password of a request. Raises RegistryError."""
    kind, _, encoded = request.headers.get("authorization", "").partition(" ")
    try:
        user, _, password = base64.b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:
        user = password = ""
    if kind.lower() != "basic" or not user or not password:
        raise RegistryError(errors.UNAUTHORIZED, "Unauthorized")
    return user, password


class Logins:
    """Authenticates requests, and caches successful logins."""

    def __init__(
        self, servers: str, properties: Mapping[str, str], topic: Topic, *, acls: bool | None = None
    ) -> None:
        """Raise ConfigError if users can't log in with the mechanism in `properties`.

        `properties` are the registry's own client properties. `acls` says whether the ACLs are
        enforced. With None they are, unless the cluster's setting is false.
        """
        if (properties.get("sasl.mechanism") or properties.get("sasl.mechanisms")) == OAUTHBEARER:
            raise ConfigError(
                "the registry checks names and passwords: let it log in with SCRAM or PLAIN, "
                "not OAUTHBEARER"
            )
        self._servers = servers
        self._properties = {
            name: value for name, value in properties.items() if name not in OWN_CREDENTIALS
        }
        self._topic = topic
        self._salt = secrets.token_bytes(16)
        # The key of both dicts is the salted digest of a user name and password.
        self._valid_until_s: dict[bytes, float] = {}
        self._connections: dict[bytes, PeerConnection] = {}
        self._login_slots = asyncio.Semaphore(AT_ONCE_MAX)
        self._uses_acls = acls is not False
        self._setting_ends_s = 0.0 if acls is None else float("inf")

    def close(self) -> None:
        while self._connections:
            _, connection = self._connections.popitem()
            connection.close()

    async def admit(self, request: Request) -> Permissions:
        """Return what the user of a request may do.

        Raises RegistryError for a wrong login, and if the cluster does not answer.
        """
        user, password = _credentials(request)
        digest = hashlib.sha256(self._salt + f"{user}:{password}".encode()).digest()
        if not self._is_remembered(digest):
            async with self._login_slots:
                if not self._is_remembered(digest):  # Another request may have logged in meanwhile.
                    await self._log_in(digest, user, password)
        await self._read_setting()
        return Permissions(
            partial(self._operations, digest, user, password) if self._uses_acls else None,
            own_topic=self._topic.name,
        )

    def _is_remembered(self, digest: bytes) -> bool:
        return self._valid_until_s.get(digest, 0.0) > asyncio.get_running_loop().time()

    async def _read_setting(self) -> None:
        """Refresh whether ACLs are enforced. Keep the last value if the cluster does not answer."""
        now_s = asyncio.get_running_loop().time
        if self._setting_ends_s > now_s():
            return
        try:
            # The first read has no short timeout, because there is no earlier value to use.
            async with asyncio.timeout(SETTING_S if self._setting_ends_s else None):
                value = await self._topic.broker_setting(REGISTRY_ACLS)
        except RaftlogError, TimeoutError:
            self._setting_ends_s = now_s() + SETTING_S
        else:
            # The value is None on Apache Kafka, which has no such setting.
            self._uses_acls = (value or "").lower() != "false"
            self._setting_ends_s = now_s() + (SETTING_MISSING_S if value is None else SETTING_S)

    def _best_servers(self) -> str:
        """Put the topic's leader first: a bootstrap server may be cut off, or may have vanished."""
        servers = [self._topic.leader_address, *self._servers.split(",")]
        return ",".join(dict.fromkeys(server for server in servers if server))

    async def _log_in(self, digest: bytes, user: str, password: str) -> PeerConnection:
        """Check a password with a new connection, and return an open connection of the user."""
        try:
            login = ClientLogin(
                {**self._properties, "sasl.username": user, "sasl.password": password}
            ).for_peers()
            opened = await connect(
                self._best_servers(), client_id=CLIENT_ID, timeout_ms=TIMEOUT_MS, login=login
            )
        except PeerRefused, ConfigError:
            self._valid_until_s.pop(digest, None)
            raise RegistryError(errors.UNAUTHORIZED, "Unauthorized") from None
        except RaftlogError as error:
            raise RegistryError(
                errors.STORE_FAILED, f"The login can't be checked: {error}"
            ) from None

        self._valid_until_s[digest] = asyncio.get_running_loop().time() + REMEMBERED_S
        while len(self._valid_until_s) > REMEMBERED_MAX:
            del self._valid_until_s[next(iter(self._valid_until_s))]

        # Prefer the user's existing connection, because other requests may be using it.
        kept = self._connections.pop(digest, opened)
        if kept.closed:
            kept = opened
        if kept is not opened:
            opened.close()
        self._connections[digest] = kept
        while len(self._connections) > CONNECTIONS_MAX:
            self._connections.pop(next(iter(self._connections))).close()
        return kept

    async def _operations(
        self, digest: bytes, user: str, password: str, topics: Sequence[str]
    ) -> Mapping[str, int]:
        """Ask the cluster which operations the user may do on topics.

        The result is not cached, so a change of the ACLs takes effect at once.
        """
        try:
            known = self._connections.get(digest)
            if known is not None and not known.closed:
                try:
                    return await operations_on(known, topics)
                except PeerUnreachable:
                    known.close()
            async with self._login_slots:
                opened = await self._log_in(digest, user, password)
            return await operations_on(opened, topics)
        except RegistryError:
            raise
        except RaftlogError as error:
            raise RegistryError(
                errors.STORE_FAILED, f"The user's rights can't be checked: {error}"
            ) from None


def needs_login(properties: Mapping[str, str]) -> bool:
    """True if the cluster has users with passwords."""
    protocol = properties.get("security.protocol", "").upper()
    return protocol in SecurityProtocol.__members__ and SecurityProtocol[protocol].has_sasl
