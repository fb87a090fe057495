"""Which paths and methods lead to a topic."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftlog.pipelines.jobs.http.access import Access
from raftlog.pipelines.jobs.http.application import Application
from raftlog.pipelines.jobs.http.body_records import Splitter
from raftlog.pipelines.jobs.http.envelopes import JSON_TYPE
from raftlog.pipelines.jobs.http.rules import Rules
from raftlog.pipelines.jobs.http.signatures import Verifier

SHOP = "https://shop.example"
VERIFIER = Verifier("github", ["secret"])
LOCAL = Rules(Access(is_local=True), Splitter())
PUBLIC = Rules(Access(origins=[SHOP], is_local=False), Splitter())
WITH_TOKEN = Rules(Access(tokens=["right"], is_local=False), Splitter())
SIGNED = Rules(Access(is_local=False), Splitter(verifier=VERIFIER), VERIFIER)


def application_with(rules: Rules) -> Any:
    application = Application(["clicks"], rules)
    application.sender = AsyncMock()
    return application


def ask(
    application: Application, method: str, path: str, headers: dict[str, str], body: bytes = b"{}"
) -> tuple[int, dict[bytes, bytes]]:
    pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope = {"method": method, "path": path, "headers": pairs, "query_string": b""}
    receive = AsyncMock(return_value={"type": "http.request", "body": body, "more_body": False})
    send = AsyncMock()
    asyncio.run(application(scope | {"http_version": "1.1"}, receive, send))
    head = send.call_args_list[0].args[0]
    return head["status"], dict(head["headers"])


@pytest.mark.parametrize(
    ("rules", "headers", "status"),
    [
        (LOCAL, {}, 200),
        (LOCAL, {"host": "shop.example"}, 403),
        (PUBLIC, {"origin": SHOP}, 200),
        (PUBLIC, {"origin": "https://other.example"}, 403),
        (WITH_TOKEN, {"authorization": "Bearer right"}, 200),
        (WITH_TOKEN, {"authorization": "Bearer wrong"}, 401),
        (WITH_TOKEN, {}, 401),
        (SIGNED, {}, 401),
    ],
)
def test_a_subpath_and_head_follow_the_rules_of_a_post(
    rules: Rules, headers: dict[str, str], status: int
) -> None:
    application = application_with(rules)
    # A sender signs no HEAD. Its POST would also tell a known topic from an unknown one.
    head_status = 200 if rules is SIGNED else status
    assert ask(application, "HEAD", "/topics/clicks/v1", headers, b"")[0] == head_status
    unknown = ask(application, "HEAD", "/topics/other", headers, b"")
    assert not application.sender.send.called
    assert application.tally.traffic(0).refusal_counts == {}
    assert unknown == ask(application, "POST", "/topics/other", headers)
    assert unknown == ask(application, "POST", "/topics/other/clicks", headers)

    assert ask(application, "POST", "/topics/clicks", headers)[0] == status
    for method in ("POST", "PUT", "OPTIONS", "GET"):
        plain = ask(application, method, "/topics/clicks", headers)
        for subpath in ("/", "/v1/batch", "/batch/", "//e", "/../other", "/partitions/1"):
            assert ask(application, method, f"/topics/clicks{subpath}", headers) == plain
    written = {call.args[0] for call in application.sender.send.call_args_list}
    assert written == ({"clicks"} if status == 200 else set())


def test_head_shows_a_pause() -> None:
    assert ask(Application(["clicks"], LOCAL), "HEAD", "/topics/clicks", {}, b"")[0] == 503


def test_the_partition_in_the_path_of_an_envelope_is_not_ignored() -> None:
    application = application_with(LOCAL)
    envelope = {"content-type": JSON_TYPE}, b'{"records":[{"value":1,"partition":1}]}'
    assert ask(application, "POST", "/topics/clicks/partitions/1", *envelope)[0] == 404
    assert ask(application, "POST", "/topics/clicks", *envelope)[0] == 200
