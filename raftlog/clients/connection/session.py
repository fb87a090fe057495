"""Where a cluster is and how to log in, and the librdkafka clients built from that.

confluent-kafka is imported only when a client is created, so that programs without one start
faster.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.extras import needed_for
from raftlog.base.system import sockets
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text import addresses
from raftlog.base.text.addresses import PROTOCOLS, Server, servers_text

from .deadlines import limited
from .default_address import ADDRESS_DEFAULT, DefaultNode
from .errors import (
    CONFIG_OPTION,
    ClientError,
    InvalidArgument,
    NoLocalCluster,
    Unreachable,
    reason_of,
)
from .known_brokers import Address, KnownBrokers
from .progress import Status

if TYPE_CHECKING:
    from confluent_kafka import Consumer

    from .client_file import ClientFile
    from .login import ClientLogin


BOOTSTRAP_DEFAULT: Final = str(Server(*ADDRESS_DEFAULT))
TIMEOUT_S_DEFAULT: Final = 5.0
# So that one server that does not answer leaves time for the others.
CONNECT_TIMEOUT_S_MAX: Final = 2.0
RETRY_PAUSE_S: Final = 0.1
PATIENCE_SHARE: Final = 0.4
# librdkafka waits half of this between its first connections. Its default of 100 makes each command
# 40 ms slower.
RECONNECT_MS: Final = 20
COORDINATOR_QUERY_MS: Final = 1000
SOCKET_TIMEOUT_S_MAX: Final = 60.0  # librdkafka's default.
CLIENT_ID: Final = "raftlog-cli"
INLINE: Final = "client_config"  # What errors call client properties that are not in a file.


@dataclass(frozen=True)
class Session:
    """Where the cluster is, how long to wait for it, and how to log in.

    The client properties are in the file `config`, or else in `inline_config`.
    """

    bootstrap_servers: str
    timeout_s: float = field(default=TIMEOUT_S_DEFAULT, kw_only=True)
    config: Path | None = field(default=None, kw_only=True)
    inline_config: Mapping[str, str] | None = field(
        default=None, kw_only=True, repr=False, hash=False
    )
    # How the user gives client properties, for advice in errors.
    config_argument: str = field(default=CONFIG_OPTION, kw_only=True)
    # The profile that has named `config`. It may name another file later.
    config_profile: str | None = field(default=None, kw_only=True, compare=False)
    # Only if nothing has named the servers. Copies of a session share it.
    default_node: DefaultNode | None = field(default=None, kw_only=True, compare=False, repr=False)
    # Copies of a session share it.
    known: KnownBrokers = field(
        default_factory=KnownBrokers, kw_only=True, compare=False, repr=False
    )

    def status(self) -> Status:
        """Return the status line that says what the caller is waiting for.

        The command line overrides this method to show the status on the terminal.
        """
        return Status()

    @property
    def patience_s(self) -> float:
        """How long to wait for a node that hangs, if the result is useful without it."""
        return self.timeout_s * PATIENCE_SHARE

    @property
    def properties(self) -> Mapping[str, str]:
        """The client properties. Raises ClientError if their file is wrong."""
        return (self.inline_config or {}) if self._file is None else self._file.properties()

    @property
    def login(self) -> ClientLogin | None:
        """The TLS and SASL settings, as their files have them now.

        None if there are no client properties. Raises ClientError.
        """
        return self._inline_login if self._file is None else self._file.login()

    @cached_property
    def _file(self) -> ClientFile | None:
        if self.config is None:
            return None
        from .client_file import ClientFile

        return ClientFile(self.config, profile=self.config_profile, servers=self.bootstrap_servers)

    @cached_property
    def _inline_login(self) -> ClientLogin | None:
        if not self.inline_config:
            return None
        from raftlog.base.errors import ConfigError

        from .login import ClientLogin

        try:
            return ClientLogin(self.properties)
        except ConfigError as error:
            raise ClientError(f"{INLINE}: {error}") from None

    @cached_property
    def servers(self) -> list[Server]:
        """The bootstrap servers.

        Raises InvalidArgument if one is wrong, or names another security protocol than the client
        properties.
        """
        servers = parse_servers(self.bootstrap_servers)
        protocol = PROTOCOLS[0] if self.login is None else self.login.protocol.name
        other = next(
            (server for server in servers if server.protocol not in (None, protocol)), None
        )
        if other is not None:
            fix = (
                f"with {self.config_argument}, give a file that has it"
                if self.login is None
                else f"change it in {self.config or INLINE}, or leave out the {other.protocol}://"
            )
            raise InvalidArgument(
                f"bootstrap server {other.protocol}://{other} needs "
                f"security.protocol={other.protocol}, but it is {protocol}: {fix}"
            )
        return servers

    @property
    def addresses(self) -> list[Address]:
        """The hosts and ports at which to enter the cluster.

        They are those of `servers`, unless another node stands in for the default address.
        """
        if (node := self._default_node) is None:
            return self._given_addresses
        return [node.address(self.login, patience_s=self.patience_s)]

    @property
    def folder(self) -> Path | None:
        """The directory of the cluster that this session must reach, if no server is named."""
        node = self._default_node
        return node.directory if node is not None and os.path.isdir(node.directory) else None

    @property
    def _default_node(self) -> DefaultNode | None:
        return self.default_node if self._given_addresses == [ADDRESS_DEFAULT] else None

    @property
    def _given_addresses(self) -> list[Address]:
        return [(server.host, server.port) for server in self.servers]

    @property
    def addresses_text(self) -> str:
        """`addresses`, as the bootstrap servers of another client.

        Those that were silent lately are left out. librdkafka would wait for one for seconds.
        """
        given = self.addresses
        answering = [each for each in given if not self.known.was_silent(each, since_s=-math.inf)]
        return servers_text([Server(*each) for each in answering or given])

    def reach(self) -> Address:
        """Return the first bootstrap server that accepts a connection. See `connect`.

        Raises ClientError if it is not of the cluster in `folder`.
        """
        server, connected = self.connect()
        with connected:
            if (folder := self.folder) is not None:
                from .folder_cluster import check_cluster
                from .wire import WireClient

                with WireClient(
                    *server,
                    timeout_s=self.timeout_s,
                    login=self.login,
                    config_argument=self.config_argument,
                    connected=connected,
                ) as client:
                    check_cluster(client, folder)
        return server

    def connect(self) -> tuple[Address, socket.socket]:
        """Return the first bootstrap server that accepts a connection, and that connection.

        Servers that have failed lately are tried last. Raises Unreachable after `timeout_s`, and
        InvalidArgument if a bootstrap server is wrong.
        """
        started = monotonic_s()
        limit_s = limited(self.timeout_s)
        reasons: dict[tuple[str, int], str] = {}
        status = self.status()
        while True:
            for server in self.known.best_first(self.addresses):
                left_s = started + limit_s - monotonic_s()
                timeout_s = max(0.05, min(left_s, CONNECT_TIMEOUT_S_MAX))
                try:
                    connected = sockets.connect(*server, timeout_s=timeout_s)
                    status.clear()
                    return server, connected
                except OSError as error:
                    reasons[server] = _connection_reason(error)
                    if isinstance(error, TimeoutError):
                        self.known.note_failure(server, is_silent=True)

            elapsed_s = monotonic_s() - started
            tried = ", ".join(
                f"{host}:{port} ({reason})" for (host, port), reason in reasons.items()
            )
            if elapsed_s + RETRY_PAUSE_S >= limit_s:
                status.clear()
                problem = f"cluster unreachable after {elapsed_s:.1f} s; tried {tried}"
                if self.bootstrap_servers == BOOTSTRAP_DEFAULT:
                    raise NoLocalCluster(problem)
                raise Unreachable(problem)
            status.show(f"trying for {self.timeout_s:g} s to reach {tried} …")
            time.sleep(RETRY_PAUSE_S)

    def consumer(self, **settings: Any) -> Consumer:
        with needed_for("reading records"):
            from confluent_kafka import Consumer

        self.reach()
        # By default, librdkafka waits for a vanished coordinator until the session expires.
        timeout_ms = round(1000 * min(max(self.timeout_s, TIMEOUT_S_DEFAULT), SOCKET_TIMEOUT_S_MAX))
        failover = {
            "coordinator.query.interval.ms": COORDINATOR_QUERY_MS,
            "socket.timeout.ms": timeout_ms,
            "socket.connection.setup.timeout.ms": timeout_ms,
        }
        return Consumer(self.client_settings() | failover | settings, logger=silent_logger())

    def client_settings(self) -> dict[str, Any]:
        """Return the settings that all librdkafka clients of this session have."""
        security = {} if self.login is None else self.login.librdkafka()
        return {
            "bootstrap.servers": self.addresses_text,
            "client.id": CLIENT_ID,
            # Without a callback, librdkafka prints each lost connection on standard error.
            # Commands report errors themselves.
            "error_cb": lambda _error: None,
            "reconnect.backoff.ms": RECONNECT_MS,
            **security,
        }


def parse_servers(text: str) -> list[Server]:
    """Parse `host:port,host:port`, see `raftlog.base.text.addresses`. Raises InvalidArgument."""
    try:
        return addresses.parse_servers(text)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def _connection_reason(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "no answer"
    return "unknown host" if isinstance(error, socket.gaierror) else reason_of(error)


def silent_logger() -> logging.Logger:
    logger = logging.getLogger("raftlog.librdkafka")
    logger.propagate = False
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())
    return logger
