"""Schema registries for tests.

One is small and runs in this process. The other is Apicurio Registry, which stores its schemas in
the cluster.
"""

from __future__ import annotations

import base64
import json
import os
import ssl
import subprocess
import threading
import urllib.request
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

from matrix.outcome import wait_for

from raftlog.ops.local.ports import free_ports

HOST: Final = "127.0.0.1"
APICURIO_VARIABLE: Final = "APICURIO_DIRECTORY"


class SmallRegistry(ThreadingHTTPServer):
    """Answers the requests that clients need to read and write records.

    It keeps every schema as it was registered.
    """

    daemon_threads = True

    def __init__(self, *, login: str | None = None, certificate: Path | None = None) -> None:
        super().__init__((HOST, 0), Answer)
        self.authorization = (
            None if login is None else f"Basic {base64.b64encode(login.encode()).decode()}"
        )
        self.schemas: list[dict[str, Any]] = []
        self.subjects: dict[str, list[int]] = defaultdict(list)  # The ids of the versions.
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"{'http' if certificate is None else 'https'}://{HOST}:{self.server_port}"

    def answer(self, path: list[str], body: dict[str, Any] | None) -> tuple[int, dict[str, Any]]:
        match path:
            case ["subjects", subject, "versions"] if body is not None:
                if body not in self.schemas:
                    self.schemas.append(body)
                number = self.schemas.index(body) + 1
                if number not in self.subjects[subject]:
                    self.subjects[subject].append(number)
                return 200, {"id": number}
            case ["subjects", subject, "versions", version]:
                if not self.subjects[subject]:
                    return 404, {"error_code": 40401, "message": f"Subject '{subject}' not found."}
                place = len(self.subjects[subject]) if version == "latest" else int(version)
                number = self.subjects[subject][place - 1]
                return 200, {
                    "subject": subject,
                    "version": place,
                    "id": number,
                    **self.schemas[number - 1],
                }
            case ["schemas", "ids", number]:
                if not 0 < int(number) <= len(self.schemas):
                    return 404, {"error_code": 40403, "message": f"Schema {number} not found"}
                return 200, self.schemas[int(number) - 1]
        return 404, {}


class Answer(BaseHTTPRequestHandler):
    server: SmallRegistry

    def do_GET(self) -> None:
        self.reply(None)

    def do_POST(self) -> None:
        self.reply(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

    def reply(self, body: dict[str, Any] | None) -> None:
        path = self.path.partition("?")[0].strip("/").split("/")
        is_known = self.server.authorization in (None, self.headers["Authorization"])
        status, answer = (
            self.server.answer(path, body)
            if is_known
            else (401, {"error_code": 401, "message": "Unauthorized"})
        )
        text = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_: object) -> None:
        """Print nothing."""


@contextmanager
def small_registry(**options: Any) -> Iterator[str]:
    """Yield the address of a small registry."""
    with SmallRegistry(**options) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server.url
        server.shutdown()
        thread.join()


@contextmanager
def apicurio(bootstrap_servers: str, log: Path) -> Iterator[str]:
    """Yield the address of an Apicurio Registry."""
    directory = Path(os.environ[APICURIO_VARIABLE])
    port, management_port = free_ports(2)
    settings = {
        "APICURIO_STORAGE_KIND": "kafkasql",
        "APICURIO_KAFKASQL_BOOTSTRAP_SERVERS": bootstrap_servers,
        "QUARKUS_HTTP_HOST": HOST,
        "QUARKUS_HTTP_PORT": str(port),
        "QUARKUS_MANAGEMENT_PORT": str(management_port),
    }
    url = f"http://{HOST}:{port}/apis/ccompat/v7"
    jar = directory / "quarkus-run.jar"
    command = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-jar", jar]
    with (
        log.open("ab") as output,
        subprocess.Popen(
            command, env={**os.environ, **settings}, stdout=output, stderr=output
        ) as process,
    ):
        try:
            wait_for(lambda: process.poll() is not None or is_ready(url), "Apicurio Registry")
            assert process.poll() is None, log.read_text(encoding="utf-8", errors="replace")[-4000:]
            yield url
        finally:
            process.terminate()


def is_ready(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/subjects", timeout=10) as response:
            return response.status == 200
    except OSError:
        return False
