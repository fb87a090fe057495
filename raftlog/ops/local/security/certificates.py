"""Issues and renews the certificate of a node of a cluster that was created with --secure.

It needs no running cluster.
"""

from __future__ import annotations

import os
import re
import time
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.text.properties import read_text
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_error, file_errors
from raftlog.clients.connection.files import replace_file
from raftlog.node.server.own_certificate import flaws_of, hosts_of
from raftlog.ops.local.files.machine_files import configs_in, machine_directory
from raftlog.ops.local.files.moved_paths import CLIENT_FILES, correct_paths_of_node
from raftlog.ops.local.files.node_files import CONFIG_FILE, read_properties, why_unreadable

from .authority import VALID_DAYS, Authority, hosts_in
from .protection import AUTHORITY_KEY_FILE, issue_certificate

# A name, an IPv4 address or an IPv6 address.
HOST: Final = re.compile(r"(\*\.)?[\w.-]+|[0-9a-fA-F]*(:[0-9a-fA-F.]*){2,}")


@dataclass(frozen=True, kw_only=True)
class Issued:
    """A new certificate of a node."""

    node_id: int
    path: Path
    hosts: tuple[str, ...]
    valid_days: int
    authority_path: Path
    flaws: tuple[str, ...]  # What is still wrong with the certificates of the node.


def issue_node_certificate(
    config: Path,
    *,
    hosts: Sequence[str] = (),
    drop_old_names: bool = False,
    authority_key: Path | None = None,
    renew_authority: bool = False,
    warn: Callable[[str], object] = warnings.warn,
) -> Issued:
    """Give a node a new key and certificate.

    The certificate is valid for `hosts`, for the hosts in the node's settings, and, unless
    `drop_old_names` is set, for those in its current certificate. Raises ClientError, ConfigError.
    """
    if isinstance(hosts, str):
        raise InvalidArgument(f"hosts is a list of names, such as [{hosts!r}]")
    wanted = [host.strip("[]") for host in hosts]
    if wrong := [host for host in wanted if not HOST.fullmatch(host)]:
        raise InvalidArgument(
            f"--host {wrong[0]!r} is neither a host name nor an address; give it without a port"
        )
    config = config / CONFIG_FILE if os.path.isfile(config / CONFIG_FILE) else config
    correct_paths_of_node(config, warn=warn)
    with file_errors(config, ValueError):
        settings = load(read_text(config), environ=os.environ)
    path, authority, present = _find_certificate(settings, config, authority_key)

    old_names = [] if drop_old_names else hosts_in(present)
    names = issue_certificate(authority, path, [*hosts_of(settings), *wanted, *old_names])
    trusted = Path(settings.ssl_truststore_location or "")
    if renew_authority:
        _renew_authority(authority, trusted)

    if (home := machine_directory(config)) is not None:
        for other in configs_in(home):
            if why_unreadable(other) is not None:
                continue
            keystore = read_properties(other).get("ssl.keystore.location", str(path))
            if keystore != settings.ssl_keystore_location:
                warn(
                    f"{other} on this machine names another certificate: repeat this command for it"
                )
    flaws = tuple(map(str, flaws_of(settings, config, now_s=time.time())))
    return Issued(
        node_id=settings.node_id,
        path=path,
        hosts=tuple(names),
        valid_days=VALID_DAYS,
        authority_path=trusted,
        flaws=flaws,
    )


def _renew_authority(authority: Authority, trusted: Path) -> None:
    """Replace the authority's certificate in the truststore and in the client files next to it.

    Raises ClientError.
    """
    renewed = authority.renewed().certificate.strip()
    client_files = [path for pattern in CLIENT_FILES for path in trusted.parent.glob(pattern)]
    for path in (trusted, *client_files):
        with file_errors(path, ValueError):
            text = changed = read_text(path)
        for block in authority.own_in(text):
            # Client properties have the certificate on a single line.
            changed = changed.replace(
                block, renewed if "\n" in block else renewed.replace("\n", " ")
            )
        if changed != text:
            replace_file(path, changed, keeps_access=True)


def _find_certificate(
    settings: Settings, config: Path, key: Path | None
) -> tuple[Path, Authority, bytes]:
    """Return the path of a node's certificate, the cluster's authority, and the file's content.

    Raises ClientError if the node does not trust that authority, or if another authority has issued
    its current certificate.
    """
    if (
        not (settings.ssl_keystore_location and settings.ssl_truststore_location)
        or settings.ssl_keystore_key
    ):
        raise ClientError(
            f"{config} lacks ssl.keystore.location or ssl.truststore.location; "
            "this command is for clusters created with --secure"
        )
    path = Path(settings.ssl_keystore_location)
    trusted = Path(settings.ssl_truststore_location)
    key = key or trusted.with_name(AUTHORITY_KEY_FILE)
    if not key.exists():
        raise ClientError(
            f"{key} is missing: give the cluster's {AUTHORITY_KEY_FILE} with --authority-key, "
            "or get a certificate from your own authority"
        )
    authority = Authority.load(key)
    try:
        is_trusted = authority.own_in(trusted.read_text(encoding="latin-1"))
        present = path.read_bytes() if path.exists() else b""
    except OSError as error:
        raise file_error(error.filename or path, error) from None
    if not is_trusted:
        raise ClientError(
            f"{key} is not the key of the authority in {trusted}, "
            "so the other nodes would refuse the certificate"
        )
    if present.strip() and not authority.has_issued(present):
        raise ClientError(
            f"{path} was not issued by the authority of this cluster, so it stays. "
            "Move it away to get a new one"
        )
    return path, authority, present
