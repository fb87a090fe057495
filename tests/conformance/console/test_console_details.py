"""Fields as columns, and the pages about one topic, broker, schema and share group."""

from __future__ import annotations

import csv
import html
import io
import json
import re
from collections.abc import Iterator
from typing import Final

import pytest
from command_line import CommandLine, Served, unique
from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from matrix.outcome import wait_for
from starlette.testclient import TestClient

from raftlog import Admin, Record, work
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.clients.records.record_reader import ranges
from raftlog.clients.registry.embedded import start_registry, stopping_registries
from raftlog.ops.console.differences import Line, differences
from raftlog.ops.console.server import make_app

DIGITS: Final = "12345678901234567890.10"


@pytest.fixture(scope="module")
def session(admin_cluster: Served) -> Session:
    return Session(admin_cluster.bootstrap_servers, timeout_s=60)


@pytest.fixture(scope="module")
def browser(session: Session) -> Iterator[TestClient]:
    with (
        stopping_registries(),
        TestClient(
            make_app(session, registry="local", path="/kafka"), base_url="http://localhost/kafka"
        ) as client,
    ):
        yield client


@pytest.fixture(scope="module")
def admin(session: Session) -> Iterator[Admin]:
    with Admin(session.bootstrap_servers, timeout_s=60) as opened:
        yield opened


@pytest.fixture
def topic(admin: Admin) -> str:
    admin.create_topic(name := unique("details"), partitions=1)
    return name


def columns_in(page: str) -> list[str]:
    return [
        html.unescape(name)
        for name in re.findall(r'<th scope="col" class="field[^>]*><bdi>(.*?)</bdi>', page)
    ]


def cells_in(page: str) -> list[str]:
    return [
        html.unescape(text) for text in re.findall(r'<td class="data field[^>]*>(.*?)</td>', page)
    ]


def test_fields_are_columns_that_can_be_chosen(
    browser: TestClient, admin: Admin, topic: str
) -> None:
    long = f'{{"note": "{"x" * 5000}", "total": {DIGITS}, "customer": {{"id": 7}}}}'
    admin.produce(
        topic, ["no JSON", '{"total": 1, "customer": null, "<b>": "<script>\\ud800"}', long]
    )
    page = browser.get(f"/topics/{topic}").text
    assert columns_in(page) == ["total", "note", "customer.id", "<b>"]
    assert cells_in(page) == [DIGITS, "x" * 120 + "…", "7", "", "1", "", "", "<script>\\ud800"]
    assert "no JSON" in page
    assert ">JSON</span>" in page
    assert ">text</span>" in page
    assert "<script>" not in page
    assert "<b>" not in page

    page = browser.get(f"/topics/{topic}?column=customer&column=total&after=0.2").text
    assert cells_in(page) == ['{"id": 7}', DIGITS]
    (older,) = re.findall(r'href="([^"]*)">Older', page)
    assert columns_in(browser.get(f"/topics/{topic}{html.unescape(older)}").text) == [
        "customer",
        "total",
    ]

    # Live rows get the columns of their page.
    for view, cells in (("", ["", "", "", ""]), ("whole", [])):
        page = browser.get(f"/topics/{topic}?view={view}&text=total").text
        ((live, ends),) = re.findall(r'data-live="/kafka([^"]*)" data-ends="([^"]*)"', page)
        admin.produce(topic, ['{"other": "total"}'])
        assert cells_in(browser.get(f"{html.unescape(live)}&after={ends}").text) == cells


def test_an_export_has_only_committed_records(
    browser: TestClient, admin: Admin, session: Session, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranges, "TRANSACTION_WAIT_S", 0)
    admin.produce(topic, ['{"n": "kept"}'])
    producer = Producer({"bootstrap.servers": session.bootstrap_servers, "transactional.id": topic})
    producer.init_transactions(60)
    for value, end in (
        ("aborted", producer.abort_transaction),
        ("committed", producer.commit_transaction),
    ):
        producer.begin_transaction()
        producer.produce(topic, json.dumps({"n": value}))
        assert producer.flush(60) == 0
        assert value not in browser.get(f"/topics/{topic}/export.jsonl?anyway=1").text
        end(60)
    wait_for(
        lambda: "committed" in browser.get(f"/topics/{topic}/export.jsonl?anyway=1").text,
        "the commit",
    )
    for start in ("oldest", "newest"):
        text = browser.get(f"/topics/{topic}/columns.csv?column=n&from={start}").text
        assert sorted(row["n"] for row in csv.DictReader(io.StringIO(text))) == [
            "committed",
            "kept",
        ]


def test_the_export_of_columns_has_whole_values_and_no_formulas(
    browser: TestClient, admin: Admin, topic: str
) -> None:
    values = [
        f'{{"=a": "=1+1", "b": {{"c": -{DIGITS}}}}}',
        json.dumps({"=a": "x" * 5000 + ";@y\ud800"}),
        "+no JSON",
    ]
    admin.produce(topic, [Record(key=b"@key", value=value.encode()) for value in values])
    text = browser.get(
        f"/topics/{topic}/columns.csv", params={"from": "oldest", "column": ["=a", "b.c"]}
    ).text
    assert [row[3:] for row in csv.reader(io.StringIO(text))] == [
        ["_key", "'=a", "b.c", "_value"],
        ["'@key", "'=1+1", f"-{DIGITS}", ""],
        ["'@key", "x" * 5000 + ";'@y\\ud800", "", ""],
        ["'@key", "", "", "'+no JSON"],
    ]
    assert browser.get(f"/topics/{topic}/columns.csv").status_code == 400
    assert browser.get(f"/topics/{topic}/export.csv?column=b.c").text.startswith(
        "partition,offset,timestamp,key,value,headers"
    )


def test_records_lead_to_their_schemas_and_to_the_changes(
    browser: TestClient, admin: Admin, session: Session, topic: str
) -> None:
    registry = SchemaRegistryClient({"url": start_registry(session)})
    for kind in ("int", "long"):
        schema = {
            "type": "record",
            "name": "Order",
            "doc": topic,
            "fields": [{"name": "id", "type": kind}],
        }
        number = registry.register_schema(f"{topic}-value", Schema(json.dumps(schema), "AVRO"))
        admin.produce(topic, [b"\0" + number.to_bytes(4) + b"\x0e"])
    assert cells_in(browser.get(f"/topics/{topic}").text) == ["7", "7"]
    for path in ("", "/summary"):
        page = browser.get(f"/topics/{topic}{path}").text
        assert re.findall(
            rf'href="/kafka/schemas/{topic}-value\?version=(\d)"[^>]*>Avro', page
        ) == ["2", "1"]
    for choice in ("compare=1", "version=1&compare=2"):
        changed = re.findall(
            r'<tr class="(added|removed)">.*<td> *(.*?)</td></tr>',
            html.unescape(browser.get(f"/schemas/{topic}-value?{choice}").text),
        )
        assert changed == [("removed", '"type": "int"'), ("added", '"type": "long"')]
    assert "not found" in browser.get(f"/schemas/{topic}-value?compare=9").text


def test_differences_in_long_texts() -> None:
    lines = [f"line {number}" for number in range(1, 9001)]
    (found,) = differences(
        old="\n".join(lines), new="\n".join([*lines[:5000], "new", *lines[5000:]])
    )
    assert found[4:7] == [
        Line(5000, 5000, "line 5000"),
        Line(None, 5001, "new"),
        Line(5001, 5002, "line 5001"),
    ]
    assert differences(old='{"a":1}', new='{ "a": 1 }') == []
    with pytest.raises(InvalidArgument, match="spread over more than 2,000 lines"):
        differences(old="\n".join(lines), new="\n".join(lines[::-1]))


def test_a_topic_and_its_broker(browser: TestClient, admin: Admin, topic: str) -> None:
    page = browser.get(f"/topics/{topic}/summary").text
    assert "No records were found" in page
    assert "all in sync" in page
    assert "7d" in page
    leader = admin.describe_topic(topic).partitions[0].leader
    assert f'href="/kafka/brokers/{leader}"' in browser.get("/").text
    page = browser.get(f"/brokers/{leader}", params={"search": topic}).text
    assert re.search(f"node {leader} can(&#39;t)? stop", page)
    assert re.search(rf"{topic}-0</a></td>\s*<td>leader", page)
    assert "<meter" in page
    assert "node.id" in page
    assert [
        browser.get(path).status_code
        for path in ("/brokers/99", "/brokers/x", "/topics/none/summary")
    ] == [404] * 3


@pytest.mark.long
def test_the_dead_letters_of_a_share_group(
    browser: TestClient, admin: Admin, cli: CommandLine, topic: str
) -> None:
    group = unique("workers")
    letters = f"dlq.{topic}"
    cli("topics", "create", letters, "-c", "errors.deadletterqueue.group.enable=true")
    cli(
        "configs",
        "set",
        "group",
        group,
        f"errors.deadletterqueue.topic.name={letters}",
        "share.auto.offset.reset=earliest",
    )
    admin.produce(
        letters,
        [
            Record(
                value=b"",
                headers=[("__dlq.errors.group", b"other"), ("__dlq.errors.message", b"not ours")],
            )
        ],
    )
    admin.produce(topic, ["job"])
    cli("consume", topic, "--share-group", group, "--reject", "--count", "1")
    assert f'data-source="/kafka/groups/{group}/deliveries"' in browser.get(f"/groups/{group}").text
    wait_for(
        lambda: "Offset rejected by client." in browser.get(f"/groups/{group}/deliveries").text,
        "the dead letter",
    )
    page = browser.get(f"/groups/{group}/deliveries").text
    assert f'href="/kafka/topics/{topic}/records/0/0"' in page
    assert "5 <span>deliveries" in page
    assert "not ours" not in page
    wait_for(
        lambda: "Open dead letters</dt><dd>1<" in browser.get(f"/groups/{group}/deliveries").text,
        "the count",
    )
    wait_for(lambda: f"retry-dead-letters {group}" in browser.get("/attention").text, "the finding")
    cli("topics", "alter", letters, "-c", "errors.deadletterqueue.group.enable=false")
    wait_for(
        lambda: "group.enable is false" in browser.get(f"/groups/{group}/deliveries").text,
        "the problem of the topic",
    )


def test_the_dead_letters_of_an_ordered_worker(
    browser: TestClient, admin: Admin, admin_cluster: Served, topic: str
) -> None:
    admin.produce(topic, ["no number"])
    options = {"ordered": True, "until_empty": True, "value_type": int}
    work(topic, print, group=topic, bootstrap_servers=admin_cluster.bootstrap_servers, **options)
    assert f"/groups/{topic}/deliveries" in browser.get(f"/groups/{topic}").text
    page = browser.get(f"/groups/{topic}/deliveries").text
    assert "Reject: the value" in page
    assert f"retry-dead-letters {topic}" in page

    admin.produce(topic, ["1"])
    end = html.unescape(re.search(r'name="end" value="(.*?)"', page)[1])
    for path, form, result in (
        (f"/groups/{topic}/deliveries", {"action": "retry", "end": end}, "retried 1 dead letter"),
        (f"/topics/{topic}/partitions", {"count": "9"}, "has 9 partitions now"),
    ):
        label = re.search(r'name="force"> (.*?)<', browser.get(path).text)[1]
        assert f'tick "{label}"' in html.unescape(browser.post(path, data=form).text)
        assert result in browser.post(path, data={**form, "force": "on"}).text
