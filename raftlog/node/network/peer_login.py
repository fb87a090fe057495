"""How this node authenticates to another node's listener: the TLS handshake and the login."""

from __future__ import annotations

import copy
import ssl
from typing import TYPE_CHECKING, Self

from raftlog.base.config.node import Settings
from raftlog.base.config.security import OAUTHBEARER, SASL_MECHANISMS
from raftlog.base.errors import ConfigError
from raftlog.base.text.jaas import parse_jaas
from raftlog.node.core.security.scram import MECHANISMS as SCRAM
from raftlog.node.network.frame_connection import FrameConnection
from raftlog.node.network.security.certificates import TlsContext
from raftlog.node.network.security.login_turns import LoginTurns
from raftlog.node.network.security.sasl_client import Ask, LoginFailed, SaslClient
from raftlog.node.network.security.tls import tls_problem

if TYPE_CHECKING:
    from raftlog.node.network.security.token_login import TokenClient


class Login:
    """The client's credentials for a listener: TLS, SASL, both or neither."""

    def __init__(
        self, sasl: SaslClient | TokenClient | None = None, tls: TlsContext | None = None
    ) -> None:
        self._sasl = sasl
        self._tls = tls
        self._turns = LoginTurns()
        self.cluster_id: str | None = None  # The cluster to which the other nodes must belong.

    def for_other_loop(self) -> Self:
        """Return a copy with the present credentials, for another thread's loop. Thread-safe."""
        login = copy.copy(self)
        login._sasl = copy.copy(self._sasl)
        login._tls = None if self._tls is None else self._tls.pinned()
        login._turns = LoginTurns()
        return login

    async def encrypt(self, connection: FrameConnection, host: str) -> None:
        """Make the TLS handshake, if the listener has TLS.

        Raises LoginFailed, and OSError if the connection is lost.
        """
        if self._tls is None:
            return
        try:
            await connection.start_tls(self._turns).shake_hands(await self._tls.current(), host)
        except ssl.SSLError as error:
            raise LoginFailed(f"the TLS handshake failed: {tls_problem(error)}") from error
        connection.proceed()

    async def log_in(self, ask: Ask) -> int:
        """Log in with requests that `ask` sends.

        Return the time until this must be repeated, in ms, or 0. Raises LoginFailed.
        """
        return 0 if self._sasl is None else await self._sasl.log_in(ask)


class PeerLogin(Login):
    """The login of this node to one listener of other nodes.

    It uses this node's own settings for the listener of that name.
    """

    def __init__(self, settings: Settings, listener: str) -> None:
        """Raises ConfigError if the settings or their files are wrong."""
        self._listener = listener
        protocol = settings.protocol_of(listener)
        sasl = _own_login(settings, listener) if protocol.has_sasl else None
        tls = None
        if protocol.has_tls:
            tls = TlsContext(settings.for_listener(listener), is_server=False)
        super().__init__(sasl, tls)

    def reconfigure(self, settings: Settings) -> None:
        """Use changed certificates and passwords for the next connections.

        Raises ConfigError if there is no password any more.
        """
        if self._tls is not None:
            self._tls.reconfigure(settings.for_listener(self._listener))
        if isinstance(self._sasl, SaslClient):  # The settings of tokens can't change at run time.
            self._sasl = _own_login(settings, self._listener)


def _own_login(settings: Settings, listener: str) -> SaslClient | TokenClient:
    """Return this node's login to a listener of other nodes.

    Raises ConfigError if its settings are missing.
    """
    is_controller = listener in settings.controller_listener_names
    if is_controller:
        setting = "sasl.mechanism.controller.protocol"
        mechanism = settings.sasl_mechanism_controller_protocol
    else:
        setting = "sasl.mechanism.inter.broker.protocol"
        mechanism = settings.sasl_mechanism_inter_broker_protocol
    if mechanism not in SASL_MECHANISMS:
        raise ConfigError(
            f"listener {listener}: {setting!r} must be one of {', '.join(SASL_MECHANISMS)}, "
            f"not {mechanism}"
        )
    if is_controller and settings.is_controller and mechanism in SCRAM:
        raise ConfigError(
            f"listener {listener}: controllers can't use {mechanism} with each other, "
            "because its users are in the metadata log, "
            "which they can read only together. Use PLAIN, or SSL with 'ssl.client.auth=required'"
        )
    own = settings.for_listener(listener, mechanism)
    options = parse_jaas(own.sasl_jaas_config or "") or {}
    if mechanism == OAUTHBEARER:
        # Its imports take time, and only these listeners need it.
        from raftlog.node.network.security.token_login import TokenClient

        return TokenClient(own, options)
    if not options.get("username") or not options.get("password"):
        name = f"listener.name.{listener.lower()}.{mechanism.lower()}.sasl.jaas.config"
        raise ConfigError(f"{name!r} needs the username and password with which this node logs in")
    return SaslClient(mechanism, options["username"], options["password"])
