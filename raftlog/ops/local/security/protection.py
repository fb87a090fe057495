"""Creates the certificates, users and settings of a cluster with `--secure`.

There is a certificate authority, an administrator, and a user for programs. All of it is in the
folder `security`, and only its owner can read the secrets. A node on another machine is prepared
with a copy of the folder. The key of the authority is needed only to issue certificates.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from raftlog.base.system.files import patiently
from raftlog.base.system.shells import SHELL
from raftlog.base.text.jaas import quoted
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, file_error, file_errors
from raftlog.clients.connection.files import replace_file
from raftlog.ops.local.files.node_files import (
    ALL_ADDRESSES,
    AUTHORITY_FILE,
    FOLDER,
    LOCAL_HOSTS,
    edit_properties,
    read_properties,
)
from raftlog.ops.local.monitoring.prometheus import USER as PROMETHEUS
from raftlog.ops.local.monitoring.prometheus import write_prometheus_files

from .authority import Authority
from .client_files import JAAS, FileLogin, client_file_text, conf_text, is_for_librdkafka

AUTHORITY_KEY_FILE: Final = "ca.key"
PASSWORDS_FILE: Final = "passwords.properties"
CLUSTER_ID_FILE: Final = "cluster.id"
LISTENER: Final = "SASL_SSL"
MECHANISM: Final = "SCRAM-SHA-512"
# Older versions send a wrong nonce for SCRAM. Kafka refuses it since 3.8.1, and so do we.
LIBRDKAFKA_MIN: Final = "2.6.1"
PLAIN_MODULE: Final = "org.apache.kafka.common.security.plain.PlainLoginModule"
AUTHORIZER: Final = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
NODE: Final = "node"  # The user of the nodes themselves.
ADMIN: Final = "admin"
PROGRAM: Final = "app"
USERS: Final = (NODE, ADMIN, PROGRAM)
TOKENS: Final = "tokens"  # Not a user: the secret for delegation tokens.


class Protection:
    """The folder `security` of a cluster."""

    def __init__(self, folder: Path, *, authority_key: Path | None = None) -> None:
        """Create the secrets if the folder is missing.

        `authority_key` is for a key that is kept outside the folder. Raises ClientError.
        """
        self.folder = folder
        self._authority_key = authority_key or folder / AUTHORITY_KEY_FILE
        self._authority = folder / AUTHORITY_FILE
        passwords = folder / PASSWORDS_FILE
        if not folder.exists():
            _create_secrets(folder)
        for path in (self._authority, passwords):
            if not path.exists():
                raise ClientError(
                    f"{path} is missing, but {folder} exists: "
                    "copy the whole folder from the first node"
                )
        self.passwords = read_properties(passwords)

    def issue(self, certificate: Path, hosts: Iterable[str]) -> None:
        """Write a new key and certificate of a node for its names and addresses.

        Raises ClientError.
        """
        if not self._authority_key.exists():
            raise ClientError(
                f"{self._authority_key} is missing, so no certificate can be issued: "
                "copy it from the first node"
            )
        issue_certificate(Authority.load(self._authority_key), certificate, hosts)

    def node_settings(self, certificate: Path) -> dict[str, str]:
        """Return the settings of a node with this certificate.

        Clients log in, and nodes have certificates.
        """
        return {
            "listener.security.protocol.map": (
                f"{LISTENER}:SASL_SSL,CONTROLLER:SSL,METRICS:SASL_SSL"
            ),
            "inter.broker.listener.name": LISTENER,
            "sasl.enabled.mechanisms": MECHANISM,
            "sasl.mechanism.inter.broker.protocol": MECHANISM,
            "sasl.jaas.config": JAAS.format(
                user=quoted(NODE), password=quoted(self.passwords[NODE]), options=""
            ),
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": str(certificate),
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self._authority),
            "delegation.token.secret.key": self.passwords[TOKENS],
            "authorizer.class.name": AUTHORIZER,
            "super.users": f"User:{NODE};User:{ADMIN}",
            "listener.name.controller.ssl.client.auth": "required",
            "listener.name.controller.ssl.principal.mapping.rules": "RULE:^CN=(.*)$/$1/",
            "listener.name.metrics.plain.sasl.jaas.config": (
                f'{PLAIN_MODULE} required user_{PROMETHEUS}="{self.passwords[PROMETHEUS]}";'
            ),
        }

    def write_first_users(self, metadata_directory: Path) -> None:
        """Store the users that the cluster creates at its first start. Raises ClientError."""
        from raftlog.base.config.security import REGISTRY_ACLS
        from raftlog.base.errors import StorageError
        from raftlog.node.server.first_users import FirstUser, write_first_users

        try:
            users = [
                FirstUser(user, self.passwords[user], MECHANISM, is_program=user == PROGRAM)
                for user in USERS
            ]
            write_first_users(str(metadata_directory), users, [(REGISTRY_ACLS, "true")])
        except StorageError as error:
            raise ClientError(str(error)) from None

    def write_client_files(self, servers: Sequence[str], *, former: Collection[str] = ()) -> None:
        """Write the client settings of the administrator and of programs. Raises ClientError.

        Each user gets a .properties file for Java and a .conf file for librdkafka. In an existing
        file, only the path of the authority and the bootstrap servers are updated. The servers stay
        if the user has added one that is in neither `servers` nor `former`.
        """
        common = {"bootstrap.servers": ",".join(servers), "security.protocol": "SASL_SSL"}
        for user in (ADMIN, PROGRAM):
            login = FileLogin(user, self.passwords[user], MECHANISM)
            for path in (self.folder / f"{user}.properties", self.folder / f"{user}.conf"):
                if not path.exists():
                    trust = (
                        {"ssl.ca.location": str(self._authority)}
                        if is_for_librdkafka(path)
                        else trusting(self._authority)
                    )
                    replace_file(path, client_file_text(path, common | trust, login))
                self._update(path, servers, former)

    def _update(self, path: Path, servers: Sequence[str], former: Collection[str]) -> None:
        found = read_properties(path)
        changes = {}
        if set(found.get("bootstrap.servers", "").split(",")) <= {*former, *servers}:
            changes["bootstrap.servers"] = ",".join(servers)
        for name in ("ssl.truststore.location", "ssl.ca.location"):
            # The folder may be a copy.
            if Path(found.get(name, "")).parts[-2:] == (FOLDER, AUTHORITY_FILE):
                changes[name] = str(self._authority)
        changes = {name: value for name, value in changes.items() if found[name] != value}
        if changes:
            edit_properties(path, changes)

    def write_prometheus_files(
        self, metrics: Sequence[str], *, cluster_id: str = "", former: Collection[str] = ()
    ) -> Path:
        """Write the configuration of Prometheus, and return its path.

        `metrics` are the addresses of the nodes. Raises ClientError.
        """
        return write_prometheus_files(
            self.folder,
            metrics,
            cluster_id=cluster_id,
            former=former,
            authority=self._authority.name,
            password=self.passwords[PROMETHEUS],
        )

    @property
    def admin_config(self) -> Path:
        return self.folder / f"{ADMIN}.properties"

    def how_to_connect(self) -> str:
        """Return the instructions for connecting clients. They contain no secrets."""
        native = self.folder / f"{PROGRAM}.conf"
        java = self.folder / f"{PROGRAM}.properties"
        native_literal = json.dumps(str(native), ensure_ascii=False)
        java_literal = json.dumps(str(java), ensure_ascii=False)
        producer_script = "kafka-console-producer" + SHELL.SCRIPT_SUFFIX
        return (
            f"This cluster accepts only TLS with a login. Programs log in as {PROGRAM!r}:\n\n"
            '  Python   settings = dict(line.strip().split("=", 1) '
            f'for line in open({native_literal}, encoding="utf-8"))\n'
            "           producer = confluent_kafka.Producer(settings)\n"
            f"  Java     settings.load(new FileReader({java_literal}));\n"
            f"           {shell_command(producer_script, '--command-config', java)} …\n"
            f"  kcat     {shell_command('kcat', '-F', native, '-L')}\n\n"
            f"Python and kcat need librdkafka {LIBRDKAFKA_MIN} or newer. With an older one, "
            "such as that of Debian 12, the login fails. `kcat -V` shows it.\n\n"
            f"The administrator is {ADMIN!r}:\n\n"
            f"  {SHELL.set_variable('RAFTLOG_CLIENT_CONFIG', self.admin_config)}\n"
        )


def issue_certificate(authority: Authority, path: Path, hosts: Iterable[str]) -> list[str]:
    """Write a new key and certificate of a node, atomically.

    Returns the names and addresses for which it is valid. Raises ClientError.
    """
    names = list(
        dict.fromkeys(host for host in (*hosts, *LOCAL_HOSTS) if host and host not in ALL_ADDRESSES)
    )
    replace_file(path, authority.issue(NODE, tuple(names)), keeps_access=True)
    return names


def trusting(authority: Path) -> dict[str, str]:
    """Return client properties that embed an authority's certificate. Raises ClientError."""
    with file_errors(authority):
        words = authority.read_text(encoding="ascii", errors="ignore").split()
    return {"ssl.truststore.type": "PEM", "ssl.truststore.certificates": " ".join(words)}


def _create_secrets(folder: Path) -> None:
    """Create the folder with the passwords and the certificate authority. Raises ClientError.

    It gets its name last, so an interruption leaves either a complete folder or none.
    """
    from raftlog.node.server.own_certificate import AUTHORITY_NAME

    authority = Authority.create(AUTHORITY_NAME)
    passwords = {name: secrets.token_urlsafe(24) for name in (*USERS, TOKENS, PROMETHEUS)}
    temporary = folder.with_name(f"{folder.name}.{os.getpid()}.tmp")
    try:
        replace_file(temporary / PASSWORDS_FILE, conf_text(passwords))
        authority.save(temporary / AUTHORITY_KEY_FILE)
        replace_file(temporary / AUTHORITY_FILE, authority.certificate)
        patiently(temporary.rename, folder)
    except OSError as error:
        raise file_error(folder, error) from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
