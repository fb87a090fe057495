"""Writes the client properties with which a program logs in as a new user or with a token."""

from __future__ import annotations

from pathlib import Path

from raftlog.client.properties import read_client_properties
from raftlog.client.session import Session
from raftlog.local.files.node_files import AUTHORITY_FILE
from raftlog.text.addresses import servers_text

from .protection import trusting, write_java_properties


def write_client_properties(
    session: Session, path: Path, name: str, password: str, mechanism: str, *, options: str = ""
) -> None:
    """Write the caller's own client properties, but with another user.

    `options` are more options of its login module.
    """
    own = {} if session.config is None else read_client_properties(session.config)
    kept = {
        key: value
        for key, value in own.items()
        if key == "security.protocol" or key.startswith("ssl.truststore.")
    }
    if "ssl.ca.location" in own:  # The name in .conf files.
        kept = {
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": own["ssl.ca.location"],
        } | kept
    # Embed the authority's certificate, so that the new file also works on other machines.
    if Path(kept.get("ssl.truststore.location", "")).name == AUTHORITY_FILE:
        kept |= trusting(Path(kept.pop("ssl.truststore.location")))
    protocol = {
        "bootstrap.servers": servers_text(session.servers),
        "security.protocol": "SASL_PLAINTEXT",
        **kept,
    }
    write_java_properties(
        path, protocol, user=name, password=password, mechanism=mechanism, options=options
    )
