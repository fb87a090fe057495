"""The console below a path, as a proxy asks for its pages."""

from __future__ import annotations

import html
import re
from typing import Final
from urllib.parse import urljoin

import pytest
from command_line import Served, unique
from starlette.testclient import TestClient

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.ops.console.server import make_app
from tests.manual_pages import ROOT

ADDRESS: Final = re.compile(r'(href|src|action|data-source|data-plot|data-live)="([^"]*)"')
PREFIX: Final = {"X-Forwarded-Prefix": "/kafka"}


def test_every_link_of_every_template_begins_with_the_root() -> None:
    templates = {
        path.name: path.read_text(encoding="utf-8")
        for path in (ROOT / "raftlog" / "ops" / "console").rglob("*.html")
    }
    allowed = ("{{ root }}", "{{ linked(", "{{ newer }}", "{{ older }}", "#", "?")
    assert [
        (name, link)
        for name, text in templates.items()
        for _, link in ADDRESS.findall(text)
        if not link.startswith(allowed)
    ] == []


def test_a_proxy_that_leaves_the_path_in_the_request(admin_cluster: Served) -> None:
    app = make_app(
        Session(admin_cluster.bootstrap_servers, timeout_s=60),
        key="secret",
        path="/tools/kafka/",
    )
    topic = unique("proxied")
    with TestClient(app, base_url="http://localhost") as browser:
        assert browser.get("/tools/kafka").url.path == "/tools/kafka/sign-in"
        assert (
            browser.get("/tools/kafka/topics/?access=secret").url
            == "http://localhost/tools/kafka/topics"
        )
        assert (
            f"{topic} was created"
            in browser.post(
                "/tools/kafka/create-topic", data={"name": topic, "partitions": "1"}
            ).text
        )
        assert "was created" not in browser.get("/tools/kafka/topics").text
        sent = browser.post(f"/tools/kafka/topics/{topic}/send", data={"value": "one"})
        assert sent.url.path == f"/tools/kafka/topics/{topic}/records/0/0"
        assert (
            browser.post(
                "/tools/kafka/access/quotas",
                data={"user": topic, "name": "producer_byte_rate", "value": "1000000"},
            ).status_code
            == 200
        )
        assert (
            browser.post("/tools/kafka/theme", data={"path": "/groups", "theme": "dark"}).url.path
            == "/tools/kafka/groups"
        )
        assert {cookie.path for cookie in browser.cookies.jar} == {"/tools/kafka"}
        for page in (
            "/",
            "/groups",
            "/access/quotas",
            f"/access/users/{topic}",
            f"/topics/{topic}",
            f"/topics/{topic}/records/0/0",
        ):
            shown = browser.get(f"/tools/kafka{page}")
            assert shown.status_code == 200
            for kind, link in ADDRESS.findall(shown.text):
                address = urljoin(str(shown.url), html.unescape(link))
                assert address.startswith("http://localhost/tools/kafka/")
                assert kind != "src" or browser.get(address).status_code == 200
        browser.post(
            "/tools/kafka/access/quotas",
            data={"user": topic, "name": "producer_byte_rate", "value": ""},
        )


def test_a_proxy_that_removes_the_path(admin_cluster: Served) -> None:
    with TestClient(
        make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60)),
        base_url="http://localhost",
        follow_redirects=False,
    ) as proxy:
        links = [
            link
            for _, link in ADDRESS.findall(proxy.get("/topics", headers=PREFIX).text)
            if link.startswith("/")
        ]
        assert links
        assert all(link.startswith("/kafka/") for link in links)
        assert proxy.get("/topics/", headers=PREFIX).headers["location"] == "/kafka/topics"
        assert 'href="/kafka/topics"' in proxy.get("/nowhere", headers=PREFIX).text
        changed = proxy.post(
            "/theme",
            data={"path": "/", "theme": "dark"},
            headers=PREFIX | {"X-Forwarded-Proto": "https"},
        )
        assert changed.headers["location"] == "/kafka/"
        assert re.search("; Path=/kafka;.*; Secure$", changed.headers["set-cookie"])
        assert 'href="/topics"' in proxy.get("/topics").text
        assert (
            proxy.get("/topics", headers={"X-Forwarded-Prefix": "//example.com"}).status_code == 400
        )


@pytest.mark.parametrize(
    "path",
    ["kafka", "//example.com", "/a/../b", "/a b", '/a"', "/a;b", "https://example.com/kafka"],
)
def test_a_wrong_path_is_refused(path: str) -> None:
    with pytest.raises(InvalidArgument, match="--path must be a path such as /kafka"):
        make_app(Session("127.0.0.1:1"), path=path)
