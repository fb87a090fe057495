"""Records with schemas and records of careless producers in the console, with a real cluster."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterator
from typing import Any, Final

import pytest
from command_line import TIMEOUT_S, CommandLine, Served, unique
from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from registries import small_registry
from starlette.testclient import TestClient
from zones import in_japan  # noqa: F401

from raftlog import Admin, Reject, work
from raftlog.clients.connection.session import Session
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster

BASE: Final = "http://localhost:8080"
CHAIN: Final = {"type": "record", "name": "N", "fields": [{"name": "next", "type": ["null", "N"]}]}


@pytest.fixture(scope="module")
def registry() -> Iterator[str]:
    with small_registry() as url:
        yield url


@pytest.fixture(scope="module")
def browser(admin_cluster: Served, registry: str) -> Iterator[TestClient]:
    with TestClient(
        make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60), registry=registry),
        base_url=BASE,
    ) as client:
        yield client


@pytest.fixture
def topic(cli: CommandLine) -> str:
    name = unique("records")
    cli("topics", "create", name)
    return name


def registered(registry: str, subject: str, schema: Any) -> bytes:
    """The bytes with which its records begin."""
    return b"\0" + SchemaRegistryClient({"url": registry}).register_schema(
        subject, Schema(json.dumps(schema), "AVRO")
    ).to_bytes(4)


def write(cli: CommandLine, topic: str, value: bytes, **more: Any) -> None:
    producer = Producer({"bootstrap.servers": cli.cluster.bootstrap_servers})
    producer.produce(topic, value, **more)
    assert producer.flush(TIMEOUT_S) == 0


def submitted(
    browser: TestClient, topic: str, offset: int = 0, /, **changes: str
) -> dict[str, str]:
    """Open a record of partition 0 in the form, and send it as a browser would.

    Returns what the form had.
    """
    page = browser.get(f"/topics/{topic}/send?like=0/{offset}").text
    found = re.findall(r'name="(key|layout)" value="([^"]*)"', page) + re.findall(
        r'<textarea name="(\w+)"[^>]*>\n(.*?)</textarea>', page, re.DOTALL
    )
    fields = {name: html.unescape(text) for name, text in found} | dict.fromkeys(
        re.findall(r'name="(\w+)" checked', page), "on"
    )
    answer = browser.post(f"/topics/{topic}/send?like=0/{offset}", data=fields | changes)
    assert answer.status_code == 200, answer.text
    return fields


def stored(cli: CommandLine, topic: str) -> list[dict[str, Any]]:
    return [
        json.loads(line) | {"offset": 0, "timestamp": 0}
        for line in cli("consume", topic, "--json").splitlines()
    ]


@pytest.mark.parametrize(
    "is_in_header", [False, True], ids=["schema-id-in-payload", "schema-id-in-header"]
)
def test_a_record_is_sent_again_with_its_own_schemas(
    browser: TestClient, cli: CommandLine, registry: str, topic: str, is_in_header: bool
) -> None:
    twins = [
        {"type": "record", "name": name, "fields": [{"name": "account", "type": "long"}]}
        for name in ("Opened", "Closed")
    ]
    key = registered(registry, f"{topic}-key", "string")
    value = registered(registry, f"{topic}-value", twins)
    registered(registry, f"{topic}-key", ["null", "string"])
    registered(registry, f"{topic}-value", twins[::-1])
    if is_in_header:
        write(
            cli,
            topic,
            b"\2\x0e",
            key=b"\x08anna",
            headers=[("__key_schema_id", key), ("__value_schema_id", value)],
        )
    else:
        write(cli, topic, value + b"\2\x0e", key=key + b"\x08anna")
    assert (
        f"<dd>{7 if is_in_header else 17} B</dd>"
        in browser.get(f"/topics/{topic}/records/0/0").text
    ), "the size is that of the stored record"
    shown = submitted(browser, topic)
    assert (shown["key"], json.loads(shown["value"])) == ("anna", {"Closed": {"account": 7}})
    submitted(browser, topic, key="beth")
    first, same, other = stored(cli, topic)
    assert same == first
    assert other == first | {"key": first["key"].replace("anna", "beth")}


def test_an_untouched_value_is_not_encoded_again(
    browser: TestClient, cli: CommandLine, registry: str, topic: str
) -> None:
    numbers = registered(registry, f"{topic}-value", {"type": "array", "items": "int"})
    in_two_blocks = numbers + b"\2\2\2\4\0"
    write(cli, topic, in_two_blocks)
    submitted(browser, topic, key="k")
    with Admin(cli.cluster.bootstrap_servers) as admin:
        sent = [(each.key, each.value) for each in admin.consume(topic)]
    assert sent == [(None, in_two_blocks), (b"k", in_two_blocks)]


def test_an_unchanged_key_keeps_its_partition(browser: TestClient, cli: CommandLine) -> None:
    topic = unique("placed")
    cli("topics", "create", topic, "-p", "6")
    # No partitioner puts all of these keys into one partition.
    keys = [None, b"", b"k1", b"k2", b"\xff"]
    headers = [("a:b", b"c"), (" a\n", None), ("", b""), ("a", b" b\r")]
    for key in keys:
        write(cli, topic, b'{"a" :"\\u00fc"}', key=key, headers=headers, partition=0)
    for offset in range(len(keys)):
        assert browser.post(f"/topics/{topic}/records/0/{offset}").status_code == 200
        submitted(browser, topic, offset)
    records = stored(cli, topic)
    originals = records[: len(keys)]
    assert records[len(keys) :] == [each for each in originals for _ in range(2)]

    submitted(browser, topic, partition="4")
    assert originals[0] | {"partition": 4} in stored(cli, topic)


def test_a_form_whose_original_is_gone(browser: TestClient, topic: str) -> None:
    address = f"/topics/{topic}/send?like=0/7"
    refused = browser.post(address, data={"value": "typed"})
    assert refused.status_code == 400
    assert "type a partition: the original was in 0" in refused.text
    assert "typed</textarea>" in refused.text
    sent = browser.post(address, data={"value": "typed", "partition": "0"})
    assert sent.url.path == f"/topics/{topic}/records/0/0"


@pytest.mark.parametrize("name", ["a\0b", '"a\\u0000b"', '"\\udcff"', "a\ufffd"], ids=ascii)
def test_a_header_that_would_change_is_refused(browser: TestClient, topic: str, name: str) -> None:
    refused = browser.post(f"/topics/{topic}/send", data={"headers": f"{name}: c"})
    assert refused.status_code == 400
    assert "rename or remove it" in refused.text


def test_a_record_that_cannot_be_decoded_is_shown_with_the_reason(
    browser: TestClient, cli: CommandLine, registry: str, topic: str
) -> None:
    write(cli, topic, registered(registry, f"{topic}-value", CHAIN) + b"\2" * 10_000 + b"\0")
    for path in ("", "/records/0/0", "/export.jsonl"):
        assert (
            "it is nested more than 200 levels deep" in browser.get(f"/topics/{topic}{path}").text
        )
    submitted(browser, topic)
    first, same = stored(cli, topic)
    assert same == first


def test_json_that_is_cut_off_or_deep(browser: TestClient, cli: CommandLine, topic: str) -> None:
    write(
        cli,
        topic,
        json.dumps({"log": json.dumps([{"id": number} for number in range(50_000)])})[
            :190_000
        ].encode(),
    )
    write(cli, topic, b"[" * 500 + b"1," * 50_000 + b"1" + b"]" * 500)
    write(cli, topic, b'{"a":' * 5000 + b"1" + b"}" * 5000)
    write(cli, topic, b'{"a":' + b"[" * 400_000 + b"]" * 400_000 + b"}")  # It fills the C stack.
    for path in ("records/0/0", "records/0/1", "records/0/2", "records/0/3", "send?like=0/1"):
        answer = browser.get(f"/topics/{topic}/{path}")
        assert answer.status_code == 200
        assert len(answer.content) < 3_000_000
    assert (
        "offset 3 is left out: its JSON is nested too deeply"
        in browser.get(f"/topics/{topic}", params={"where": "a=1"}).text
    )


@pytest.mark.parametrize("number", ["9" * 18, "9" * 19, "9" * 23, "9" * 5000], ids=len)
def test_numbers_that_are_too_large(browser: TestClient, topic: str, number: str) -> None:
    for path in (f"/records/0/{number}", f"/records/{number}/0"):
        assert browser.get(f"/topics/{topic}{path}").status_code in (400, 404)
    for path in (
        "?offset={}",
        "?after=0.{}",
        "?before=0.{}",
        "?partition={}",
        "?from={}",
        "/send?like=0/{}",
        "/export.csv?count={}",
    ):
        assert browser.get(f"/topics/{topic}{path.format(number)}").status_code in (
            200,
            400,
            404,
        ), path
    assert (
        browser.post(f"/topics/{topic}/send", data={"value": "x", "partition": number}).status_code
        == 400
    )


def test_a_user_without_acls_is_told_so() -> None:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with (
        Cluster(1, settings) as cluster,
        TestClient(
            make_app(Session(cluster.bootstrap_servers, timeout_s=60)), base_url=BASE
        ) as browser,
    ):
        for topic, operation in (("hidden", "all"), ("closed", "read")):
            browser.post("/create-topic", data={"name": topic})
            browser.post(f"/topics/{topic}/send", data={"value": "secret"})
            for permission, chosen in (("allow", "describe"), ("deny", operation)):
                browser.post(
                    "/access/acls",
                    data={
                        "user": "*",
                        "permission": permission,
                        "type": "topic",
                        "name": topic,
                        "operation": chosen,
                    },
                )
            assert browser.get(f"/topics/{topic}/records/0/0").status_code == 403
            assert browser.get(f"/topics/{topic}/columns.csv?column=n").status_code == 403


def test_a_dead_letter_is_decoded(
    browser: TestClient, cli: CommandLine, registry: str, topic: str
) -> None:
    def refuse(_job: object) -> None:
        raise Reject("no")

    write(cli, topic, registered(registry, f"{topic}-value", CHAIN) + b"\0")
    servers = cli.cluster.bootstrap_servers
    work(topic, refuse, group=topic, ordered=True, until_empty=True, bootstrap_servers=servers)
    assert "overwrite newer state" in browser.get(f"/groups/{topic}/deliveries").text
    write(cli, topic, b"unread")
    refusal = browser.post(f"/topics/{topic}/partitions", data={"count": "9"})
    assert "and start the producers again" in refusal.text
    page = html.unescape(browser.get(f"/groups/{topic}/deliveries").text)
    assert re.search(r'{"next": ?null}', page)


def test_a_misspelt_field_is_named(browser: TestClient, cli: CommandLine, topic: str) -> None:
    write(cli, topic, b'{"status": "paid"}')
    assert "did you mean" in browser.get(f"/topics/{topic}", params={"where": "stauts=a"}).text
    assert "no field" not in browser.get(f"/topics/{topic}", params={"where": "status=a"}).text


@pytest.mark.usefixtures("in_japan")
def test_send_speaks_of_the_record_and_its_own_schema(
    browser: TestClient, cli: CommandLine, registry: str, topic: str
) -> None:
    at = {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}}
    first, _ = (
        registered(registry, f"{topic}-value", {"type": "record", "name": "T", "fields": fields})
        for fields in ([at], [at, {"name": "n", "type": "int", "default": 0}])
    )
    write(cli, topic, first + b"\0")
    address = f"/topics/{topic}/send?like=0/0"
    refused = browser.post(address, data={"value": '{"at": []}', "encode": "on"}).text
    assert f"the value does not fit schema {int.from_bytes(first)}" in refused

    sent = browser.post(address, data={"value": '{"at": "2026-01-31 12:00"}', "encode": "on"})
    assert "2026-01-31T12:00:00" in sent.text

    cli("topics", "alter", topic, "--config", "max.message.bytes=100")
    too_large = browser.post(f"/topics/{topic}/send", data={"value": "x" * 5000})
    assert too_large.status_code == 400
    assert "1 sent" not in too_large.text


def test_a_wrong_duration_is_refused_with_the_units(browser: TestClient, topic: str) -> None:
    setting = {"name": "retention.ms", "value": "abc"}
    assert "such as 1d" in browser.post(f"/topics/{topic}/settings", data=setting).text


def test_deleting_the_schemas_names_what_is_lost() -> None:
    loss = "could never be decoded again"
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
        admin.create_topic("_schemas", partitions=1)
        app = make_app(Session(cluster.bootstrap_servers, timeout_s=60))
        with TestClient(app, base_url=BASE) as browser:
            assert loss in browser.get("/topics/_schemas/settings").text
        with pytest.warns(RuntimeWarning, match=loss):
            admin.delete_topic("_schemas")
