"""The pages of `raftlog console`, as a browser asks for them, with a real cluster."""

from __future__ import annotations

import csv
import io
import json
import re
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import pytest
from command_line import TIMEOUT_S, Served, output, unique
from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from matrix.outcome import wait_for
from page_forms import hidden_in
from registries import small_registry
from starlette.testclient import TestClient

from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import start_registry, stopping_registries
from raftlog.ops.console.server import make_app
from raftlog.ops.local.up.lazy_console import open_lazily

BASE: Final = "http://localhost:8080"
MARKUP: Final = "<script>alert('x')</script>\"&"
SHOWN: Final = "&lt;script&gt;alert(&#39;x&#39;)&lt;/script&gt;&#34;&amp;"
DIGITS: Final = "12345678901234567890.10"


@pytest.fixture(scope="module")
def browser(admin_cluster: Served) -> Iterator[TestClient]:
    with TestClient(
        make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60)), base_url=BASE
    ) as client:
        yield client


@pytest.fixture
def topic(browser: TestClient) -> str:
    """A topic with two partitions, created by the form."""
    name = unique("console")
    created = browser.post(
        "/create-topic", data={"name": name, "partitions": "2", "configs": "retention.ms=7d\r\n"}
    )
    assert f"{name} was created. It keeps records for 7 days" in created.text
    assert created.url.path == f"/topics/{name}/partitions"
    return name


def send(browser: TestClient, topic: str, **fields: str) -> str:
    """Send a record by the form. Returns the path of its page."""
    answer = browser.post(f"/topics/{topic}/send", data=fields)
    assert answer.status_code == 200, answer.text
    return answer.url.path


def offsets_in(page: str) -> list[tuple[int, int]]:
    """The partition and offset of each record in a list."""
    return [
        (int(partition), int(offset))
        for partition, offset in re.findall(r'<tr id="r(\d+)-(\d+)">', page)
    ]


def test_a_topic_from_its_creation_to_its_end(browser: TestClient, topic: str) -> None:
    assert topic in browser.get("/topics", params={"search": topic}).text
    settings = browser.get(f"/topics/{topic}/settings").text
    assert "604800000" in settings
    assert "Set for this topic" in settings
    changed = browser.post(
        f"/topics/{topic}/settings", data={"name": "retention.ms", "value": "never"}
    )
    assert "Invalid value never" in changed.text
    changed = browser.post(
        f"/topics/{topic}/settings", data={"name": "retention.ms", "value": "2h"}
    )
    assert "retention.ms is 7200000" in changed.text
    assert (
        "has its default again"
        in browser.post(
            f"/topics/{topic}/settings", data={"name": "retention.ms", "action": "reset"}
        ).text
    )
    assert (
        "has 3 partitions now"
        in browser.post(f"/topics/{topic}/partitions", data={"count": "3"}).text
    )
    send(browser, topic, value="x")
    path = f"/topics/{topic}/settings"
    compact = {"name": "cleanup.policy", "value": "compact,delete"}
    for typed in ("", "another"):
        asked = browser.post(path, data=compact | {"confirm": typed})
        assert asked.status_code == 409
        assert f"{topic}: up to 1 record, because compaction" in asked.text
    confirmed = hidden_in(asked.text, "Change it") | {"confirm": topic}
    assert "cleanup.policy is compact" in browser.post(path, data=confirmed).text
    assert "replaced or reconfigured" in browser.post(path, data=confirmed).text
    page = browser.get(path).text
    assert "deletes up to 1 record of 3 partitions" in page
    deletion = f"/topics/{topic}/delete"
    form = hidden_in(page, "Delete all records") | {"name": topic}
    assert "does not say what to delete" in browser.post(deletion, data=form).text
    form["what"] = "records"
    assert "nothing was deleted" in browser.post(deletion, data=form | {"name": "other"}).text
    assert f"all records of {topic} were deleted" in browser.post(deletion, data=form).text
    assert not offsets_in(browser.get(f"/topics/{topic}").text)
    assert "was deleted" in browser.post(deletion, data=form | {"what": "topic"}).text
    wait_for(
        lambda: browser.get(f"/topics/{topic}/partitions").status_code == 404,
        "all brokers to know that the topic is deleted",
    )
    assert "no such topic" in browser.get(f"/topics/{topic}/partitions").text


def test_markup_stays_text_everywhere(browser: TestClient, topic: str) -> None:
    headers = f"{MARKUP}: {MARKUP}"
    path = send(browser, topic, key=MARKUP, value=json.dumps({MARKUP: MARKUP}), headers=headers)
    plain = send(browser, topic, key="k", value=MARKUP)
    place = path.removeprefix(f"/topics/{topic}/records/")
    pages = {
        "the list of records": f"/topics/{topic}",
        "a search": f"/topics/{topic}?text={quote(MARKUP)}&key={quote(MARKUP)}",
        "a record": path,
        "a text": plain,
        "a form": f"/topics/{topic}/send?like={place}",
        "a list": f"/topics?search={quote(MARKUP)}",
        "a topic that does not exist": f"/topics/{quote(MARKUP, safe='')}/partitions",
        "a wrong time": f"/topics/{topic}?from={quote(MARKUP)}",
        "a search in the settings": f"/topics/{topic}/settings?search={quote(MARKUP)}",
    }
    for what, address in pages.items():
        text = browser.get(address).text
        assert "<script>alert" not in text, what
        assert "&lt;script&gt;alert(" in text, what
    refused = browser.post("/create-topic", data={"name": MARKUP, "configs": f"{MARKUP}=1"})
    assert refused.status_code == 400
    assert SHOWN in refused.text
    assert "<script>alert" not in refused.text


def test_pages_of_records(admin_cluster: Served, browser: TestClient, topic: str) -> None:
    producer = Producer({"bootstrap.servers": admin_cluster.bootstrap_servers})
    for number in range(180):
        value = json.dumps(
            {"customer": {"id": number % 9}, "note": "Kettle" if number == 77 else "lamp"}
        )
        producer.produce(
            topic,
            value,
            str(number),
            partition=number % 2,
            timestamp=1_700_000_000_000 + number * 1000,
        )
    producer.flush()
    newest_first = [(number % 2, number // 2) for number in reversed(range(180))]
    page = browser.get(f"/topics/{topic}").text
    found = []
    while True:
        found += offsets_in(page)
        older = re.search(r'<a href="(\?before=[^"]+)">Older', page)
        if older is None:
            break
        page = browser.get(f"/topics/{topic}{older[1]}").text
    assert found == newest_first
    oldest = browser.get(f"/topics/{topic}", params={"from": "oldest"}).text
    assert offsets_in(oldest) == newest_first[::-1][:50]
    assert offsets_in(
        browser.get(f"/topics/{topic}", params={"from": "2023-11-14T22:15:20Z"}).text
    )[:2] == [(0, 60), (1, 60)]
    assert offsets_in(
        browser.get(f"/topics/{topic}", params={"offset": "88", "partition": "1"}).text
    ) == [(1, 88), (1, 89)]
    assert offsets_in(browser.get(f"/topics/{topic}", params={"text": "kettle"}).text) == [(1, 38)]
    assert offsets_in(browser.get(f"/topics/{topic}", params={"key": "77"}).text) == [(1, 38)]
    assert (
        len(
            offsets_in(
                browser.get(
                    f"/topics/{topic}", params={"where": "customer.id=7 and note!=Kettle"}
                ).text
            )
        )
        == 20
    )
    for wrong in (
        {"offset": "x"},
        {"partition": "x"},
        {"partition": "7"},
        {"from": "soon"},
        {"where": "x"},
        {"before": "x"},
    ):
        answer = browser.get(f"/topics/{topic}", params=wrong)
        assert answer.status_code in (400, 404), wrong
        assert "message bad" in answer.text, wrong

    ends = re.search(r'data-ends="([^"]+)"', browser.get(f"/topics/{topic}").text)
    assert ends is not None
    send(browser, topic, value="new", partition="1")
    newer = browser.get(f"/topics/{topic}/newer", params={"after": ends[1]}).text
    assert offsets_in(newer) == [(1, 90)]

    lines = browser.get(
        f"/topics/{topic}/export.jsonl", params={"where": "customer.id=7"}
    ).text.splitlines()
    assert len(lines) == 20
    assert json.loads(lines[-1])["key"] == "178"
    rows = list(
        csv.reader(
            io.StringIO(
                browser.get(
                    f"/topics/{topic}/export.csv", params={"from": "oldest", "count": "120"}
                ).text
            )
        )
    )
    assert len(rows) == 121
    assert rows[1][:4] == ["0", "0", "2023-11-14T22:13:20.000Z", "0"]


def test_a_record_is_corrected_and_sent_again(browser: TestClient, topic: str) -> None:
    value = f'{{"id":7,"total":{DIGITS}}}'
    first = send(
        browser, topic, key="k", value=value, headers="trace: 1\nretries: base64:AAAAAg==\nempty"
    )
    page = browser.get(first).text
    assert DIGITS in page
    assert "\\u0000\\u0000\\u0000\\u0002" in page
    again = browser.post(first)
    assert again.url.path != first
    assert DIGITS in again.text
    form = browser.get(
        f"/topics/{topic}/send", params={"like": first.removeprefix(f"/topics/{topic}/records/")}
    ).text
    fields = fields_in(form)
    repaired = send(
        browser, topic, **fields | {"value": fields["value"].replace('"id": 7', '"id": 8')}
    )
    exported = [
        json.loads(line) for line in browser.get(f"/topics/{topic}/export.jsonl").text.splitlines()
    ]
    assert [record["value"] for record in exported] == [value, value, value.replace("7", "8", 1)]
    assert all(
        record["headers"] == exported[0]["headers"] and record["key"] == "k" for record in exported
    )
    assert exported[-1]["offset"] == int(repaired.rpartition("/")[2])
    refused = browser.post(f"/topics/{topic}/send", data=fields | {"value": "{"})
    assert refused.status_code == 400
    assert "not JSON any more" in refused.text
    refused = browser.post(f"/topics/{topic}/send", data={"value": "x", "partition": "99"})
    assert refused.status_code == 400
    assert "no such partition" in refused.text
    missing = browser.get(f"/topics/{topic}/records/0/999")
    assert missing.status_code == 404
    assert "no such record" in missing.text


def fields_in(form: str) -> dict[str, str]:
    """What a browser would send for a form."""
    import html

    texts = dict(re.findall(r'<textarea name="(\w+)"[^>]*>\n(.*?)</textarea>', form, re.DOTALL))
    inputs = re.findall(r'<input (?:type="hidden" )?name="(\w+)" value="([^"]*)"', form)
    return {
        name: html.unescape(value)
        for name, value in [*texts.items(), *inputs]
        if name not in ("path", "theme")
    }


def test_records_with_a_schema(admin_cluster: Served, topic: str) -> None:
    schema = {
        "type": "record",
        "name": "Order",
        "fields": [{"name": "id", "type": "long"}, {"name": "item", "type": "string"}],
    }
    with small_registry() as url:
        encode = AvroSerializer(SchemaRegistryClient({"url": url}), json.dumps(schema))
        producer = Producer({"bootstrap.servers": admin_cluster.bootstrap_servers})
        producer.produce(
            topic,
            encode(
                {"id": 2**53 + 1, "item": "tea"}, SerializationContext(topic, MessageField.VALUE)
            ),
            partition=0,
        )
        producer.flush()
        with TestClient(
            make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60), registry=url),
            base_url=BASE,
        ) as browser:
            assert offsets_in(
                browser.get(f"/topics/{topic}", params={"where": f"id={2**53 + 1}"}).text
            ) == [(0, 0)]
            send(
                browser,
                topic,
                value='{"id": 9007199254740995, "item": "milk"}',
                encode="on",
                partition="0",
            )
            assert "9007199254740995" in browser.get(f"/topics/{topic}/records/0/1").text
            refused = browser.post(
                f"/topics/{topic}/send",
                data={"value": '{"id": "x"}', "encode": "on"},
            )
            assert refused.status_code == 400
            assert "the value does not fit schema" in refused.text


def test_the_schemas_of_the_cluster(admin_cluster: Served, topic: str) -> None:
    session = Session(admin_cluster.bootstrap_servers, timeout_s=60)
    schemas = [
        {"type": "record", "name": "Order", "fields": [{"name": "id", "type": kind}]}
        for kind in ("int", "long")
    ]
    with (
        stopping_registries(),
        TestClient(make_app(session, registry="local"), base_url=BASE) as browser,
    ):
        client = SchemaRegistryClient({"url": start_registry(session)})
        plain = unique("plain")
        assert browser.get(f"/topics/{plain}/send").status_code == 404
        browser.post("/create-topic", data={"name": plain})
        form = browser.get(f"/topics/{plain}/send").raise_for_status().text
        assert 'name="encode"' not in form, "there is no schema to encode with"
        for schema in schemas:
            client.register_schema(f"{topic}-value", Schema(json.dumps(schema), "AVRO"))
        assert 'name="encode"' in browser.get(f"/topics/{topic}/send").text
        sent = browser.post(f"/topics/{topic}/send", data={"value": '{"id": 1}', "encode": "on"})
        assert f"/schemas/{topic}-value?version=2" in sent.text
        assert f"/schemas/{topic}-value" in browser.get("/schemas", params={"search": topic}).text
        newest, oldest = (
            browser.get(f"/schemas/{topic}-value{version}").text for version in ("", "?version=1")
        )
        assert "long" in newest
        assert "BACKWARD" in newest
        assert f"/topics/{topic}" in newest
        assert "long" not in oldest
        assert "not found" in browser.get("/schemas/nothing").text


def test_the_overview(browser: TestClient, topic: str) -> None:
    page = browser.get("/").text
    assert page.count("broker, controller") >= 3
    assert "active" in page
    assert "Needs attention" in browser.get("/attention").text
    rates: dict[str, Any] = browser.get("/rates").json()
    assert len(rates["time"]) == len(rates["records"]) == len(rates["bytes"]) > 0
    assert browser.get("/no-such-page").status_code == 404


def test_messages_are_shown_once(browser: TestClient, topic: str) -> None:
    browser.post(f"/topics/{topic}/partitions", data={"count": "1"}, follow_redirects=False)
    first, second = (browser.get(f"/topics/{topic}/partitions").text for _ in range(2))
    assert "message bad" in first
    assert "message bad" not in second


def test_colours_and_addresses_of_others(browser: TestClient) -> None:
    for path, wanted in (
        ("/topics?page=2", "/topics?page=2"),
        ("//evil.example", "/"),
        ("/\\evil.example", "/"),
        ("https://evil.example", "/"),
    ):
        answer = browser.post(
            "/theme", data={"theme": "dark", "path": path}, follow_redirects=False
        )
        assert answer.headers["location"] == wanted
    assert 'data-theme="dark"' in browser.get("/topics").text
    browser.post("/theme", data={"theme": "", "path": "/"})


def test_a_key_for_those_who_need_one(admin_cluster: Served) -> None:
    app = make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60), key="secret")
    with TestClient(app, base_url=BASE) as browser:
        assert browser.get("/topics").url.path == "/sign-in"
        assert browser.get("/topics?access=wrong").url.path == "/sign-in"
        assert browser.post("/create-topic", data={"name": "never"}).url.path == "/sign-in"
        opened = browser.get("/topics?search=a&access=secret")
        assert opened.status_code == 200, "the key does not stay in the address"
        assert str(opened.url) == f"{BASE}/topics?search=a", "the key does not stay in the address"
        browser.post("/sign-out")
        assert browser.get("/topics").url.path == "/sign-in"


def test_the_console_of_up_starts_when_somebody_opens_it(admin_cluster: Served) -> None:
    console = open_lazily(admin_cluster.bootstrap_servers, port=0)
    assert console is not None
    try:
        console.tick()
        assert console.process_id is None, "nobody has opened it"
        with ThreadPoolExecutor(1) as browser:
            opened = browser.submit(
                lambda: urllib.request.urlopen(console.address, timeout=TIMEOUT_S).read()
            )
            while not opened.done():
                console.tick()
                time.sleep(0.05)
        assert b"Without a full ISR" in opened.result()
        assert console.process_id is not None
    finally:
        console.close()
    assert console.process_id is None


def test_a_cluster_that_does_not_answer() -> None:
    with TestClient(make_app(Session("127.0.0.1:1", timeout_s=0.2)), base_url=BASE) as browser:
        answer = browser.get("/topics")
    assert answer.status_code == 503
    assert "cluster unreachable" in answer.text
    assert "data-reload" in answer.text


def test_topics_in_the_order_of_their_records(browser: TestClient) -> None:
    """Thousands of topics take a while to count.

    The page comes at once, and asks again until the list is in order.
    """
    common = unique("counted")
    names = [f"{common}-{number}" for number in range(3)]
    for name, count in zip(names, (1, 3, 2), strict=True):
        browser.post("/create-topic", data={"name": name, "partitions": "1"})
        for _ in range(count):
            send(browser, name, value="one")

    def listed() -> list[str]:
        page = browser.get(f"/topics?search={common}&sort=-records").text
        return [] if "being counted" in page else re.findall(rf'href="/topics/({common}-\d)"', page)

    wait_for(lambda: listed() == [names[1], names[2], names[0]], "the topics in order")


def test_schemas_are_found_without_an_option(raftlog_cluster_factory: Any, tmp_path: Path) -> None:
    cluster = raftlog_cluster_factory(nodes=1)
    schema = tmp_path / "payment.avsc"
    schema.write_text('{"type":"record","name":"P","fields":[{"name":"cents","type":"int"}]}')
    session = Session(cluster.bootstrap_servers, timeout_s=60)
    with stopping_registries(), TestClient(make_app(session), base_url=BASE) as browser:
        assert browser.get("/schemas").status_code == 404
        options = ("--registry", "local", "--schema", str(schema))
        output(cluster, "produce", "payments", *options, stdin='{"cents":250}\n')
        page = browser.get("/topics/payments").text
        assert "cents" in page
        assert 'href="/schemas"' in page
        assert "checked with" not in browser.get("/attention").text

    # Client properties may have a login, which a registry would use for other people.
    config = tmp_path / "client.properties"
    config.write_text("security.protocol=PLAINTEXT\n")
    session = Session(cluster.bootstrap_servers, timeout_s=60, config=config)
    with TestClient(make_app(session), base_url=BASE) as browser:
        assert browser.get("/schemas").status_code == 404
