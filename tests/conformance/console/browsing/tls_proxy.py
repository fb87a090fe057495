"""A proxy that ends TLS, and sends the headers that the manual's example for nginx sends."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from raftlog.ops.local.security.authority import Authority

PREFIX: Final = "/kafka"


@contextmanager
def tls_proxy(address: str, folder: Path) -> Iterator[str]:
    """Yield the proxy's address. It serves the console at `address` below PREFIX."""

    class Handler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):  # Chromium drops connections to an unknown certificate.
                super().handle()

        def forward(self) -> None:
            if not self.path.startswith(f"{PREFIX}/"):
                self.send_error(404)
                return
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            headers = {**self.headers, "X-Forwarded-Prefix": PREFIX, "X-Forwarded-Proto": "https"}
            with closing(HTTPConnection(urlsplit(address).netloc, timeout=60)) as console:
                console.request(self.command, self.path.removeprefix(PREFIX), body, headers)
                answer = console.getresponse()
                self.send_response_only(answer.status)
                for name, value in answer.getheaders():
                    if name.lower() != "transfer-encoding":
                        self.send_header(name, value)
                self.end_headers()
                self.wfile.write(answer.read())

        do_GET = do_POST = forward

    certificate = folder / "proxy.pem"
    certificate.write_text(Authority.create("test").issue("proxy", ("localhost",)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"https://localhost:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
