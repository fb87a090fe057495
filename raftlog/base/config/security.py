"""The settings that protect connections: the security protocol of each listener, TLS and SASL.

Each of them can be set for one listener: `listener.name.external.ssl.keystore.location`. See
`Settings.for_listener`.
Source: https://kafka.apache.org/documentation/#security
"""

# ruff: noqa: RUF009 - `setting` makes a field of a dataclass.

from __future__ import annotations

import enum
from dataclasses import dataclass, fields
from typing import Final

from raftlog.base.config.fields import SettingFields
from raftlog.base.config.types import ConfigType, Long, UpdateMode, setting
from raftlog.base.errors import ConfigError
from raftlog.base.text.jaas import jaas_problem

PER_BROKER: Final = UpdateMode.PER_BROKER
PASSWORD: Final = ConfigType.PASSWORD
# Every user may read this setting.
REGISTRY_ACLS: Final = "schema.registry.acls.enable"
OAUTHBEARER: Final = "OAUTHBEARER"
SASL_MECHANISMS: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", OAUTHBEARER)
STORE_TYPES: Final = ("JKS", "PKCS12", "PEM")
HTTPS: Final = "https"


class SecurityProtocol(enum.IntEnum):
    """The security protocol of a listener. The numbers are those in the metadata log."""

    PLAINTEXT = 0
    SSL = 1
    SASL_PLAINTEXT = 2
    SASL_SSL = 3

    @property
    def has_tls(self) -> bool:
        return self in (SecurityProtocol.SSL, SecurityProtocol.SASL_SSL)

    @property
    def has_sasl(self) -> bool:
        return self in (SecurityProtocol.SASL_PLAINTEXT, SecurityProtocol.SASL_SSL)


def store_type_problem(name: str) -> str | None:
    """Return what is wrong with the type of a keystore, or None.

    As in Java, its case does not matter.
    """
    if name.upper() in STORE_TYPES:
        return None
    return f"String must be one of: {', '.join(STORE_TYPES)}"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False, eq=False)
class SecuritySettings(SettingFields):
    """The part of `Settings` about connections."""

    listener_security_protocol_map: tuple[str, ...] = setting(
        (),
        (
            "NAME:PROTOCOL for each listener: PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL. "
            "Default: the protocol of that name, else PLAINTEXT."
        ),
    )
    security_inter_broker_protocol: str | None = setting(
        None,
        "Like inter.broker.listener.name, if that is not set.",
        one_of=tuple(SecurityProtocol.__members__),
    )

    allow_insecure_listeners: bool = setting(
        False,
        (
            "Allow listeners on addresses other than loopback even if everybody who reaches "
            "them has access."
        ),
    )

    # TLS. Files are read again when they change.
    ssl_keystore_location: str | None = setting(
        None, "The file with this node's private key and certificates.", PER_BROKER
    )
    ssl_keystore_type: str = setting(
        "JKS",
        ("The type of ssl.keystore.location. PKCS12 and PEM are detected from the file's content."),
        PER_BROKER,
        check=store_type_problem,
    )
    ssl_keystore_password: str | None = setting(
        None, "The password of ssl.keystore.location.", PER_BROKER, type=PASSWORD
    )
    ssl_key_password: str | None = setting(
        None, "The password of the private key in PEM.", PER_BROKER, type=PASSWORD
    )
    ssl_keystore_key: str | None = setting(
        None, "This node's private key in PEM, instead of a file.", PER_BROKER, type=PASSWORD
    )
    ssl_keystore_certificate_chain: str | None = setting(
        None, "This node's certificates in PEM, instead of a file.", PER_BROKER, type=PASSWORD
    )
    ssl_truststore_location: str | None = setting(
        None,
        (
            "The file with the certificates of trusted authorities. Without one, other nodes are "
            "checked against those of the system, and ssl.client.auth must be none."
        ),
        PER_BROKER,
    )
    ssl_truststore_type: str = setting(
        "JKS",
        (
            "The type of ssl.truststore.location. PKCS12 and PEM are detected from the file's "
            "content."
        ),
        PER_BROKER,
        check=store_type_problem,
    )
    ssl_truststore_password: str | None = setting(
        None, "The password of ssl.truststore.location.", PER_BROKER, type=PASSWORD
    )
    ssl_truststore_certificates: str | None = setting(
        None,
        "The certificates of trusted authorities in PEM, instead of a file.",
        PER_BROKER,
        type=PASSWORD,
    )
    ssl_client_auth: str = setting(
        "none",
        "Whether clients must have a certificate: required, requested or none.",
        one_of=("required", "requested", "none"),
    )
    ssl_enabled_protocols: tuple[str, ...] = setting(
        ("TLSv1.2", "TLSv1.3"),
        "The versions of TLS that are allowed.",
        one_of=("TLSv1.2", "TLSv1.3"),
    )
    ssl_endpoint_identification_algorithm: str = setting(
        HTTPS,
        (
            "https: check that the certificate of another node has its host name. Empty: "
            "do not check it."
        ),
    )
    ssl_principal_mapping_rules: str = setting(
        "DEFAULT",
        (
            "Rules that turn the name in a client's certificate into a user: "
            "RULE:pattern/replacement/[LU], or DEFAULT."
        ),
    )

    # SASL. With a prefix, a setting is for one listener, or for one of its mechanisms:
    # `listener.name.external.plain.sasl.jaas.config`.
    sasl_enabled_mechanisms: tuple[str, ...] = setting(
        ("GSSAPI",),
        (
            f"The mechanisms with which clients can log in: {', '.join(SASL_MECHANISMS)}. "
            "The default, GSSAPI, is not supported."
        ),
        PER_BROKER,
    )
    sasl_mechanism_inter_broker_protocol: str = setting(
        "GSSAPI", "The mechanism with which brokers log in to each other."
    )
    sasl_mechanism_controller_protocol: str = setting(
        "GSSAPI", "The mechanism with which nodes log in to controllers."
    )
    sasl_jaas_config: str | None = setting(
        None,
        (
            "This node's username and password, and the users of the mechanism PLAIN: "
            "user_NAME=PASSWORD."
        ),
        PER_BROKER,
        type=PASSWORD,
        check=jaas_problem,
    )
    sasl_server_max_receive_size: int = setting(
        524288, "The largest request that is accepted before the login, in bytes.", minimum=1024
    )
    connection_failed_authentication_delay_ms: int = setting(
        100, "The delay before the response to a failed login.", minimum=0
    )
    connections_max_reauth_ms: Long = setting(
        0,
        "Clients must re-authenticate on an open connection after this time. 0: never.",
        minimum=0,
    )

    # Tokens of an identity provider, for the mechanism OAUTHBEARER.
    sasl_oauthbearer_jwks_endpoint_url: str | None = setting(
        None, "The file:, http: or https: URL of the identity provider's public keys (JWKS)."
    )
    sasl_oauthbearer_jwks_endpoint_refresh_ms: Long = setting(
        3600000,
        "The keys are read again after this time, and when a token has an unknown key.",
        minimum=1,
    )
    sasl_oauthbearer_expected_issuer: str | None = setting(
        None, "The issuer that tokens must have."
    )
    sasl_oauthbearer_expected_audience: tuple[str, ...] = setting(
        (), "Tokens must be for one of these audiences."
    )
    sasl_oauthbearer_allow_unverified_issuer: bool = setting(
        False, "Accept tokens of any issuer if sasl.oauthbearer.expected.issuer is not set."
    )
    sasl_oauthbearer_allow_unverified_audience: bool = setting(
        False, "Accept tokens for any audience if sasl.oauthbearer.expected.audience is not set."
    )
    sasl_oauthbearer_clock_skew_seconds: int = setting(
        30, "The clock of the identity provider may differ by this much.", minimum=0
    )
    sasl_oauthbearer_sub_claim_name: str = setting(
        "sub", "The token claim that contains the user's name."
    )

    sasl_oauthbearer_token_endpoint_url: str | None = setting(
        None,
        (
            "The http: or https: URL where this node gets tokens to log in to others, "
            "or the file: URL of a token."
        ),
    )
    sasl_oauthbearer_client_credentials_client_id: str | None = setting(
        None, "This node's client id at sasl.oauthbearer.token.endpoint.url."
    )
    sasl_oauthbearer_client_credentials_client_secret: str | None = setting(
        None, "This node's client secret at sasl.oauthbearer.token.endpoint.url.", type=PASSWORD
    )
    sasl_oauthbearer_scope: str | None = setting(
        None, "The scope of the tokens that this node gets."
    )

    # Delegation tokens
    delegation_token_secret_key: str | None = setting(
        None,
        (
            "The secret from which the passwords of delegation tokens are computed. It must be "
            "the same on all nodes. Default: tokens are disabled."
        ),
        type=PASSWORD,
    )
    delegation_token_max_lifetime_ms: Long = setting(
        604800000, "A delegation token can't be renewed after this time.", minimum=1
    )
    delegation_token_expiry_time_ms: Long = setting(
        86400000, "A delegation token must be renewed within this time.", minimum=1
    )
    delegation_token_expiry_check_interval_ms: Long = setting(
        3600000, "The interval between checks for expired delegation tokens.", minimum=1
    )

    def of_tls(self) -> tuple[object, ...]:
        """Return the values of all TLS settings, so that the caller can compare them."""
        return tuple(
            getattr(self, field.name)
            for field in fields(SecuritySettings)
            if field.name.startswith("ssl_")
        )

    def needs_login(self, listener: str) -> bool:
        """True if clients must authenticate on a listener.

        Call it on the listener's own settings, which `Settings.for_listener` returns.
        """
        protocol = self.protocol_of(listener)
        return protocol.has_sasl or (protocol.has_tls and self.ssl_client_auth == "required")

    def protocol_of(self, listener: str) -> SecurityProtocol:
        """Return the security protocol of a listener. Raises ConfigError."""
        protocols = dict(
            pair.split(":", 1) for pair in self.listener_security_protocol_map if ":" in pair
        )
        is_protocol_name = listener in SecurityProtocol.__members__
        default = listener if is_protocol_name else SecurityProtocol.PLAINTEXT.name
        name = protocols.get(listener) or default
        if name not in SecurityProtocol.__members__:
            raise ConfigError(
                "listener.security.protocol.map: "
                f"{name!r} is not one of {', '.join(SecurityProtocol.__members__)}"
            )
        return SecurityProtocol[name]


def check_mechanisms(listener: str, mechanisms: tuple[str, ...]) -> None:
    """Raise ConfigError unless there is a SASL mechanism and all of them are supported."""
    unknown = set(mechanisms) - set(SASL_MECHANISMS)
    if unknown or not mechanisms:
        raise ConfigError(
            f"listener {listener}: 'sasl.enabled.mechanisms' must name some of "
            f"{', '.join(SASL_MECHANISMS)}, not {', '.join(mechanisms) or 'none'}"
        )
