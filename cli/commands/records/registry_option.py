"""The option --registry of `raftlog produce` and `raftlog consume`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.base.extras import needed_for
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas import registry_access
from raftlog.clients.records.schemas.registry_access import FROM_PROPERTIES, LOCAL, PREFIX

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry

RegistryOption = Annotated[
    str | None,
    typer.Option(
        "--registry",
        metavar="URL",
        help="Convert Avro, JSON Schema and Protobuf from and to JSON, "
        "with the schemas of this registry. "
        f"`{LOCAL}` takes those in the cluster itself, as `raftlog up --registry` stores them. "
        f"`{FROM_PROPERTIES}` takes {PREFIX}url from the client properties.",
    ),
]


def open_registry(session: Session, url: str) -> SchemaRegistry:
    """Open the registry of --registry. The errors name the option. Raises ClientError."""
    with needed_for("--registry", extra="registry"):
        import raftlog.clients.records.schemas.registry  # noqa: F401
    if url == FROM_PROPERTIES and f"{PREFIX}url" not in session.properties:
        raise InvalidArgument(
            f"--registry {FROM_PROPERTIES} needs {PREFIX}url in the client properties; "
            "see --client-config"
        )
    return registry_access.open_registry(session, url)
