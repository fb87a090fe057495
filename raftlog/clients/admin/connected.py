"""The base of each family of `Admin`'s methods: the connections to one cluster."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from types import FunctionType
from typing import Final, Self
from weakref import WeakValueDictionary

from raftlog.base.text.passwords import remember_secrets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.default_cluster import (
    cluster_of_call,
    default_kit_servers,
    default_node_for,
    kit_servers,
    servers_of_test,
)
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.program_warnings import warn_program
from raftlog.clients.connection.session import INLINE, TIMEOUT_S_DEFAULT, Session, parse_servers

from .checked_calls import seconds_of, with_checks

TIMEOUT_S_MAX: Final = 1_000_000  # Requests have it in milliseconds, in 32 bits.

# The clients that were created without an address. The key is `id`: a subclass may be unhashable.
_default_clients: Final[WeakValueDictionary[int, Connected]] = WeakValueDictionary()


class _Default:
    """The cluster that a client without an address has found, and a test's replacement for it."""

    def __init__(self, session: Session, *, has_config: bool) -> None:
        self.session = session
        self.has_config = has_config  # True if the client has the argument `client_config`.
        self.replacement: str | None = None
        self.lock = threading.RLock()

    def __getstate__(self) -> tuple[Session, bool, str | None]:
        """Leave out the lock and the session's cached TLS context, which can't be pickled."""
        return replace(self.session), self.has_config, self.replacement

    def __setstate__(self, state: tuple[Session, bool, str | None]) -> None:
        self.session, self.has_config, self.replacement = state
        self.lock = threading.RLock()


class Connected:
    """Connects when a method first needs it, and keeps its connections until `close`.

    Threads may share it. Each connection carries one request at a time.
    """

    _default: _Default | None = None
    _on_warning: Callable[[str], None] | None = None

    def __init__(
        self,
        bootstrap_servers: str | Iterable[str] | None = None,
        *,
        client_config: str | os.PathLike[str] | Mapping[str, str | int | bool] | None = None,
        timeout_s: float = TIMEOUT_S_DEFAULT,
    ) -> None:
        """Check the arguments. The first method that needs a connection opens it.

        Any method can raise `InvalidArgument`, `NotAuthorized` or `Unreachable`. Its own
        description lists only its more specific errors.

        Args:
            bootstrap_servers: Addresses such as `"host:9092,other:9092"`, or a list of them. The
                default is the cluster that the commands use: that of the client properties, of
                KAFKA_BOOTSTRAP_SERVERS or of the current profile, or else 127.0.0.1:9092. If
                `raftlog up` runs there, its other nodes stand in for that one.
            client_config: Kafka's client properties for TLS and the login, as the path of a file or
                as a mapping. Both Java's and librdkafka's names are understood.
            timeout_s: The limit for each wait for the cluster.

        Raises:
            InvalidArgument: An argument is not valid, or the file can't be read.
        """
        if not isinstance(client_config, str | os.PathLike | Mapping | None):
            raise InvalidArgument(
                "client_config must be the path of a file or a mapping, "
                f"not {type(client_config).__name__}"
            )
        has_config = client_config is not None
        try:
            servers, client_config = cluster_of_call(bootstrap_servers, client_config)
        except ClientError as error:
            raise InvalidArgument(str(error)) from None
        session = Session(
            str(_servers_of(servers)),
            timeout_s=seconds_of(timeout_s, "timeout_s", minimum=0.001, maximum=TIMEOUT_S_MAX),
            config=None if isinstance(client_config, Mapping | None) else Path(client_config),
            inline_config=_properties_of(client_config)
            if isinstance(client_config, Mapping)
            else None,
            config_argument=INLINE,
            default_node=default_node_for(servers),
        )
        # Read the properties now, so that a bad file fails here and not in the first method.
        try:
            remember_secrets(session.properties)
        except ClientError as error:
            raise InvalidArgument(str(error)) from None
        self._use(session)
        if bootstrap_servers is None:
            self._default = _Default(session, has_config=has_config)
            _default_clients[id(self)] = self

    def __init_subclass__(cls) -> None:
        """Add the common checks to the public methods of a family."""
        for name, member in list(vars(cls).items()):
            if (
                isinstance(member, FunctionType)
                and not name.startswith("_")
                and cls.__module__.startswith("raftlog.")
            ):
                setattr(cls, name, with_checks(member, _follow_test))

    def _use(self, session: Session, brokers: Brokers | None = None) -> None:
        self._session = session
        self._brokers = brokers or Brokers(session)

    def _warn(self, text: str) -> None:
        (self._on_warning or warn_program)(text)

    def close(self) -> None:
        """Close all connections. A later call opens new ones."""
        self._brokers.close()

    def __repr__(self) -> str:
        """Name the cluster. The client properties are left out, because they may have passwords."""
        session = self._session
        return (
            f"{type(self).__name__}({session.bootstrap_servers!r}, timeout_s={session.timeout_s:g})"
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def redirect_default_clients() -> None:
    """Move each client without an address to the running test's cluster, or back after the test."""
    for reference in _default_clients.valuerefs():
        if (client := reference()) is not None:
            _follow_test(client)


def _follow_test(client: Connected) -> None:
    """Move a client without an address to the cluster that a test has made the default, or back."""
    default = client._default
    if default is None or not (kit_servers or default.replacement):
        return
    with default.lock:
        session = default.session
        servers = servers_of_test()
        # A user's own fixture only sets the variables. A test may also use two clusters that way.
        if not (servers or default.has_config or session.bootstrap_servers in kit_servers):
            servers = default_kit_servers()
        if servers == session.bootstrap_servers:
            servers = None
        if servers == default.replacement:
            return
        default.replacement = servers  # Set it first, because `close` calls this function.
        if servers is not None:
            session = Session(servers, timeout_s=session.timeout_s, config_argument=INLINE)
        try:
            client.close()
        finally:
            client._use(session)


def _servers_of(given: str | Iterable[str]) -> str:
    """Return the addresses, separated by commas. Raises InvalidArgument."""
    servers = [given] if isinstance(given, str) or not isinstance(given, Iterable) else list(given)
    if not all(isinstance(server, str) for server in servers):
        raise InvalidArgument(
            "bootstrap_servers must be a string such as 'host:9092,other:9092', "
            f"or a list of strings, not {given!r}"
        )
    text = ",".join(servers)
    parse_servers(text)
    return text


def _properties_of(given: Mapping[str, str | int | bool]) -> dict[str, str]:
    """Return the properties as a file would have them. Raises InvalidArgument."""
    from raftlog.clients.connection.properties import checked_properties

    for name, value in given.items():
        if not isinstance(name, str) or not isinstance(value, (str, int, os.PathLike)):
            raise InvalidArgument(
                f"{INLINE}: {name!r} must be a string with a string, "
                f"a number or a bool as its value, not {type(value).__name__}"
            )
    try:
        return checked_properties(
            {
                name: str(value).lower() if isinstance(value, bool) else str(value)
                for name, value in given.items()
            },
            source=INLINE,
        )
    except ClientError as error:
        raise InvalidArgument(str(error)) from None


def connect[Family: Connected](
    family: type[Family], to: Session | Brokers, *, warn: Callable[[str], None] | None = None
) -> Family:
    """Return a family of methods for a session, or on connections that are open already.

    A tool imports only the families that it needs. `warn` gets the warnings about ACLs, quotas and
    configs, which a program gets as RuntimeWarning.
    """
    admin = family.__new__(family)
    admin._on_warning = warn
    if isinstance(to, Brokers):
        admin._use(to.session, to)
    else:
        admin._use(to)
    return admin
