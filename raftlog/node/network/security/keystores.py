"""Reads private keys and certificates from the settings, PEM files or PKCS12 keystores.

The result is always PEM. `read_apart` runs this module as a program, which gets the settings on
standard input and writes the result to standard output, both in JSON.
"""

from __future__ import annotations

import codecs
import json
import os
import re
import subprocess
import sys
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.config.security import SecuritySettings
from raftlog.base.errors import ConfigError, FileUnavailable, file_error
from raftlog.base.extras import needed_for
from raftlog.base.text.shell import shell_command

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.serialization.pkcs12 import PKCS12KeyAndCertificates

PEM_BEGIN: Final = b"-----BEGIN "
JAVA_STORES: Final = {b"\xfe\xed\xfe\xed": "JKS", b"\xce\xce\xce\xce": "JCEKS"}
LINE_CHARACTERS: Final = 64
READING_TIMEOUT_S: Final = 30.0
FIELDS: Final = (
    "ssl_keystore_location",
    "ssl_keystore_password",
    "ssl_keystore_key",
    "ssl_keystore_certificate_chain",
    "ssl_truststore_location",
    "ssl_truststore_password",
    "ssl_truststore_certificates",
)

_BLOCK: Final = re.compile(r"-----BEGIN (?P<kind>[A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)


class Stores(NamedTuple):
    """The contents of the keystore and the truststore, in PEM.

    `own` has the private key with its certificates, and `trusted` the certificates of the trusted
    authorities. Each is empty if it is not configured.
    """

    own: str
    trusted: str


def read_stores(settings: SecuritySettings) -> Stores:
    """Read the keystore and the truststore. Raises ConfigError if a setting or a file is wrong."""
    return Stores(_read_keystore(settings), _read_truststore(settings))


def read_apart(settings: SecuritySettings) -> Stores:
    """Like `read_stores`, but open PKCS12 keystores in a subprocess.

    The library that opens them holds the GIL for up to 0.3 s, so even a thread would block the
    event loop.
    """
    paths = [
        path for path in (settings.ssl_keystore_location, settings.ssl_truststore_location) if path
    ]
    if all(PEM_BEGIN in read_file(path) for path in paths):
        return read_stores(settings)
    given = json.dumps({name: getattr(settings, name) for name in FIELDS})
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    try:
        done = subprocess.run(
            [sys.executable, "-m", __name__],
            input=given.encode(),
            capture_output=True,
            env=environment,
            timeout=READING_TIMEOUT_S,
            check=True,
        )
        answer = json.loads(done.stdout)
    except OSError, ValueError, subprocess.SubprocessError:
        # A program that embeds Python may be unable to start another Python.
        return read_stores(settings)
    if "problem" in answer:
        kind = FileUnavailable if answer["may_pass"] else ConfigError
        raise kind(answer["problem"])
    return Stores(**answer)


def _read_keystore(settings: SecuritySettings) -> str:
    key = settings.ssl_keystore_key
    chain = settings.ssl_keystore_certificate_chain
    path = settings.ssl_keystore_location
    if key and chain:
        return pem_blocks(f"{key}\n{chain}")
    if not path:
        if key or chain:
            raise ConfigError(
                "'ssl.keystore.key' and 'ssl.keystore.certificate.chain' must be set together"
            )
        return ""
    content = read_file(path)
    if PEM_BEGIN in content:
        return pem_blocks(content.decode(errors="replace"))
    store = _open_pkcs12(path, content, settings.ssl_keystore_password, "ssl.keystore")
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    if store.key is None or store.cert is None:
        raise ConfigError(f"{path} has no private key with a certificate")
    key_pem = store.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    certificates = (store.cert, *store.additional_certs)
    chain_pem = b"".join(each.certificate.public_bytes(Encoding.PEM) for each in certificates)
    return (key_pem + chain_pem).decode()


def _read_truststore(settings: SecuritySettings) -> str:
    if settings.ssl_truststore_certificates:
        return pem_blocks(settings.ssl_truststore_certificates)
    path = settings.ssl_truststore_location
    if not path:
        return ""
    content = read_file(path)
    if PEM_BEGIN in content:
        return pem_blocks(content.decode(errors="replace"))
    store = _open_pkcs12(path, content, settings.ssl_truststore_password, "ssl.truststore")
    from cryptography.hazmat.primitives.serialization import Encoding

    certificates = [store.cert, *store.additional_certs] if store.cert else store.additional_certs
    found = [each.certificate.public_bytes(Encoding.PEM).decode() for each in certificates]
    if not found:
        raise ConfigError(f"{path} has no certificate")
    return "".join(found)


def pem_blocks(text: str) -> str:
    """Return the PEM blocks in `text`, without the comments between them, which may not be ASCII.

    As in Kafka, the lines of a block may have been joined, because many settings have PEM on one
    line. If there is no block, return `text` converted to ASCII.
    """
    blocks = "".join(
        f"-----BEGIN {kind}-----\n{_lines(body)}\n-----END {kind}-----\n"
        for kind, body in _BLOCK.findall(text)
    )
    return blocks or text.encode("ascii", "replace").decode()


def certificates_in(pem: str) -> str:
    """Return the certificates in PEM, without the keys."""
    return "".join(
        f"{block.group()}\n"
        for block in _BLOCK.finditer(pem)
        if block["kind"].endswith("CERTIFICATE")
    )


def _lines(body: str) -> str:
    if ":" in body:
        return str(body.strip())  # The header of an encrypted key needs its own lines.
    joined = "".join(body.split())
    return "\n".join(
        joined[start : start + LINE_CHARACTERS] for start in range(0, len(joined), LINE_CHARACTERS)
    )


def _open_pkcs12(
    path: str, content: bytes, password: str | None, setting: str
) -> PKCS12KeyAndCertificates:
    kind = JAVA_STORES.get(content[:4])
    if kind is not None:
        command = shell_command(
            "keytool",
            "-importkeystore",
            "-srckeystore",
            path,
            "-destkeystore",
            f"{path}.p12",
            "-deststoretype",
            "PKCS12",
        )
        raise ConfigError(
            f"{path} is a {kind} keystore, which only Java can read. Convert it with `{command}`, "
            f"and set '{setting}.location' to the new file"
        )
    with needed_for(f"the PKCS12 keystore {path}"):
        from cryptography.hazmat.primitives.serialization.pkcs12 import load_pkcs12
    try:
        return load_pkcs12(content, password.encode() if password else None)
    except ValueError as error:
        raise ConfigError(
            f"can't read {path} as a PKCS12 keystore with '{setting}.password': {error}"
        ) from None


def read_file(path: str) -> bytes:
    """Return the content of a file, converted to UTF-8 if it is UTF-16. Raises ConfigError."""
    try:
        with open(path, "rb") as file:
            content = file.read()
    except OSError as error:
        raise file_error(f"can't read {path}", error) from None
    except ValueError as error:
        raise ConfigError(f"can't read {path}: {error}") from None
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", "replace").encode()
    return content


def _main() -> None:
    try:
        answer = read_stores(SecuritySettings(**json.load(sys.stdin)))._asdict()
    except ConfigError as error:
        answer = {"problem": str(error), "may_pass": isinstance(error, FileUnavailable)}
    json.dump(answer, sys.stdout)


if __name__ == "__main__":
    _main()
