"""Makes each new connection pass the TLS handshake and the login before it is served."""

from __future__ import annotations

import asyncio
import logging
import ssl
from typing import Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.extras import needed_for
from raftlog.base.protocol.principals import Principal
from raftlog.node.core.security.certificate_names import CertificateNames
from raftlog.node.network.connection import ServerConnection
from raftlog.node.network.security.certificates import TlsContext
from raftlog.node.network.security.login_turns import LoginTurns
from raftlog.node.network.security.sasl import Metadata, WallTime
from raftlog.node.network.security.tls import TlsTransport, tls_problem
from raftlog.node.network.session import Logins, OnRefused

HANDSHAKE_MS_MAX: Final = 20_000

_log = logging.getLogger(__name__)


class Gate:
    """The TLS and SASL authentication of one listener."""

    def __init__(
        self,
        settings: Settings,
        listener: str,
        metadata: Metadata,
        on_refused: OnRefused,
        wall_ms: WallTime,
    ) -> None:
        """`on_refused` gets the address of each client that is refused, and the reason.

        Raises ConfigError if the settings or their files are wrong.
        """
        self._listener = listener
        protocol = settings.protocol_of(listener)
        listener_settings = settings.for_listener(listener)
        self._tls = TlsContext(listener_settings, is_server=True) if protocol.has_tls else None
        if (
            protocol.has_tls
            and not protocol.has_sasl
            and listener_settings.ssl_client_auth != "none"
        ):
            with needed_for("a login by client certificate"):
                import cryptography  # noqa: F401
        self._names = CertificateNames(listener_settings.ssl_principal_mapping_rules)
        self._logins: Logins | None = None
        if protocol.has_sasl:
            self._logins = Logins(settings, listener, metadata, on_refused, wall_ms)
        self._on_refused = on_refused
        self._turns = LoginTurns()
        self._handshakes = BackgroundTasks()

    def reconfigure(self, settings: Settings) -> None:
        """Apply changed certificates and users to new connections.

        Raises ConfigError if the settings of logins are wrong.
        """
        if self._tls is not None:
            self._tls.reconfigure(settings.for_listener(self._listener))
        if self._logins is not None:
            self._logins.reconfigure(settings)

    def admit(self, connection: ServerConnection) -> None:
        """Start the TLS handshake and the login of a new connection, as far as they apply."""
        if self._logins is not None:
            self._logins.begin(connection, self._turns)
        if self._tls is not None:
            tls = self._tls
            encryption = connection.start_tls(self._turns)
            self._turns.take(
                lambda: self._handshakes.spawn(self._encrypt(connection, encryption, tls))
            )

    async def _encrypt(
        self, connection: ServerConnection, encryption: TlsTransport, tls: TlsContext
    ) -> None:
        try:
            async with asyncio.timeout(HANDSHAKE_MS_MAX / 1000):
                await encryption.shake_hands(await tls.current(), None)
            # With SASL, the login sets the user. Without it, the client's certificate does.
            problem = None if self._logins is not None else self._set_user(connection)
        except TimeoutError:
            problem = f"no TLS handshake within {HANDSHAKE_MS_MAX} ms"
        except ssl.SSLError as error:
            problem = f"the TLS handshake failed: {tls_problem(error)}"
        except OSError as error:
            _log.debug("%s was lost during the TLS handshake: %s", connection.peer, error)
            connection.abort()
            return
        if problem is None:
            connection.proceed()
        else:
            self._on_refused(connection.peer, problem)
            connection.close()

    def _set_user(self, connection: ServerConnection) -> str | None:
        """Set the connection's principal from the client's certificate, if there is one.

        Return the reason to refuse the client, or None.
        """
        certificate = connection.peer_certificate()
        if certificate is None:
            return None
        # Its import takes 50 ms, and only client certificates need it.
        from cryptography import x509

        name = x509.load_der_x509_certificate(certificate).subject.rfc4514_string()
        user = self._names.user(name)
        if user is None:
            return f"no rule of ssl.principal.mapping.rules matches {name!r}"
        connection.principal = Principal("User", user)
        return None
