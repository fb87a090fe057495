"""Runs a registry as an HTTP server in the event loop.

The command line and the test kit start it here.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final

import uvicorn

from raftlog.base.errors import ConfigError
from raftlog.base.ids import SCHEMAS_TOPIC
from raftlog.clients.connection.login import ClientLogin
from raftlog.clients.registry.app import App
from raftlog.clients.registry.log import SchemaLog
from raftlog.clients.registry.logins import Logins, admitting_only, needs_login
from raftlog.clients.registry.registry import SchemaRegistry
from raftlog.clients.registry.topic import Topic
from raftlog.clients.registry.web import is_loopback, listen, server_config

HOST: Final = "127.0.0.1"
CLOSING_S: Final = 1  # How long open requests may take at shutdown.
NO_PROPERTIES: Final[Mapping[str, str]] = {}


class _Server(uvicorn.Server):
    """A uvicorn server that installs no signal handlers."""

    @contextmanager
    def capture_signals(self):  # type: ignore[no-untyped-def]
        yield


@asynccontextmanager
async def serving(
    servers: str,
    *,
    host: str = HOST,
    port: int = 0,
    topic: str = SCHEMAS_TOPIC,
    properties: Mapping[str, str] = NO_PROPERTIES,
    certificate: Path | None = None,
    acls: bool | None = None,
    password: str | None = None,
) -> AsyncIterator[str]:
    """Run a registry for a cluster, and yield its URL.

    Args:
        servers: The bootstrap servers.
        host: The address to listen on.
        port: The port to listen on. 0 chooses a free one.
        topic: The topic that stores the schemas.
        properties: Kafka client properties. If they have a SASL login, clients of the registry
            must log in, too.
        certificate: A PEM file with a key and its certificate, for HTTPS.
        acls: Whether to apply the ACLs of topics to their subjects. By default they apply, unless
            the cluster's `schema.registry.acls.enable` is false.
        password: Make the registry private. It admits only requests with this password, and they
            may do all that the registry's own login may do.

    Raises:
        RaftlogError: The registry can't start. The message is one line.
    """
    if acls and not needs_login(properties):
        raise ConfigError(
            "ACLs need users with passwords, but the client properties have no SASL login"
        )
    logins = None
    listening = listen(host, port)
    log = SchemaLog(
        Topic(servers, topic, ClientLogin(properties).for_peers() if properties else None)
    )
    try:
        await log.start()
        admit = None if password is None else admitting_only(password)
        if admit is None and needs_login(properties):
            logins = Logins(servers, properties, log.topic, acls=acls)
            admit = logins.admit
        app = App(SchemaRegistry(log), admit, is_local=is_loopback(host))
        server = _Server(_config(app, certificate))
        task = asyncio.create_task(server.serve([listening]))
        try:
            scheme = "http" if certificate is None else "https"
            url_host = f"[{host}]" if ":" in host else host
            _, bound_port, *_ = listening.getsockname()
            yield f"{scheme}://{url_host}:{bound_port}"
        finally:
            server.should_exit = True
            await task
    finally:
        listening.close()
        if logins is not None:
            logins.close()
        await log.close()


def _config(app: App, certificate: Path | None) -> uvicorn.Config:
    """Raises ConfigError if the certificate can't be used."""
    secret = None if certificate is None else str(certificate)
    config = server_config(app, closing_s=CLOSING_S, lifespan="off", ssl_certfile=secret)
    try:
        config.load()
    except OSError as error:  # This includes ssl.SSLError.
        raise ConfigError(f"{certificate}: {error.strerror or error}") from None
    return config
