"""The pages of groups, as a browser asks for them, with real consumers."""

from __future__ import annotations

import html
import json
import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Final
from urllib.parse import quote

import pytest
from command_line import CommandLine, Served, produce, unique
from confluent_kafka import Consumer, Producer
from page_forms import hidden_in
from share_member import ShareMember
from starlette.testclient import TestClient

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.shares import set_share_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.console.page import path_part
from raftlog.ops.console.server import make_app
from tests.waiting import eventually

BASE: Final = "http://localhost:8080"
MARKUP: Final = "<script>alert(1)</script>"
SHOWN: Final = "&lt;script&gt;alert(1)&lt;/script&gt;"
WAIT_S: Final = 60.0


@pytest.fixture(scope="module")
def browser(admin_cluster: Served) -> Iterator[TestClient]:
    with TestClient(
        make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60)), base_url=BASE
    ) as client:
        yield client


@pytest.fixture
def topic(cli: CommandLine) -> str:
    """A topic with two partitions of 20 records."""
    name = unique("read")
    cli("topics", "create", name, "-p", "2")
    produce(cli.cluster, name, {0: 20, 1: 20})
    return name


def field_in(page: str, name: str) -> str:
    """The value of a hidden field."""
    found = re.search(rf'name="{name}" value="([^"]*)"', page)
    assert found is not None, page
    return html.unescape(found[1])


def test_offsets_are_reset_after_a_preview(
    cli: CommandLine, browser: TestClient, topic: str
) -> None:
    group = unique("reset")
    cli("groups", "reset-offsets", group, "-t", topic, "--to-offset", "5", "--execute")
    page = browser.get(f"/groups/{group}").text
    assert "The group has no members." in page
    assert page.count(">15</td>") == 2
    assert browser.get(f"/groups/{group}/lag").json()["lag"][0] == 30
    # Unless it sorts by lag, the list leaves out a lag that takes long to compute.
    assert ">30</span>" in browser.get("/groups", params={"search": group, "sort": "lag"}).text
    ways = (
        ({"to": "start"}, "5 offsets read again", 0),
        ({"to": "end"}, "20 offsets skipped", 20),
        ({"to": "offset", "value": "7"}, "13 offsets read again", 7),
        ({"to": "time", "value": "-1h"}, "7 offsets read again", 0),
    )
    for given, effect, new in ways:
        preview = browser.get(f"/groups/{group}/reset", params=given).text
        assert preview.count(effect) == 2, given
        done = browser.post(f"/groups/{group}/reset", data={"plan": field_in(preview, "plan")})
        assert "2 offsets reset" in done.text
        assert done.url.path == f"/groups/{group}"
        assert {
            row["committed"] for row in cli.json("groups", "describe", group)["partitions"]
        } == {new}
    preview = browser.get(
        f"/groups/{group}/reset", params={"to": "forget", "topic": f"{topic}:1"}
    ).text
    assert (
        "1 offset deleted"
        in browser.post(f"/groups/{group}/reset", data={"plan": field_in(preview, "plan")}).text
    )
    assert (
        "nothing was deleted"
        in browser.post(f"/groups/{group}/reset", data={"action": "delete", "name": "other"}).text
    )
    deletion = {"action": "delete", "name": group}
    path = f"/groups/{group}/reset"
    outdated = hidden_in(preview, "Delete the group") | deletion
    assert "have changed since it was shown" in browser.post(path, data=outdated).text
    present = hidden_in(browser.get(path).text, "Delete the group") | deletion
    assert "is deleted" in browser.post(path, data=present).text
    assert browser.get(f"/groups/{group}").status_code == 404


def test_wrong_input_is_refused(browser: TestClient, cli: CommandLine, topic: str) -> None:
    group = unique("wrong")
    cli("groups", "reset-offsets", group, "-t", topic, "--to-latest", "--execute")
    path = f"/groups/{group}/reset"
    for given in (
        {"to": "offset", "value": "x"},
        {"to": "time", "value": "soon"},
        {"to": "x"},
        {"to": "start", "value": "-1h"},
        {"to": "forget", "value": "7"},
        {"to": "end", "topic": "missing"},
        {"to": "start", "topic": f"{topic}:9"},
    ):
        answer = browser.get(path, params=given)
        assert answer.status_code == 400, given
        assert "message bad" in answer.text, given
    for plan in ("", "[]", "{", '[["a"]]', "[[1,2,[3]]]", "7"):
        assert "message bad" in browser.post(path, data={"plan": plan}).text, plan
    assert {row["committed"] for row in cli.json("groups", "describe", group)["partitions"]} == {20}


def test_a_group_with_members_and_markup_in_its_names(
    browser: TestClient, topic: str, admin_cluster: Served
) -> None:
    group = f"{unique('a/b %2F')}{MARKUP}"
    settings = {
        "client.id": MARKUP,
        "auto.offset.reset": "earliest",
        "group.instance.id": MARKUP,
        "log_level": 0,
    }
    consumer = Consumer(
        {"bootstrap.servers": admin_cluster.bootstrap_servers, "group.id": group} | settings
    )
    consumer.subscribe([topic])
    deadline_s = time.monotonic() + WAIT_S
    while not consumer.assignment():
        assert time.monotonic() < deadline_s
        consumer.poll(0.1)
    # It shows what it knows while it asks for the news.
    while SHOWN not in browser.get("/groups").text:
        assert time.monotonic() < deadline_s
        time.sleep(0.1)
    path = f"/groups/{path_part(group)}"
    pages = {
        each: browser.get(each).text
        for each in (
            "/groups",
            path,
            f"{path}/reset?to=start&topic={topic}",
            f"/groups?search={quote(MARKUP)}",
        )
    }
    for address, page in pages.items():
        assert SHOWN in page, address
        assert MARKUP not in page, address
    assert path in pages["/groups"]
    assert not re.search("<option( selected)?></option>", pages["/groups"]), "no choice is empty"
    assert (
        '<td class="number">1</td>'
        in browser.get("/groups?sort=-members&state=stable&type=classic").text
    )
    assert pages[path].count(SHOWN) >= 6, "title, heading, member, its instance, and two partitions"
    refused = browser.post(
        f"{path}/reset",
        data={"plan": field_in(pages[f"{path}/reset?to=start&topic={topic}"], "plan")},
    )
    assert "stop its members first" in refused.text
    assert MARKUP not in refused.text
    consumer.close()


def test_from_a_corrected_record_to_the_groups_that_have_to_skip_it(
    cli: CommandLine, browser: TestClient
) -> None:
    topic = unique("mend")
    group = unique("billing")
    cli("topics", "create", topic, "-p", "1")
    producer = Producer({"bootstrap.servers": cli.cluster.bootstrap_servers, "log_level": 0})
    for number in range(12):
        producer.produce(
            topic, json.dumps({"id": number, "total": number + 0.5 if number < 11 else "11,50"})
        )
    assert producer.flush(WAIT_S) == 0
    cli("groups", "reset-offsets", group, "-t", topic, "--to-offset", "10", "--execute")
    assert browser.get(f"/topics/{topic}").text.count("total is a text, not a number") == 1
    readers = browser.get(f"/topics/{topic}/groups").text
    assert f"/groups/{group}" in readers
    assert '<td class="number">2</td>' in readers
    sent = browser.post(
        f"/topics/{topic}/send?like=0/11",
        data={"value": '{"id": 11, "total": 11.5}'},
    )
    assert sent.url.path == f"/topics/{topic}/records/0/12"
    assert "The old record is still in the topic" in sent.text
    (skip,) = re.findall(r'href="(/groups/[^"]*/reset[^"]*)"', sent.text)
    preview = browser.get(html.unescape(skip)).text
    assert "2 offsets skipped" in preview
    browser.post(f"/groups/{group}/reset", data={"plan": field_in(preview, "plan")})
    assert "has not finished it" not in browser.get(str(sent.url)).text
    # The page does not wait for counts that take long.
    by_records = {"search": topic, "sort": "-records"}
    eventually(lambda: ">13</td>" in browser.get("/topics", params=by_records).text)


def test_a_share_group(browser: TestClient, cli: CommandLine, topic: str) -> None:
    group = unique("workers")
    with ShareMember(cli, group, topic):
        page = browser.get(f"/groups/{group}").text
        assert f"{topic}:0,1" in page
        assert f"{topic}-0" in page
        assert "1 member of this group runs" in browser.get(f"/groups/{group}/reset").text
    preview = browser.get(
        f"/groups/{group}/reset", params={"to": "offset", "value": "5", "topic": topic}
    ).text
    assert (
        "2 offsets reset"
        in browser.post(f"/groups/{group}/reset", data={"plan": field_in(preview, "plan")}).text
    )
    assert cli.json("groups", "describe", group)["lag"] == 30
    assert (
        "whole topics"
        in browser.get(
            f"/groups/{group}/reset", params={"to": "forget", "topic": f"{topic}:0"}
        ).text
    )
    preview = browser.get(f"/groups/{group}/reset", params={"to": "forget"}).text
    assert (
        "2 offsets deleted"
        in browser.post(f"/groups/{group}/reset", data={"plan": field_in(preview, "plan")}).text
    )
    assert cli.json("groups", "describe", group)["partitions"] == []


@pytest.mark.long
@pytest.mark.parametrize("name", ["..", ".", "a/b", "%2F", "%", "?x=#", "~2F", "~", "ä 椅"])
def test_odd_names_in_addresses(
    browser: TestClient, cli: CommandLine, topic: str, name: str
) -> None:
    cli("groups", "reset-offsets", name, "-t", topic, "--to-latest", "--execute")
    answer = browser.get(f"/groups/{path_part(name)}")
    assert answer.status_code == 200
    assert f"<bdi>{html.escape(name)}</bdi>" in answer.text


def test_an_old_preview_is_refused(browser: TestClient, cli: CommandLine, topic: str) -> None:
    group = unique("moved")
    path = f"/groups/{group}/reset"
    given = {"to": "offset", "value": "10", "topic": topic}
    plan = field_in(browser.get(path, params=given).text, "plan")
    cli("groups", "reset-offsets", group, "-t", topic, "--to-offset", "15", "--execute")
    assert "has changed since it was shown" in browser.post(path, data={"plan": plan}).text
    assert {row["committed"] for row in cli.json("groups", "describe", group)["partitions"]} == {15}

    path = f"/groups/{unique('new')}/reset"
    plan = field_in(browser.get(path, params=given).text, "plan")
    cli("topics", "delete", topic, "--yes")
    cli("topics", "create", topic, "-p", "2")
    assert "deleted or replaced" in browser.post(path, data={"plan": plan}).text


def test_only_the_topic_and_records_that_were_shown_are_deleted(
    browser: TestClient, cli: CommandLine, topic: str
) -> None:
    form = hidden_in(browser.get(f"/topics/{topic}/settings").text, "Delete the topic")

    def delete(what: str) -> str:
        fields = form | {"name": topic, "what": what}
        return browser.post(f"/topics/{topic}/delete", data=fields).text

    produce(cli.cluster, topic, {0: 3})
    assert "Stop its producers" in delete("topic")
    page = delete("records")
    assert "written since are kept" in page
    assert "deletes up to 3 records" in page

    cli("topics", "delete", topic, "--yes")
    cli("topics", "create", topic, "-p", "2")
    produce(cli.cluster, topic, {0: 20, 1: 20})
    for what in ("records", "topic"):
        page = delete(what)
        assert "deleted and created again" in page
        assert "deletes up to 40 records" in page


def test_settings_claim_and_accept_nothing_wrong(browser: TestClient, topic: str) -> None:
    path = f"/topics/{topic}/settings"
    browser.post(path, data={"name": "retention.ms", "value": "30d"})
    assert "Nothing is set" not in browser.get(path, params={"search": "compression"}).text
    assert "No setting matches" in browser.get(path, params={"search": "zzz"}).text
    for answer in (
        browser.post(path, data={"name": "cleanup.policy", "value": " "}),
        browser.post("/create-topic", data={"name": unique("t"), "configs": "cleanup.policy="}),
    ):
        assert "an empty cleanup.policy" in answer.text


def test_the_position_of_dead_letters_is_no_queue(
    browser: TestClient, cli: CommandLine, topic: str
) -> None:
    group = f"{unique('billing')}.dead-letters"
    with Brokers(Session(cli.cluster.bootstrap_servers, timeout_s=60)) as brokers:
        set_share_offsets(brokers, group, {TopicPartition(topic, 0): 3})
    eventually(lambda: group in browser.get("/groups?internal=1&sort=lag").text)
    for path in ("/", f"/topics/{topic}/groups"):
        assert group not in browser.get(path).text
    for path in (f"/groups/{group}", f"/groups/{group}/reset?to=end"):
        page = browser.get(path).text
        assert "stores which dead letters" in page
        assert 'name="plan"' not in page
    refused = browser.post(f"/groups/{group}/reset", data={"action": "delete", "name": group})
    assert "nothing was changed: raftlog keeps its own state" in refused.text


@pytest.mark.skipif(not hasattr(time, "tzset"), reason="the time zone can't be changed")
def test_the_time_of_a_reset_is_utc(browser: TestClient, cli: CommandLine) -> None:
    name = unique("timed")
    cli("topics", "create", name, "-p", "1")
    noon = datetime.now(UTC).replace(hour=12, minute=0, second=0, microsecond=0) - timedelta(days=1)
    produce(cli.cluster, name, {0: 5}, first_ms=int(noon.timestamp()) * 1000 - 3)
    given = {"to": "time", "value": f"{noon:%Y-%m-%d %H:%M}", "topic": name}
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "JST-9")
            time.tzset()
            page = browser.get(f"/groups/{name}/reset", params=given).text
    finally:
        time.tzset()
    assert json.loads(field_in(page, "plan"))["moves"] == [[name, 0, None, 3]]
