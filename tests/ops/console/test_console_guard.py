"""The console refuses requests that do not come from its own pages."""

from __future__ import annotations

import pytest
from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

from raftlog.ops.console.guard import Guard

OWN = {"host": "localhost:8080", "sec-fetch-site": "same-origin"}
LINK = {"sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate", "sec-fetch-dest": "document"}


def guard(*hosts: str) -> Guard:
    return Guard(PlainTextResponse("reached"), hosts=hosts)


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("GET", OWN),
        ("POST", OWN | {"origin": "http://localhost:8080"}),
        ("GET", {"host": "127.0.0.1:8080"}),  # Such as curl.
        ("POST", {"host": "[::1]:8080", "origin": "http://[::1]:8080"}),
        ("GET", {"host": "192.0.2.7", "sec-fetch-site": "none"}),
        ("GET", {"host": "Kafka.Example.com"}),
        (
            "POST",
            {
                "host": "127.0.0.1:8080",
                "origin": "https://kafka.example.com",
                "x-forwarded-host": "kafka.example.com, inner",
            },
        ),
        ("GET", {"host": "localhost"} | LINK),  # From a chat or a wiki.
    ],
)
def test_own_requests(method: str, headers: dict[str, str]) -> None:
    assert guard("kafka.example.com").problem_of(method, Headers(headers)) is None


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("GET", {"host": "evil.example"}),  # DNS rebinding.
        ("GET", {"host": "localhost.evil.example:8080"}),
        ("GET", {"host": "127.0.0.1.evil.example"}),
        ("GET", {"host": ""}),
        ("GET", {"host": "evil.example", "x-forwarded-host": "localhost"}),
        (
            "POST",
            {
                "host": "localhost:8080",
                "origin": "http://evil.example",
                "x-forwarded-host": "evil.example",
            },
        ),
        (
            "POST",
            {
                "host": "localhost:8080",
                "origin": "http://evil.example",
                "x-forwarded-host": "localhost",
            },
        ),
        ("GET", {"host": "[::1"}),
        ("POST", {"host": "localhost:8080", "origin": "http://evil.example"}),
        # Another program on this machine.
        ("POST", {"host": "localhost:8080", "origin": "http://localhost:3000"}),
        ("POST", {"host": "localhost:8080", "origin": "null"}),
        ("POST", {"host": "localhost"} | LINK),
        (
            "GET",
            {
                "host": "localhost",
                "sec-fetch-site": "cross-site",
                "sec-fetch-mode": "no-cors",
                "sec-fetch-dest": "script",
            },
        ),
        (
            "GET",
            {
                "host": "localhost",
                "sec-fetch-site": "same-site",
                "sec-fetch-mode": "navigate",
                "sec-fetch-dest": "iframe",
            },
        ),
    ],
)
def test_requests_of_others(method: str, headers: dict[str, str]) -> None:
    assert guard().problem_of(method, Headers(headers)) is not None


def test_answers_are_protected() -> None:
    client = TestClient(guard(), base_url="http://localhost")
    assert client.get("/").text == "reached"
    refused = client.get("/", headers={"host": "evil.example"})
    assert refused.status_code == 403
    assert "--allow-host evil.example" in refused.text
    for answer in (client.get("/"), refused):
        policy = answer.headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert "frame-ancestors 'none'" in policy
