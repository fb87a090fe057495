"""A certificate authority for one cluster.

Its key and certificate are PEM files that only their owner can read.
"""

from __future__ import annotations

import datetime
import ipaddress
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftlog.base.extras import needed_for
from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.clients.connection.files import replace_file

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.x509 import Certificate, GeneralName

VALID_DAYS: Final = 3650
CERTIFICATE: Final = re.compile(
    r"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----", re.ASCII
)
# Certificates are valid from a day ago, in case that a machine's clock is behind.
CLOCK_SKEW: Final = datetime.timedelta(days=1)


class Authority:
    """Signs the certificates of nodes and users."""

    def __init__(self, key: EllipticCurvePrivateKey, certificate: Certificate) -> None:
        self._key = key
        self._certificate = certificate

    @classmethod
    def create(cls, name: str) -> Authority:
        with needed_for("a cluster with TLS"):
            from cryptography.hazmat.primitives.asymmetric import ec

        key = ec.generate_private_key(ec.SECP256R1())
        return cls(key, _certificate(name, key, issuer=None, hosts=()))

    @classmethod
    def load(cls, path: Path) -> Authority:
        """Read the file that `save` wrote. Raises ClientError."""
        with needed_for("a cluster with TLS"):
            from cryptography import x509
            from cryptography.hazmat.primitives.serialization import load_pem_private_key

        try:
            content = path.read_bytes()
            key = load_pem_private_key(content, None)
            return cls(key, x509.load_pem_x509_certificate(content))  # type: ignore[arg-type]
        except OSError as error:
            raise file_error(path, error) from None
        except ValueError as error:
            raise ClientError(
                f"{path} is not the key of a certificate authority: {error}"
            ) from None

    def save(self, path: Path) -> None:
        replace_file(path, _pem_key(self._key) + self.certificate)

    @property
    def certificate(self) -> str:
        """The certificate that clients and nodes must trust, in PEM."""
        return _pem(self._certificate)

    def renewed(self) -> Authority:
        """Return an authority with the same name and key, and a new expiry date.

        Certificates that it has issued are valid under both the old and the new certificate.
        """
        from cryptography.x509 import NameOID

        name = str(self._certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)
        return Authority(self._key, _certificate(name, self._key, issuer=None, hosts=()))

    def own_in(self, pem: str) -> list[str]:
        """Return the certificates of this authority in a truststore. Each renewal creates one."""
        from cryptography import x509

        blocks = [block for block in CERTIFICATE.findall(pem) if self.has_issued(block.encode())]
        return [
            block
            for block in blocks
            if x509.load_pem_x509_certificate(block.encode()).public_key() == self._key.public_key()
        ]

    def has_issued(self, pem: bytes) -> bool:
        """True if this authority has signed the first certificate in a file."""
        from cryptography import x509
        from cryptography.exceptions import InvalidSignature

        try:
            x509.load_pem_x509_certificate(pem).verify_directly_issued_by(self._certificate)
        except ValueError, TypeError, InvalidSignature:
            return False
        return True

    def issue(self, name: str, hosts: tuple[str, ...] = ()) -> str:
        """Return a new private key and its certificate in PEM.

        `hosts` are the names and addresses of a node.
        """
        from cryptography.hazmat.primitives.asymmetric import ec

        key = ec.generate_private_key(ec.SECP256R1())
        return _pem_key(key) + _pem(
            _certificate(name, key, issuer=(self._certificate, self._key), hosts=hosts)
        )


def _certificate(
    name: str,
    key: EllipticCurvePrivateKey,
    *,
    issuer: tuple[Certificate, EllipticCurvePrivateKey] | None,
    hosts: tuple[str, ...],
) -> Certificate:
    """Return a certificate that `issuer` signs, or a self-signed CA certificate without one."""
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256

    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    issuer_name = subject
    signing_key = key
    if issuer is not None:
        issuer_certificate, signing_key = issuer
        issuer_name = issuer_certificate.subject
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer_name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + datetime.timedelta(days=VALID_DAYS))
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    if issuer is None:  # Python's default contexts refuse an authority without this extension.
        usage = x509.KeyUsage(
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=True,
            crl_sign=True,
            encipher_only=False,
            decipher_only=False,
        )
        builder = builder.add_extension(usage, critical=True)
    else:
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()),
            critical=False,
        )
    if hosts:
        builder = builder.add_extension(
            x509.SubjectAlternativeName([_general_name(host) for host in hosts]), critical=False
        )
    return builder.sign(signing_key, SHA256())


def _general_name(host: str) -> GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        try:
            return x509.DNSName(host.encode("idna").decode())
        except UnicodeError:
            raise ClientError(f"{host!r} is neither a host name nor an address") from None


def _pem(certificate: Certificate) -> str:
    from cryptography.hazmat.primitives.serialization import Encoding

    return certificate.public_bytes(Encoding.PEM).decode()


def _pem_key(key: EllipticCurvePrivateKey) -> str:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def hosts_in(pem: bytes) -> list[str]:
    """The names and addresses of the first certificate in a file. Empty if there is none."""
    from cryptography import x509

    try:
        names = (
            x509.load_pem_x509_certificate(pem)
            .extensions.get_extension_for_class(x509.SubjectAlternativeName)
            .value
        )
    except ValueError, x509.ExtensionNotFound:
        return []
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]
