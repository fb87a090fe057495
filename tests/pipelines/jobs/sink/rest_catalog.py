"""A small server of Iceberg's REST protocol, with the requests that a sink makes.

pyiceberg's SQL catalog keeps its tables.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from urllib.parse import urlsplit

from pyiceberg.catalog.rest import CreateTableRequest
from pyiceberg.exceptions import (
    CommitFailedException,
    NamespaceAlreadyExistsError,
    NoSuchNamespaceError,
    NoSuchTableError,
    TableAlreadyExistsError,
)
from pyiceberg.table import CommitTableRequest

STATUS = {
    NoSuchTableError: 404,
    NoSuchNamespaceError: 404,
    NamespaceAlreadyExistsError: 409,
    TableAlreadyExistsError: 409,
    CommitFailedException: 409,
}


def answer(catalog: Any, method: str, path: list[str], body: bytes) -> dict[str, Any]:
    """Answer one request. Raise an error that is listed in `STATUS` to refuse it."""
    match method, path:
        case "GET", ["config"]:
            return {"defaults": {}, "overrides": {}}
        case "POST", ["namespaces"]:
            catalog.create_namespace(tuple(json.loads(body)["namespace"]))
            return dict(json.loads(body))
        case "GET", ["namespaces", namespace]:
            return {
                "namespace": [namespace],
                "properties": catalog.load_namespace_properties(namespace),
            }
        case "POST", ["namespaces", namespace, "tables"]:
            new = CreateTableRequest.model_validate_json(
                json.dumps({"location": None} | json.loads(body))
            )
            table = catalog.create_table(
                (namespace, new.name),
                new.table_schema,
                new.location,
                new.partition_spec,
                properties=new.properties,
            )
        case "GET", ["namespaces", namespace, "tables", name]:
            table = catalog.load_table((namespace, name))
        case "POST", ["namespaces", namespace, "tables", name]:
            commit = CommitTableRequest.model_validate_json(body)
            table = catalog.commit_table(
                catalog.load_table((namespace, name)), commit.requirements, commit.updates
            )
        case _:
            raise NotImplementedError(method, path)
    return {
        "metadata-location": table.metadata_location,
        "metadata": json.loads(table.metadata.model_dump_json()),
    }


@contextmanager
def rest_catalog(catalog: Any) -> Iterator[str]:
    """Serve a catalog on loopback, and return its URI."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            try:
                status = 200
                found = answer(catalog, self.command, urlsplit(self.path).path.split("/")[2:], body)
            except tuple(STATUS) as error:
                status = STATUS[type(error)]
                found = {
                    "error": {"message": str(error), "type": type(error).__name__, "code": status}
                }
            content = json.dumps(found).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
