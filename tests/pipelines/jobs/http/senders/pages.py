"""A page in Chromium sends clicks to `raftlog http`, which has another origin."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from playwright.sync_api import Browser

from raftlog.testing import Cluster
from tests.pipelines.jobs.http.senders.servers import HOST, HttpServer
from tests.waiting import WAIT_S

TOPIC: Final = "beacons"
# A body that is labelled as JSON needs a preflight. A beacon always has credentials.
SEND_BEACONS: Final = """url => [
    navigator.sendBeacon(url, '{"by": "text beacon"}'),
    navigator.sendBeacon(url, new Blob(['{"by": "JSON beacon"}'], {type: "application/json"})),
]"""
FETCH: Final = """([url, options]) => fetch(url, {method: "POST", ...options})
    .then(response => response.status, error => error.name)"""
AS_JSON: Final = {"headers": {"Content-Type": "application/json"}, "body": '[{"by": "fetch"}]'}


@contextmanager
def web_site(directory: Path) -> Iterator[int]:
    """Serve a page, and yield the port."""
    (directory / "index.html").write_text("<title>Tea</title>")
    handler = partial(SimpleHTTPRequestHandler, directory=directory)
    with ThreadingHTTPServer((HOST, 0), handler) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        try:
            yield site.server_port
        finally:
            site.shutdown()


def check_pages(browser: Browser, cluster: Cluster, directory: Path) -> None:
    with web_site(directory) as port, closing(browser.new_page()) as page:
        allowed = f"http://localhost:{port}"
        foreign = f"http://{HOST}:{port}"
        with HttpServer(cluster.bootstrap_servers, directory, TOPIC, "--origin", allowed) as server:
            url = server.url_of(TOPIC)
            page.goto(foreign)
            page.evaluate(SEND_BEACONS, url)
            assert page.evaluate(FETCH, [url, AS_JSON]) == "TypeError"
            # The browser sends this one without a preflight, so the server must refuse it.
            page.evaluate(FETCH, [url, {"mode": "no-cors", "body": '{"by": "a foreign page"}'}])
            assert cluster.records(TOPIC) == []

            page.goto(allowed)
            assert page.evaluate(SEND_BEACONS, url) == [True, True]
            assert page.evaluate(FETCH, [url, AS_JSON]) == 200
            # The page can read a refusal, too.
            assert page.evaluate(FETCH, [server.url_of("other"), {"body": "{}"}]) == 404
            records = cluster.records(TOPIC, count=3, timeout=WAIT_S)
    senders = sorted(json.loads(record.value)["by"] for record in records)
    assert senders == ["JSON beacon", "fetch", "text beacon"]
