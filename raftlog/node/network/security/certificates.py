"""TLS for listeners and for connections to other nodes.

A renewed certificate is used from the next connection on.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import os
import ssl
import tempfile
from collections import deque
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.config.security import HTTPS, SecuritySettings, check_mechanisms
from raftlog.base.errors import ConfigError, file_error
from raftlog.base.system.files import open_file
from raftlog.node.network.security.keystores import Stores, certificates_in, read_apart, read_stores

CLIENT_AUTH: Final = {
    "required": ssl.CERT_REQUIRED,
    "requested": ssl.CERT_OPTIONAL,
    "none": ssl.CERT_NONE,
}
VERSIONS: Final = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}
NO_CHECK_TIME: Final = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name.
NAME_MISMATCHES: Final = (62, 64)  # OpenSSL's codes for a wrong host name, and for a wrong address.
# The pause before unusable settings or files are tried again. A change to them ends the pause.
RETRY_PAUSE_MS: Final = 10_000

_log = logging.getLogger(__name__)
_logged: deque[tuple[tuple[object, ...], str]] = deque(maxlen=100)


class TlsContext:
    """The TLS context of one listener, or of this node's own connections to one.

    It follows changes of the settings and the files.
    """

    def __init__(self, settings: SecuritySettings, *, is_server: bool) -> None:
        """`settings` are those of the listener.

        Raises ConfigError if they or the files are wrong.
        """
        self._settings = settings
        self._is_server = is_server
        # The settings and file versions of the latest attempt to load the context.
        self._tried_sources = tls_sources(self._settings)
        self._context = tls_context(settings, is_server=is_server)
        self._problem = ""  # Why the newest sources can't be used.
        self._tried_s = 0.0
        self._loading: asyncio.Future[None] | None = None
        self._follows_changes = True

    def pinned(self) -> TlsContext:
        """Return a copy that keeps the present context, and never looks at a file. Thread-safe."""
        pinned = copy.copy(self)
        pinned._loading = None
        pinned._follows_changes = False
        return pinned

    def reconfigure(self, settings: SecuritySettings) -> None:
        """Use these settings from the next connection on.

        Does nothing if those of TLS are the same.
        """
        self._settings = settings
        self._reload_if_needed()

    async def current(self) -> ssl.SSLContext:
        """Return the context for a new connection.

        While the new settings or files can't be used, it is still the old one.
        """
        self._reload_if_needed()
        if self._loading is not None:
            # The reload is shared, so one cancelled connection must not cancel it.
            await asyncio.shield(self._loading)
        return self._context

    def _reload_if_needed(self) -> None:
        """Start a reload if the settings or files have changed, or if a retry is due."""
        if self._loading is not None or not self._follows_changes:
            return
        is_due = (
            self._problem
            and asyncio.get_running_loop().time() - self._tried_s >= RETRY_PAUSE_MS / 1000
        )
        if is_due or tls_sources(self._settings) != self._tried_sources:
            self._loading = asyncio.ensure_future(self._load())

    async def _load(self) -> None:
        try:
            await self._load_once()
            while (
                tls_sources(self._settings) != self._tried_sources
            ):  # They have changed meanwhile.
                await self._load_once()
        finally:
            self._loading = None

    async def _load_once(self) -> None:
        settings = self._settings
        self._tried_sources = tls_sources(self._settings)
        try:
            self._context = await asyncio.get_running_loop().run_in_executor(
                None, _load_off_loop, settings, self._is_server
            )
        except Exception as error:  # After any error, connections go on with the old context.
            self._problem = (
                str(error) if isinstance(error, ConfigError) else f"{type(error).__name__}: {error}"
            )
            _log_once(
                self._tried_sources,
                logging.ERROR,
                f"still using the old certificates, and trying again: {self._problem}",
            )
        else:
            self._problem = ""
            _log_once(
                self._tried_sources,
                logging.INFO,
                f"loaded the new certificates from {', '.join(_files(settings)) or 'the settings'}",
            )
        self._tried_s = asyncio.get_running_loop().time()


def tls_sources(settings: SecuritySettings) -> tuple[object, ...]:
    """Return the settings of TLS and the versions of their files."""
    return (settings.of_tls(), *map(_file_version, _files(settings)))


def _log_once(sources: tuple[object, ...], level: int, message: str) -> None:
    """Log a message only once for the same settings and files.

    A node has several contexts with the same sources: one for each listener, and one for each kind
    of outgoing connection.
    """
    if (sources, message) not in _logged:
        _logged.append((sources, message))
        _log.log(level, "%s", message)


def _files(settings: SecuritySettings) -> list[str]:
    return [
        path for path in (settings.ssl_keystore_location, settings.ssl_truststore_location) if path
    ]


def _file_version(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return None
    return status.st_mtime_ns, status.st_ino


def _load_off_loop(settings: SecuritySettings, is_server: bool) -> ssl.SSLContext:
    return tls_context(settings, is_server=is_server, stores=read_apart(settings))


def check_listeners(before: Settings, after: Settings) -> None:
    """Check the SASL mechanisms and the changed TLS settings of the listeners in `after`.

    Raises ConfigError if a listener can't use them. This takes time: call it in a thread.
    """
    for listener in (endpoint.listener for endpoint in after.endpoints):
        own = after.for_listener(listener)
        protocol = after.protocol_of(listener)
        if protocol.has_sasl:
            check_mechanisms(listener, own.sasl_enabled_mechanisms)
            _check_mechanism_of_nodes(before, after, listener)
        if protocol.has_tls and own.of_tls() != before.for_listener(listener).of_tls():
            try:
                _load_off_loop(own, True)
            except ConfigError as error:
                raise ConfigError(f"listener {listener}: {error}") from None


def _check_mechanism_of_nodes(before: Settings, after: Settings, listener: str) -> None:
    """Raise ConfigError if a listener would stop offering the mechanism with which nodes log in."""
    if listener in after.controller_listener_names:
        mechanism = after.sasl_mechanism_controller_protocol
    elif listener == after.inter_broker_listener_name:
        mechanism = after.sasl_mechanism_inter_broker_protocol
    else:
        return
    offered = before.for_listener(listener).sasl_enabled_mechanisms
    if mechanism in set(offered) - set(after.for_listener(listener).sasl_enabled_mechanisms):
        raise ConfigError(
            f"listener {listener}: 'sasl.enabled.mechanisms' must keep {mechanism}, "
            "because the nodes log in to each other with it"
        )


def tls_context(
    settings: SecuritySettings, *, is_server: bool, stores: Stores | None = None
) -> ssl.SSLContext:
    """Return a new context. `stores` has the keys and certificates if they are read already.

    Raises ConfigError if the settings or the files are wrong.
    """
    own, trusted = stores or read_stores(settings)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.options |= ssl.OP_NO_RENEGOTIATION
    # As in Java, every certificate in the truststore is trusted.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    versions = [VERSIONS[name] for name in settings.ssl_enabled_protocols or ["TLSv1.3"]]
    context.minimum_version = min(versions)
    context.maximum_version = max(versions)
    if is_server:
        context.verify_mode = CLIENT_AUTH[settings.ssl_client_auth]
    else:
        context.check_hostname = settings.ssl_endpoint_identification_algorithm.lower() == HTTPS
    if own:
        _load_chain(context, own, settings)
    elif is_server:
        raise ConfigError(
            "a listener with TLS needs 'ssl.keystore.location', "
            "or 'ssl.keystore.key' and 'ssl.keystore.certificate.chain'"
        )
    if trusted:
        try:
            context.load_verify_locations(cadata=trusted)
        except (ssl.SSLError, TypeError, ValueError) as error:
            where = (
                "'ssl.truststore.certificates'"
                if settings.ssl_truststore_certificates
                else settings.ssl_truststore_location
            )
            raise ConfigError(
                f"can't use the trusted certificates in {where}: "
                f"{getattr(error, 'reason', None) or error}"
            ) from None
    elif not is_server:
        context.load_default_certs()
    elif context.verify_mode != ssl.CERT_NONE:
        # Anybody can get a certificate from one of the system's authorities.
        raise ConfigError(
            f"'ssl.client.auth={settings.ssl_client_auth}' needs the authority of the clients' "
            "certificates in 'ssl.truststore.location' or 'ssl.truststore.certificates'"
        )
    return context


class OwnCertificate:
    """The certificate of a listener, as a client sees it.

    It is examined with in-memory handshakes, so OpenSSL's own rules for names and wildcards apply.
    """

    def __init__(self, settings: SecuritySettings, stores: Stores | None = None) -> None:
        """Raises ConfigError if the settings or the files are wrong. See `tls_context`."""
        stores = stores or read_stores(settings)
        self._server = tls_context(settings, is_server=True, stores=stores)
        self._server.verify_mode = ssl.CERT_NONE
        self._client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | NO_CHECK_TIME
        self._client.load_verify_locations(cadata=certificates_in(stores.own))

    def fields(self) -> dict[str, Any]:
        """Return what `ssl` tells about the certificate.

        Empty if it can't be used for a server at all.
        """
        try:
            return self._shake_hands(None)
        except ssl.SSLError:
            return {}

    def is_wrong_for(self, host: str) -> bool:
        """True if the certificate fails a client's host name verification for `host`."""
        try:
            self._shake_hands(host)
        except ssl.SSLCertVerificationError as error:
            return error.verify_code in NAME_MISMATCHES
        except ssl.SSLError, ValueError:
            pass
        return False

    def _shake_hands(self, host: str | None) -> dict[str, Any]:
        self._client.check_hostname = host is not None
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        client = self._client.wrap_bio(to_client, to_server, server_hostname=host)
        server = self._server.wrap_bio(to_server, to_client, server_side=True)
        for end in (client, server) * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        return dict(client.getpeercert() or {})


def _load_chain(context: ssl.SSLContext, pem: str, settings: SecuritySettings) -> None:
    """Load a private key and its certificates into a context.

    `ssl` reads them only from a file, so they pass through a temporary one that other users can't
    read.
    """
    where = (
        "'ssl.keystore.key' and 'ssl.keystore.certificate.chain'"
        if settings.ssl_keystore_key
        else settings.ssl_keystore_location
    )
    try:
        # Windows can't open a NamedTemporaryFile a second time.
        with tempfile.TemporaryDirectory() as directory:
            with open(f"{directory}/key.pem", "wb", opener=open_file) as file:
                file.write(pem.encode())
            context.load_cert_chain(file.name, password=settings.ssl_key_password or "")
    except (ssl.SSLError, ValueError, TypeError) as error:
        reason = getattr(error, "reason", None) or error
        raise ConfigError(
            f"can't use the private key and certificate in {where} with 'ssl.key.password': "
            f"{reason}"
        ) from None
    except OSError as error:
        raise file_error(
            f"can't load the private key and certificate in {where} through a temporary file", error
        ) from None
