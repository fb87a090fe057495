"""Listens in a thread of its own, so that requests are answered whatever the job waits for."""

from __future__ import annotations

import asyncio
import gc
import itertools
import math
import ssl
import threading
import time
from asyncio.sslproto import SSLProtocol
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from raftlog.base.errors import ConfigError
from raftlog.base.system.descriptors import raise_limit
from raftlog.base.system.loops import new_fast_loop
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.registry.web import listen

from .application import Application
from .connections import CONNECTIONS_MAX, Connection, Connections
from .handshakes import count_failed_handshakes
from .options import HttpOptions

CLOSING_S: Final = 1  # The work has already waited for the requests that it has taken.
TICKS_PER_S: Final = 10
BACKLOG: Final = 2048
# With Python's default of 700, collections visit the records in flight again and again, which
# takes a tenth of the CPU time. Reference counts free them anyway.
GC_THRESHOLDS: Final = (20_000, 1, 10)
TLS_BUFFER_BYTES: Final = 32 * 1024  # Without uvloop, each idle connection would hold 256 KiB.


class Server:
    """Listens from its creation, which raises InvalidArgument, until `close`."""

    def __init__(self, application: Application, options: HttpOptions) -> None:
        self._application = application
        self._certificate = options.certificate
        self._content = check_certificate(self._certificate)
        self.certificate_end_s = _end_of(self._certificate)
        self._has_new_certificate = False
        self._is_closing = False
        self.connections = Connections(application)
        self._tls = None if self._certificate is None else _tls_context(self._certificate)
        if self._tls is not None:
            count_failed_handshakes(self._tls, application.tally)
        raise_limit(8 * CONNECTIONS_MAX)  # A connection counts only after its TLS handshake.
        try:
            self._socket = listen(options.host, options.port)
        except ConfigError as error:
            raise InvalidArgument(f"{error}; choose another --port or --listen") from None
        self.url = options.url(self._socket.getsockname()[1])
        self.thread = threading.Thread(target=self._run, name="http", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        gc.set_threshold(*GC_THRESHOLDS)
        SSLProtocol.max_size = TLS_BUFFER_BYTES
        with self._socket, asyncio.Runner(loop_factory=new_fast_loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        listener = await asyncio.get_running_loop().create_server(
            partial(Connection, self.connections), sock=self._socket, ssl=self._tls, backlog=BACKLOG
        )
        ticks = itertools.count()
        while not self._is_closing:
            self._tick(next(ticks))
            await asyncio.sleep(1 / TICKS_PER_S)
        listener.close()
        await self._close_connections()

    def _tick(self, count: int) -> None:
        """Enforce all time limits here, which costs less than a timer for each request."""
        now_s = time.monotonic()
        self._application.in_flight.end_overdue(now_s)
        if count % TICKS_PER_S == 0:
            for each in list(self.connections.open):
                if now_s > each.deadline_s:
                    each.transport.abort()
        if self._has_new_certificate:
            self._has_new_certificate = False
            assert self._tls is not None
            with suppress(OSError):  # The file is being replaced again.
                self._tls.load_cert_chain(str(self._certificate), password="")

    async def _close_connections(self) -> None:
        connections = self.connections
        for each in list(connections.open):
            each.close_when_answered()
        for _ in range(CLOSING_S * TICKS_PER_S):
            if not (connections.open or connections.tasks):
                return
            await asyncio.sleep(1 / TICKS_PER_S)
        for each in list(connections.open):
            each.transport.abort()

    def renew_certificate(self) -> None:
        """Let new connections use a renewed certificate. Raises InvalidArgument."""
        if (content := check_certificate(self._certificate)) != self._content:
            self._content = content
            self.certificate_end_s = _end_of(self._certificate)
            self._has_new_certificate = True

    def close(self) -> None:
        self._is_closing = True
        self.thread.join(2 * CLOSING_S)


def _end_of(file: Path | None) -> float:
    """Return when a certificate expires, or infinity if that is not known."""
    if file is None:
        return math.inf
    # An input without TLS saves the memory of these modules.
    from raftlog.base.config.security import SecuritySettings
    from raftlog.node.network.security.certificates import OwnCertificate

    settings = SecuritySettings(ssl_keystore_location=str(file), ssl_keystore_type="PEM")
    try:
        return ssl.cert_time_to_seconds(OwnCertificate(settings).fields()["notAfter"])
    except ConfigError, OSError, KeyError:
        return math.inf


def _tls_context(file: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file, password="")
    return context


def check_certificate(file: Path | None) -> bytes:
    """Return the content of a usable file. Raises InvalidArgument."""
    if file is None:
        return b""
    try:
        _tls_context(file)
        return file.read_bytes()
    except OSError as error:  # This includes ssl.SSLError.
        raise InvalidArgument(
            f"{file}: {error.strerror or error}; --certificate needs a PEM file with an "
            "unencrypted key and its certificate"
        ) from None
