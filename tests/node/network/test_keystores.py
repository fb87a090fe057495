"""Keystores, truststores and PEM as people and Java's tools write them."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
    pkcs12,
)

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError
from raftlog.node.network.security import keystores
from raftlog.node.network.security.certificates import tls_context
from raftlog.node.network.security.keystores import read_apart, read_stores
from raftlog.ops.local.security.authority import Authority

AUTHORITY = Authority.create("Zertifizierungsstelle für Tests")
NODE = AUTHORITY.issue("node", ("127.0.0.1",))
KEY: Any = load_pem_private_key(NODE.encode(), None)
CERTIFICATE = x509.load_pem_x509_certificate(NODE.encode())
PASSWORDS = ("changeit", "two words", "grün€", "пароль", "a😀b")


def settings(file_text: str = "", **more: str) -> Settings:
    base = {
        "node.id": "1",
        "controller.quorum.voters": "1@h:1",
        "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
    }
    return load(
        file_text,
        overrides={**base, **{name.replace("_", "."): value for name, value in more.items()}},
    )


@pytest.mark.parametrize("password", PASSWORDS)
def test_passwords_and_paths_in_any_language(tmp_path: Path, password: str) -> None:
    keystore, truststore, pem = (
        tmp_path / f"mit Leerzeichen {password} {name}"
        for name in ("ü.p12", "trust.p12", "key.pem")
    )
    keystore.write_bytes(
        pkcs12.serialize_key_and_certificates(
            b"own", KEY, CERTIFICATE, None, BestAvailableEncryption(password.encode())
        )
    )
    authority = x509.load_pem_x509_certificate(AUTHORITY.certificate.encode())
    truststore.write_bytes(
        pkcs12.serialize_key_and_certificates(
            None, None, None, [authority], BestAvailableEncryption(password.encode())
        )
    )
    encrypted = KEY.private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password.encode())
    )
    pem.write_bytes(encrypted + CERTIFICATE.public_bytes(Encoding.PEM))
    trusted = {"ssl_truststore_location": str(truststore), "ssl_truststore_password": password}
    for own in (
        {"ssl_keystore_location": str(keystore), "ssl_keystore_password": password},
        {
            "ssl_keystore_location": str(pem),
            "ssl_key_password": password,
            "ssl_keystore_type": "pem",
            "ssl_truststore_type": "pkcs12",
        },
    ):
        assert len(tls_context(settings(**own, **trusted), is_server=True).get_ca_certs()) == 1


def test_pem_as_people_write_it(tmp_path: Path) -> None:
    key, begin, chain = NODE.partition("-----BEGIN CERTIFICATE")
    chain = begin + chain
    continued = " \\\n  ".join
    files = {
        "in one line": (" ".join(key.split("\n")), " ".join(chain.split("\n"))),
        "continued lines": (continued(key.splitlines()), continued(chain.splitlines())),
        "with \\n": (key.replace("\n", "\\n"), chain.replace("\n", "\\n")),
    }
    for what, (own, certificates) in files.items():
        text = (
            f"ssl.keystore.key={own}\nssl.keystore.certificate.chain={certificates}\n"
            f"ssl.truststore.certificates={certificates}\n"
        )
        assert tls_context(settings(text), is_server=True).cert_store_stats()["x509"] == 1, what
    commented = f"# Größe: 5 €\r\n{AUTHORITY.certificate}\n# AC Raíz\n{chain}".replace("\n", "\r\n")
    for encoding in ("utf-8", "utf-8-sig", "latin-1", "utf-16"):
        (tmp_path / "trusted.pem").write_bytes(commented.encode(encoding, "replace"))
        context = tls_context(
            settings(f"ssl.truststore.location={tmp_path}/trusted.pem"), is_server=False
        )
        assert len(context.get_ca_certs()) == 1, encoding
        assert context.cert_store_stats()["x509"] == 2, encoding


def test_a_truststore_without_a_whole_certificate_is_refused(tmp_path: Path) -> None:
    """Otherwise the authorities of the system would be trusted."""
    (tmp_path / "half.pem").write_text(AUTHORITY.certificate[:200])
    with pytest.raises(ConfigError, match=r"can't use the trusted certificates in .*half\.pem"):
        tls_context(settings(f"ssl.truststore.location={tmp_path}/half.pem"), is_server=False)


@pytest.mark.parametrize(
    ("magic", "kind"), [(b"\xfe\xed\xfe\xed", "JKS"), (b"\xce\xce\xce\xce", "JCEKS")]
)
def test_javas_own_keystores_are_refused_with_the_fix(
    tmp_path: Path, magic: bytes, kind: str
) -> None:
    (tmp_path / "store.jks").write_bytes(magic + bytes(50))
    for setting in ("ssl.keystore", "ssl.truststore"):
        with pytest.raises(
            ConfigError,
            match=(
                rf"is a {kind} keystore.*keytool -importkeystore.*-deststoretype PKCS12`, "
                rf"and set '{setting}.location'"
            ),
        ):
            read_stores(settings(f"{setting}.location={tmp_path}/store.jks"))


def test_half_of_a_key_pair_is_refused() -> None:
    with pytest.raises(ConfigError, match="must be set together"):
        read_stores(settings("ssl.keystore.key=x"))


def test_another_process_reads_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ü.p12").write_bytes(
        pkcs12.serialize_key_and_certificates(
            b"own", KEY, CERTIFICATE, None, BestAvailableEncryption("€".encode())
        )
    )
    good = settings(ssl_keystore_location=str(tmp_path / "ü.p12"), ssl_keystore_password="€")
    expected = read_stores(good)
    with monkeypatch.context() as patched:
        patched.setattr(keystores, "read_stores", None)
        assert read_apart(good) == expected
        with pytest.raises(ConfigError, match="Invalid password"):
            read_apart(
                settings(ssl_keystore_location=str(tmp_path / "ü.p12"), ssl_keystore_password="x")
            )
    monkeypatch.setattr(keystores.sys, "executable", "/no/such/python")
    assert read_apart(good) == expected


@pytest.mark.long
def test_keystores_of_keytool(tmp_path: Path) -> None:
    """Java takes only ASCII in their passwords."""
    if shutil.which("keytool") is None:
        pytest.skip("keytool is not installed")
    for index, password in enumerate(("changeit", "two words")):
        store = tmp_path / f"{index}.p12"
        command = (
            "keytool -genkeypair -keyalg EC -dname CN=n -storetype PKCS12 -keystore "
            f"{store} -storepass"
        ).split()
        subprocess.run([*command, password], capture_output=True, check=True)
        assert tls_context(
            settings(ssl_keystore_location=str(store), ssl_keystore_password=password),
            is_server=True,
        )
