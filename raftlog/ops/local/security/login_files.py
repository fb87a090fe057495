"""Creates a password or a token, and the file with which a program logs in with it.

The cluster never tells a secret again, so it must not use one that is not on disk. All functions
raise ClientError.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftlog.base.errors import ConfigError
from raftlog.base.system.files import patiently, sync_directory
from raftlog.base.text.addresses import servers_text
from raftlog.base.text.jaas import user_in
from raftlog.clients.admin.arguments import Names
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.tokens import Token, TokenAdmin
from raftlog.clients.admin.users import MECHANISM_DEFAULT, UserAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    Refused,
    Unreachable,
    file_error,
    file_errors,
)
from raftlog.clients.connection.files import replace_file
from raftlog.clients.connection.login import ClientLogin
from raftlog.clients.connection.properties import read_client_properties
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.unknown_outcomes import UNCERTAIN_CODES
from raftlog.ops.local.files.node_files import AUTHORITY_FILE

from .client_files import FileLogin, client_file_text, is_for_librdkafka
from .protection import trusting

PASSWORD_BYTES: Final = 24
OTHER_FORMATS: Final = (".json", ".yaml", ".yml", ".toml", ".xml", ".env")


def set_random_password(
    session: Session, path: Path, user: str, *, mechanism: str, iterations: int
) -> None:
    """Give a user a random password, and write the caller's own client settings with it.

    The caller has checked that the mechanism is offered.
    """
    _check_target(path)
    _keep_own_login(session, path, user)
    login = FileLogin(user, secrets.token_urlsafe(PASSWORD_BYTES), mechanism)
    with Brokers(session) as brokers:
        brokers.retry(brokers.node_ids)  # Leave no file behind if the cluster can't be reached.
        draft = _write_draft(path, login_text(session, path, login))
        try:
            connect(UserAdmin, brokers).set_password(
                user,
                password=login.password,
                mechanism=mechanism,
                iterations=iterations,
                force=True,
            )
        except (ClientError, KeyboardInterrupt) as error:
            is_refused = isinstance(error, Refused) and error.code not in UNCERTAIN_CODES
            if is_refused or isinstance(error, InvalidArgument):
                draft.unlink()
                raise
            kind = Unreachable if isinstance(error, Unreachable) else ClientError
            raise kind(
                f"{str(error) or 'interrupted'}; the password of {user} may have changed, "
                f"and the new one is in {draft}"
            ) from None
    _publish(draft, path)


def create_token(
    session: Session, path: Path, *, renewers: Names, lifetime_ms: int | None
) -> Token:
    """Create a token, and write the caller's own client settings with it."""
    _check_target(path)
    _keep_own_login(session, path, None)
    if is_for_librdkafka(path):
        raise InvalidArgument(
            f"{path}: a .conf file is for librdkafka, which can't log in with a token; "
            "name a .properties file"
        )
    connection = _connection(session, path)
    # The cluster chooses this secret, so only try the place first.
    _write_draft(path, "").unlink()
    with connect(TokenAdmin, session) as admin:
        token = admin.create_token(renewers=renewers, lifetime_ms=lifetime_ms)
        login = FileLogin(token.token_id, token.secret, MECHANISM_DEFAULT, is_token=True)
        try:
            draft = _write_draft(path, client_file_text(path, connection, login))
        except ClientError:
            with contextlib.suppress(ClientError):
                admin.delete_token(token.token_id)
            raise
    _publish(draft, path)
    return token


def login_text(session: Session, path: Path, login: FileLogin) -> str:
    """Return the caller's own client settings with another login, in the form for `path`."""
    return client_file_text(path, _connection(session, path), login)


def is_own_file(session: Session, path: Path) -> bool:
    """True if the session logs in with this file."""
    with contextlib.suppress(OSError):
        return session.config is not None and path.samefile(session.config)
    return False


def _keep_own_login(session: Session, path: Path, user: str | None) -> None:
    """Refuse to replace the caller's login with another one. It may be stored nowhere else."""
    if is_own_file(session, path) and (user is None or user != user_in(session.properties)):
        raise InvalidArgument(
            f"{path} has the login of this command, which would be lost; name another file"
        )


def _check_target(path: Path) -> None:
    if str(path) == "-":
        raise InvalidArgument("a login is not printed; name a file, such as client.properties")
    if os.path.exists(path) and not os.path.isfile(path):
        what = "a directory" if os.path.isdir(path) else "not a regular file"
        raise InvalidArgument(f"{path} is {what}; name a file, such as client.properties")
    if path.suffix.lower() in OTHER_FORMATS:
        raise InvalidArgument(
            f"{path}: client settings can't be written as {path.suffix}; "
            "name a .properties file for Java, or a .conf file for Python and kcat"
        )


def _write_draft(path: Path, text: str) -> Path:
    """Write a file beside `path`. It has the same ending, so that clients can use it as it is."""
    draft = path.with_name(f"{path.stem}.new-{secrets.token_hex(4)}{path.suffix}")
    try:
        replace_file(draft, text)
    except ClientError as error:
        raise ClientError(str(error).replace(draft.name, path.name)) from None
    return draft


def _publish(draft: Path, path: Path) -> None:
    try:
        patiently(draft.replace, path)
    except OSError as error:
        raise ClientError(f"{file_error(path, error)}; the new login is in {draft}") from None
    with file_errors(path.parent):
        sync_directory(path.parent)


def _connection(session: Session, path: Path) -> dict[str, str]:
    """Return the caller's settings without its login, in the form for `path`."""
    own = session.inline_config or {}
    if session.config is not None:
        own = read_client_properties(session.config)
    trust = _trust_of_librdkafka(own, path) if is_for_librdkafka(path) else _trust_of_java(own)
    is_encrypted = "SSL" in own.get("security.protocol", "").upper()
    return {
        "bootstrap.servers": servers_text(session.servers),
        "security.protocol": "SASL_SSL" if is_encrypted else "SASL_PLAINTEXT",
        **trust,
    }


def _truststore(own: Mapping[str, str]) -> dict[str, str]:
    """Return the trusted authorities under Java's names."""
    found = {key: value for key, value in own.items() if key.startswith("ssl.truststore.")}
    for name, java in (("ssl.ca.location", "location"), ("ssl.ca.pem", "certificates")):
        if name in own:
            found = {"ssl.truststore.type": "PEM", f"ssl.truststore.{java}": own[name]} | found
    return found


def _trust_of_java(own: Mapping[str, str]) -> dict[str, str]:
    found = _truststore(own)
    # Embed the authority's certificate, so that the new file also works on other machines.
    if Path(found.get("ssl.truststore.location", "")).name == AUTHORITY_FILE:
        found |= trusting(Path(found.pop("ssl.truststore.location")))
    return found


def _trust_of_librdkafka(own: Mapping[str, str], path: Path) -> dict[str, str]:
    """Write the trusted authorities beside `path`, because a line of that file can't hold them."""
    truststore = _truststore(own)
    if not truststore:
        return {}
    try:
        trusted = ClientLogin({"security.protocol": "SSL", **truststore}).librdkafka()
    except ConfigError as error:
        raise ClientError(str(error)) from None
    if "ssl.ca.pem" not in trusted:
        return {}
    # With the digest in its name, it never replaces a file that another login needs.
    digest = hashlib.sha256(trusted["ssl.ca.pem"].encode()).hexdigest()[:8]
    authority = path.absolute().with_name(f"authority-{digest}.pem")
    replace_file(authority, trusted["ssl.ca.pem"])
    return {"ssl.ca.location": str(authority)}
