"""Turns Kafka's client properties into the TLS and SASL settings of a connection.

librdkafka's names, such as `sasl.username` and `ssl.ca.location`, are understood as well. If both
names of a setting are given, Kafka's name wins.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.config.node import KEYS
from raftlog.base.config.security import (
    OAUTHBEARER,
    SASL_MECHANISMS,
    SecurityProtocol,
    SecuritySettings,
)
from raftlog.base.errors import ConfigError
from raftlog.base.text.jaas import jaas_problem, parse_jaas
from raftlog.node.network.peer_login import Login
from raftlog.node.network.security.certificates import TlsContext, tls_context
from raftlog.node.network.security.keystores import read_stores
from raftlog.node.network.security.sasl_client import LoginFailed, SaslClient
from raftlog.node.network.security.tls import tls_problem

if TYPE_CHECKING:
    from raftlog.node.network.security.token_login import TokenClient

# librdkafka's properties, and Kafka's properties that take the same value.
NAMES_OF_LIBRDKAFKA: Final = {
    "ssl.ca.location": "ssl.truststore.location",
    "ssl.ca.pem": "ssl.truststore.certificates",
    "ssl.key.pem": "ssl.keystore.key",
    "ssl.certificate.pem": "ssl.keystore.certificate.chain",
}
# librdkafka's properties that name a file, and Kafka's properties that take its content.
FILES_OF_LIBRDKAFKA: Final = {
    "ssl.key.location": "ssl.keystore.key",
    "ssl.certificate.location": "ssl.keystore.certificate.chain",
}

__all__ = ["ClientLogin", "LoginFailed", "tls_problem"]


class ClientLogin:
    """The TLS and SASL settings of a client."""

    def __init__(self, properties: Mapping[str, str]) -> None:
        """Read the security properties only. Raises ConfigError if a value or a file is wrong."""
        protocol = properties.get("security.protocol", SecurityProtocol.PLAINTEXT.name).upper()
        if protocol not in SecurityProtocol.__members__:
            raise ConfigError(
                f"security.protocol {protocol!r} is not one of "
                f"{', '.join(SecurityProtocol.__members__)}"
            )
        self.protocol = SecurityProtocol[protocol]
        self.file_problem: str | None = None  # Why a newer version of its file can't be used.

        given = {**_of_librdkafka(properties), **properties}
        keys = {
            KEYS[name]: text
            for name, text in given.items()
            if name.startswith(("ssl.", "sasl.oauthbearer.")) and name in KEYS
        }
        self._settings = SecuritySettings(
            **{key.field: key.parse(text) for key, text in keys.items()}
        )
        self.context: ssl.SSLContext | None = (
            tls_context(self._settings, is_server=False) if self.protocol.has_tls else None
        )
        self._sasl = _sasl_client(self._settings, properties) if self.protocol.has_sasl else None

    @property
    def user(self) -> str:
        """The name of a user who logs in with a password, or else ""."""
        sasl = self._sasl
        return sasl.user if isinstance(sasl, SaslClient) and not sasl.is_token else ""

    def log_in(self, request: Callable[[int, Mapping[str, Any]], Any]) -> int:
        """Log in with a function that sends a request and waits for its response.

        Return the lifetime of the session in ms, or 0. Raises LoginFailed.
        """

        async def call(function: Callable[..., Any], *arguments: object) -> Any:
            return function(*arguments)

        if self._sasl is None:
            return 0
        # The steps never suspend, so they need no event loop. With gevent, only one could run.
        try:
            self._sasl.log_in(partial(call, request), call).send(None)
        except StopIteration as end:
            return int(end.value)
        raise AssertionError("a blocking login was suspended")

    def for_peers(self) -> Login:
        """Return the same login for a `PeerConnection`."""
        return Login(
            self._sasl,
            TlsContext(self._settings, is_server=False) if self.protocol.has_tls else None,
        )

    def librdkafka(self) -> dict[str, Any]:
        """Return the same settings with librdkafka's names.

        Raises ConfigError if librdkafka does not support them.
        """
        settings: dict[str, Any] = {"security.protocol": self.protocol.name}
        if isinstance(self._sasl, SaslClient):
            if self._sasl.is_token:
                raise ConfigError("librdkafka can't log in with delegation tokens")
            settings |= {
                "sasl.mechanism": self._sasl.mechanism,
                "sasl.username": self._sasl.user,
                "sasl.password": self._sasl.password,
            }
        elif self._sasl is not None:
            tokens = self._sasl
            settings |= {"sasl.mechanism": OAUTHBEARER, "oauth_cb": lambda _: tokens.fetch()}
        if self.protocol.has_tls:
            settings["ssl.endpoint.identification.algorithm"] = (
                self._settings.ssl_endpoint_identification_algorithm or "none"
            )
            own, trusted = read_stores(self._settings)
            if trusted:
                settings["ssl.ca.pem"] = trusted
            if own:
                settings |= {
                    "ssl.key.pem": own,
                    "ssl.certificate.pem": own,
                    "ssl.key.password": self._settings.ssl_key_password or "",
                }
        return settings


def _of_librdkafka(properties: Mapping[str, str]) -> dict[str, str]:
    """Return the certificates that librdkafka's properties name, with Kafka's names.

    Raises ConfigError if a file can't be read.
    """
    found = {
        java: properties[name] for name, java in NAMES_OF_LIBRDKAFKA.items() if name in properties
    }
    for name, java in FILES_OF_LIBRDKAFKA.items():
        if properties.get(name):
            try:
                found[java] = Path(properties[name]).read_text("ascii", "replace")
            except OSError as error:
                raise ConfigError(f"can't read {properties[name]}: {error.strerror}") from None
    return found


def _sasl_client(
    settings: SecuritySettings, properties: Mapping[str, str]
) -> SaslClient | TokenClient:
    """Return the client for the configured SASL mechanism. Raises ConfigError."""
    mechanism = properties.get("sasl.mechanism") or properties.get("sasl.mechanisms") or "GSSAPI"
    if mechanism not in SASL_MECHANISMS:
        raise ConfigError(
            f"sasl.mechanism {mechanism!r} is not one of {', '.join(SASL_MECHANISMS)}"
        )
    jaas = properties.get("sasl.jaas.config", "")
    problem = jaas_problem(jaas) if jaas else None
    if problem is not None:
        raise ConfigError(f"sasl.jaas.config is wrong. {problem}")
    options = parse_jaas(jaas) or {}
    if mechanism == OAUTHBEARER:
        # Its imports take time, and few clients need it.
        from raftlog.node.network.security.token_login import TokenClient

        return TokenClient(settings, options)

    user = options.get("username") or properties.get("sasl.username")
    password = options.get("password") or properties.get("sasl.password")
    if not (user and password):
        raise ConfigError("sasl.jaas.config has no username and password")
    return SaslClient(
        mechanism, user, password, is_token=options.get("tokenauth", "").lower() == "true"
    )
