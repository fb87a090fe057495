"""What a capture writes."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext

from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.partitioners import java_partition
from raftlog.clients.registry.embedded import start_registry
from raftlog.pipelines.jobs.capture import writer
from tests.in_process import run_here

from .captures import Pipeline, read_messages, replay
from .versions import ci_on_newest, ci_on_oldest

EVERY_TYPE = (Path(__file__).parent / "every_type.sql").read_text(encoding="utf-8")
ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, item text)"
PLACEHOLDER = "__debezium_unavailable_value"
LARGE = (
    "CREATE TABLE notes (id int PRIMARY KEY, n int, body text); "
    "ALTER TABLE notes ALTER body SET STORAGE EXTERNAL; "
    "INSERT INTO notes VALUES (1, 0, repeat('x', 5000))"
)


@pytest.fixture(scope="module")
def version(each_version: int) -> int:
    return each_version


def test_rows_and_then_changes(pipeline: Pipeline) -> None:
    pipeline.database.run(ORDERS, "INSERT INTO orders VALUES (1, 'tea')")
    assert "copied 1 record" in pipeline.capture("orders")
    pipeline.database.run(
        "INSERT INTO orders VALUES (2, NULL)",
        "UPDATE orders SET item = 'milk' WHERE id = 2",
        "UPDATE orders SET id = 3 WHERE id = 2",
        "DELETE FROM orders WHERE id = 1",
        "BEGIN; INSERT INTO orders VALUES (9, 'never'); ROLLBACK",
    )
    pipeline.capture("orders")
    assert "copied 0 records" in pipeline.capture("orders")

    events = pipeline.events("orders")
    assert [(each.op, each.key["id"]) for each in events] == [
        *(("r", 1), ("c", 2), ("u", 2)),
        *(("d", 2), ("-", 2), ("c", 3)),
        *(("d", 1), ("-", 1)),
    ]
    update = events[2].value
    assert (update["before"], update["after"]) == (None, {"id": 2, "item": "milk"})
    assert (update["source"]["schema"], update["source"]["table"]) == ("public", "orders")
    assert events[3].value["before"] == {"id": 2, "item": None}
    assert events[5].headers["__debezium.oldkey"] == b'{"id":2}'
    assert json.loads(events[0].headers["raftlog.columns"]) == {"id": "integer", "item": "text"}


@ci_on_oldest
def test_truncate_reaches_each_partition_and_keys_are_placed_as_by_java(pipeline: Pipeline) -> None:
    """If TRUNCATE were not sent, a copy would keep the rows."""
    pipeline.database.run(
        "CREATE TABLE words (word text PRIMARY KEY)",
        r"INSERT INTO words VALUES ('a'), ('b'), ('é'), ('😀'), (E'\x1f'), ('\u001f')",
    )
    pipeline.capture("words", "--partitions", "3")
    messages = read_messages(pipeline.servers, pipeline.topic("words"))
    assert all(java_partition(each.key(), 3) == each.partition() for each in messages)
    assert {rb'{"word":"\uD83D\uDE00"}', rb'{"word":"\u001F"}', rb'{"word":"\\u001f"}'} < {
        each.key() for each in messages
    }

    # Keys stay in their partitions until the next snapshot.
    pipeline.command("topics", "add-partitions", pipeline.topic("words"), "--to", "5")
    pipeline.database.run("TRUNCATE words", "INSERT INTO words VALUES ('a'), ('z')")
    assert "without events" not in pipeline.capture("words")
    assert sorted(e.partition for e in pipeline.events("words") if e.op == "t") == [0, 1, 2]
    assert pipeline.is_equal("words")


def every_type_twice(pipeline: Pipeline, *options: str) -> None:
    """Capture each row by the snapshot and by the stream, with defaults that change values."""
    hostile = {
        "DateStyle": "'SQL, DMY'",
        "TimeZone": "'Asia/Kolkata'",
        "IntervalStyle": "sql_standard",
        "extra_float_digits": "-3",
        "bytea_output": "escape",
        "client_encoding": "LATIN1",
        "statement_timeout": "60000",
    }
    name = pipeline.database.name
    pipeline.database.run(
        EVERY_TYPE, *(f"ALTER DATABASE {name} SET {key} = {text}" for key, text in hostile.items())
    )
    pipeline.capture("every_type", *options)
    pipeline.database.run("UPDATE every_type SET id = id")
    pipeline.capture("every_type", *options)


@ci_on_oldest
def test_every_type_keeps_its_value(pipeline: Pipeline) -> None:
    every_type_twice(pipeline)
    events = pipeline.events("every_type")
    rows = [event.after for event in events]
    assert rows[:6] == rows[6:]
    expected = json.loads((Path(__file__).parent / "every_type.json").read_text(encoding="utf-8"))
    without_nulls = [{k: v for k, v in row.items() if v is not None} for row in rows[:6]]
    assert without_nulls == expected["rows"]
    assert json.loads(events[0].headers["raftlog.columns"]) == expected["columns"]


@ci_on_newest
def test_confluents_deserializer_reads_avro(pipeline: Pipeline) -> None:
    every_type_twice(pipeline, "--format", "avro")
    pipeline.database.run(
        'ALTER TABLE every_type ALTER a_smallint TYPE text, ADD "a b" int, ADD a_b int',
        """UPDATE every_type SET "a b" = 1, a_b = 2 WHERE id = 1""",
        "TRUNCATE every_type",
    )
    pipeline.capture("every_type", "--format", "avro")
    assert "--format avro" in pipeline.capture("every_type", status=2)

    topic = pipeline.topic("every_type")
    with SchemaRegistryClient({"url": start_registry(Session(pipeline.servers))}) as registry:
        decode = AvroDeserializer(registry)
        messages = read_messages(pipeline.servers, topic)
        keys = [decode(m.key(), SerializationContext(topic, MessageField.KEY)) for m in messages]
        context = SerializationContext(topic, MessageField.VALUE)
        rows = [decode(each.value(), context)["after"] for each in messages]
    assert (keys[0], keys[-1], rows[-1]) == ({"id": 1}, {"__truncate": True}, None)
    assert (rows[0]["a_bytea"], rows[0]["a_decimal"]) == (b"\x00\xff\\", "12.50")
    assert (rows[0]["ints"], rows[2]["ints"]) == ([1, None, 3], "{{1,2},{3,4}}")
    assert math.isnan(rows[2]["a_real"])
    assert (rows[12]["a_smallint"], rows[12]["a_u0020b"], rows[12]["a_b"]) == ("-7", 1, 2)


@ci_on_newest
def test_unchanged_large_values(pipeline: Pipeline) -> None:
    """Compaction keeps only the newest event of a key, so that needs the whole row."""
    pipeline.database.run(LARGE)
    pipeline.capture("notes")
    for statements in (
        ["UPDATE notes SET n = 1"],
        ["UPDATE notes SET id = 2"],
        ["UPDATE notes SET n = 2", "UPDATE notes SET n = 3, body = repeat('y', 5000)"],
        ["ALTER TABLE notes REPLICA IDENTITY FULL", "UPDATE notes SET n = 4"],
    ):
        pipeline.database.run(*statements)
        assert "large value" not in pipeline.capture("notes")
        assert pipeline.is_equal("notes")

    # The table no longer had the row of the third event, which must not get a later value.
    events = [each for each in pipeline.events("notes") if each.op in "cu"]
    bodies = [each.after["body"] for each in events]
    assert bodies == ["x" * 5000, "x" * 5000, PLACEHOLDER, "y" * 5000, "y" * 5000]
    assert events[-1].value["before"]["n"] == 3


@pytest.mark.long
@ci_on_newest
def test_a_row_of_several_megabytes(pipeline: Pipeline) -> None:
    body = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 200000) n)"
    pipeline.database.run(ORDERS, f"INSERT INTO orders VALUES (1, {body}), (2, 'small')")
    output = pipeline.capture("orders", "--topic-config", "max.message.bytes=1000000", status=1)
    assert "larger than max.message.bytes=1000000" in output
    pipeline.capture("orders", "--prefix", "roomy" + pipeline.database.name)
    (large, _) = read_messages(pipeline.servers, "roomy" + pipeline.topic("orders"))
    assert len(json.loads(large.value())["after"]["item"]) == 6_400_000


@ci_on_newest
def test_a_refused_row_does_not_wait_for_later_rows(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The later rows would otherwise time out, which also ends the wait.
    monkeypatch.setitem(writer.SETTINGS, "transaction.timeout.ms", 900_000)
    body = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 60000) n)"
    pipeline.database.run(
        ORDERS,
        f"INSERT INTO orders VALUES (0, {body})",
        "INSERT INTO orders SELECT n, 'small' FROM generate_series(1, 500) n",
    )
    output = pipeline.capture("orders", "--topic-config", "max.message.bytes=1000000", status=1)
    assert "larger than max.message.bytes=1000000" in output


@ci_on_oldest
def test_a_table_without_a_key(pipeline: Pipeline) -> None:
    pipeline.database.run(
        "CREATE TABLE log (line text); ALTER TABLE log REPLICA IDENTITY FULL",
        "INSERT INTO log VALUES ('a')",
    )
    pipeline.capture("log", "--partitions", "3")
    pipeline.database.run("UPDATE log SET line = 'b'", "DELETE FROM log")
    pipeline.capture("log")
    events = pipeline.events("log")
    assert [(each.op, each.key, each.value["before"]) for each in events] == [
        ("r", None, None),
        ("u", None, {"line": "a"}),
        ("d", None, {"line": "b"}),
    ]


@ci_on_oldest
def test_generated_columns_are_the_same_in_snapshot_and_stream(pipeline: Pipeline) -> None:
    """`SELECT *` has generated columns, but by default the stream has none."""
    pipeline.database.run(
        "CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED, n int)",
        "ALTER TABLE t REPLICA IDENTITY FULL; INSERT INTO t (id) VALUES (1)",
    )
    output = pipeline.capture("t")
    pipeline.database.run("UPDATE t SET id = id")
    pipeline.capture("t")
    is_published = pipeline.database.server.version >= 18
    row = {"id": 1, "n": None} | ({"twice": 2} if is_published else {})
    assert [each.after for each in pipeline.events("t")] == [row, row]
    assert ("lacks the generated column twice" in output) != is_published


@ci_on_newest
def test_a_partitioned_table_has_one_topic(pipeline: Pipeline) -> None:
    """A partition may have its columns in another order."""
    pipeline.database.run(
        "CREATE TABLE t (id int PRIMARY KEY, item text) PARTITION BY RANGE (id)",
        "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10)",
        "CREATE TABLE high (item text, id int NOT NULL)",
        "ALTER TABLE t ATTACH PARTITION high FOR VALUES FROM (10) TO (20)",
        "INSERT INTO t VALUES (1, 'a'), (11, 'b')",
    )
    pipeline.capture("*")
    pipeline.database.run(
        "TRUNCATE t",
        "CREATE TABLE next PARTITION OF t FOR VALUES FROM (20) TO (30)",
        "INSERT INTO t VALUES (2, 'c'), (12, 'd'), (22, 'e')",
        "UPDATE t SET id = 13 WHERE id = 2",
    )
    assert "without events" not in pipeline.capture("*")
    assert pipeline.is_equal("t")
    assert not pipeline.events("high")
    assert "partition of public.t" in pipeline.capture("t", "high", status=1)


@ci_on_oldest
def test_excluded_columns_stay_out_under_any_name(pipeline: Pipeline) -> None:
    pipeline.database.run(
        "CREATE TABLE users (id int PRIMARY KEY, password text, name text)",
        "ALTER TABLE users REPLICA IDENTITY FULL; INSERT INTO users VALUES (1, 'hunter2', 'Ann')",
    )
    assert "no column" in pipeline.capture("users", "--exclude-column", "users.pasword", status=1)
    assert "none of" in pipeline.capture("users", "--exclude-column", "user.password", status=1)
    assert "its key" in pipeline.capture("users", "--exclude-column", "users.id", status=1)
    pipeline.capture("users", "--exclude-column", "users.password")
    pipeline.database.run(
        "UPDATE users SET name = 'Bo'",
        "ALTER TABLE users RENAME password TO old; ALTER TABLE users ADD password text",
        "UPDATE users SET name = 'Cy'",
    )
    assert "the column old is left out" in pipeline.capture("users")
    assert "left out" not in pipeline.capture("users", "--exclude-column", "users.old")

    assert [each.after for each in pipeline.events("users")] == [
        {"id": 1, "name": name} for name in ("Ann", "Bo", "Cy")
    ]
    for topic in (pipeline.topic("users"), f"_capture.{pipeline.database.name}"):
        assert all(b"hunter2" not in m.value() for m in read_messages(pipeline.servers, topic))


@pytest.mark.long
@pytest.mark.parametrize(
    ("new_name", "is_surveyed", "afterwards"),
    [("old", False, "SELECT"), ("a", True, "SELECT"), ("old", False, "ALTER TABLE t DROP old")],
)
@ci_on_newest
def test_an_excluded_column_stays_out_when_another_takes_its_name_and_place(
    pipeline: Pipeline, new_name: str, is_surveyed: bool, afterwards: str
) -> None:
    database = pipeline.database
    capture = ("t", "--exclude-column", "t.secret")
    database.run("CREATE TABLE t (id int PRIMARY KEY, a int, secret text)")
    pipeline.capture(*capture)
    database.run(
        f"ALTER TABLE t DROP a; ALTER TABLE t RENAME secret TO {new_name}",
        "ALTER TABLE t ADD secret text",
    )
    if is_surveyed:
        pipeline.capture(*capture)
    database.run(f"INSERT INTO t (id, {new_name}) VALUES (1, 'hunter2')", afterwards)
    pipeline.capture(*capture)
    assert {tuple(event.after) for event in pipeline.events("t")} == {("id",)}


@pytest.mark.long
@pytest.mark.parametrize("column", ["secret", "token"])
@ci_on_oldest
def test_an_excluded_column_stays_out_when_its_table_is_renamed(
    pipeline: Pipeline, column: str
) -> None:
    database = pipeline.database
    capture = ("*", "--exclude-column", "users.secret")
    database.run("CREATE TABLE users (id int PRIMARY KEY, secret text)")
    pipeline.capture(*capture)
    database.run("INSERT INTO users VALUES (1, 'hunter2'); ALTER TABLE users RENAME TO people")
    if column != "secret":
        database.run(f"ALTER TABLE people RENAME secret TO {column}")
    assert f"the column {column} is left out" in pipeline.capture(*capture)
    database.run("INSERT INTO people VALUES (2, 'hunter2')")
    assert "differs" not in pipeline.capture("*", "--exclude-column", f"people.{column}")
    assert replay(pipeline.events("people")) == [{"id": 1}, {"id": 2}]


def renames(*pairs: str) -> str:
    """Return one transaction that renames tables. Each pair is "OLD NEW"."""
    return "; ".join("ALTER TABLE {} RENAME TO {}".format(*pair.split()) for pair in pairs)


# The migrations, with a check after each, and the last name of the table `users`.
REPLACEMENTS = {
    "new name": ([renames("users people", "spare users")], "people"),
    "swap": ([renames("users tmp", "spare users", "tmp spare")], "spare"),
    "known name": (["DROP TABLE old; " + renames("users old", "spare users")], "old"),
    "unwanted for a time": (
        [
            renames("users unwanted", "spare users"),
            "ALTER TABLE unwanted RENAME secret TO token; " + renames("unwanted people"),
        ],
        "people",
    ),
    "old name again": (
        [
            renames("users people"),
            "ALTER TABLE people RENAME secret TO token; ALTER TABLE people ADD secret text",
            renames("people users"),
        ],
        "users",
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("replacement", REPLACEMENTS)
@ci_on_newest
def test_an_excluded_column_stays_out_when_its_table_is_replaced(
    pipeline: Pipeline, replacement: str
) -> None:
    database = pipeline.database
    migrations, name = REPLACEMENTS[replacement]
    capture = ("*", "--exclude", "unwanted", "--exclude-column", "users.secret")
    database.run(
        "CREATE TABLE spare (id int PRIMARY KEY, secret text)",  # Its OID is the lower one.
        "CREATE TABLE users (LIKE spare INCLUDING ALL); INSERT INTO users VALUES (1, 'hunter2')",
        "CREATE TABLE old (id int PRIMARY KEY)",
    )
    pipeline.capture(*capture)
    for migration in migrations:
        database.run(migration)
        pipeline.capture(*capture)
    assert replay(pipeline.events(name)) == [{"id": 1}]
    assert "is left out" in pipeline.definition(name).difference


@pytest.mark.long
@ci_on_newest
def test_a_column_is_excluded_as_soon_as_its_table_has_the_name(pipeline: Pipeline) -> None:
    database = pipeline.database
    capture = ("*", "--exclude-column", "users.secret")
    database.run(
        "CREATE TABLE users (id int PRIMARY KEY, secret text)",
        "CREATE TABLE spare (LIKE users INCLUDING ALL)",
    )
    pipeline.capture(*capture)
    database.run(renames("users old", "spare users"), "INSERT INTO users VALUES (1, 'hunter2')")
    pipeline.capture(*capture)
    assert replay(pipeline.events("spare")) == replay(pipeline.events("users")) == [{"id": 1}]


@pytest.mark.long
@pytest.mark.parametrize(
    "parts",
    ["", "PARTITION BY LIST (id); CREATE TABLE leaf PARTITION OF early DEFAULT"],
    ids=["plain", "partitioned"],
)
@ci_on_oldest
def test_an_excluded_column_stays_out_of_a_detached_partition(
    pipeline: Pipeline, parts: str
) -> None:
    database = pipeline.database
    capture = ("*", "--exclude-column", "users.secret")
    database.run(
        "CREATE TABLE users (id int PRIMARY KEY, secret text) PARTITION BY RANGE (id)",
        f"CREATE TABLE early PARTITION OF users FOR VALUES FROM (0) TO (10) {parts}",
        "INSERT INTO users VALUES (1, 'hunter2')",
    )
    pipeline.capture(*capture)
    database.run("ALTER TABLE users DETACH PARTITION early")
    pipeline.capture(*capture)
    database.run("INSERT INTO early VALUES (2, 'hunter3')")
    pipeline.capture(*capture)
    assert replay(pipeline.events("early")) == [{"id": 1}, {"id": 2}]


@pytest.mark.long
@ci_on_newest
def test_a_snapshot_brings_a_column_of_a_renamed_table_back(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE a (id int PRIMARY KEY, note text); INSERT INTO a VALUES (1, 'x')")
    pipeline.capture("*", "--exclude-column", "a.note")
    database.run(renames("a b"))
    assert "the column note is left out" in pipeline.capture("*")
    pipeline.command("jobs", "snapshot", database.name, "public.b")
    pipeline.capture("*")
    assert pipeline.is_equal("b")
    database.run(renames("b c"))
    pipeline.capture("*")
    assert pipeline.is_equal("c")


@pytest.mark.long
@ci_on_newest
def test_topics_that_kafka_takes_for_the_same(pipeline: Pipeline) -> None:
    pipeline.database.run(
        "CREATE SCHEMA a; CREATE TABLE a.b_c (id int PRIMARY KEY); INSERT INTO a.b_c VALUES (1)",
        "CREATE SCHEMA a_b; CREATE TABLE a_b.c (id int PRIMARY KEY); INSERT INTO a_b.c VALUES (2)",
    )
    for _ in range(2):
        pipeline.capture("*.*")
    assert [event.after for event in pipeline.events("a.b_c")] == [{"id": 1}]
    assert [event.after for event in pipeline.events("a_b.c_65f19094")] == [{"id": 2}]


@pytest.mark.long
@ci_on_oldest
def test_a_table_whose_topic_is_taken_gets_another_and_keeps_it(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(
        "CREATE TABLE 订单 (id int)",
        "CREATE TABLE 用户 (id int PRIMARY KEY); INSERT INTO 用户 VALUES (2)",
        "CREATE TABLE 商品 (id int PRIMARY KEY); INSERT INTO 商品 VALUES (3)",
    )
    with pipeline.running("*") as capture:
        (difference,) = capture.wait_for(lambda: capture.report.differences)
        assert str(difference).startswith("public.订单 differs from its source: it is not captured")
        # The first report comes before the snapshots, which give the tables their topics.
        capture.wait_for(lambda: pipeline.events("__"))
        database.run("ALTER TABLE 订单 ADD PRIMARY KEY (id); INSERT INTO 订单 VALUES (1)")
        capture.wait_for(lambda: not capture.report.differences)
    pipeline.capture("*")
    topics = {1: "___882f2f93", 2: "__", 3: "___038b6611"}
    for key, topic in topics.items():
        assert replay(pipeline.events(topic)) == [{"id": key}]

    pipeline.command("jobs", "remove", database.name, "--yes")
    pipeline.capture("*")
    for key, topic in topics.items():
        assert pipeline.ops(topic).endswith("tr")
        assert replay(pipeline.events(topic)) == [{"id": key}]


@pytest.mark.long
@ci_on_newest
def test_names_stay_names(pipeline: Pipeline) -> None:
    table = '"My %s"."a""; DROP é"'
    pipeline.database.run(
        'CREATE SCHEMA "My %s"',
        f'CREATE TABLE {table} ("the ""key"" %s" text PRIMARY KEY, "{{}}" int)',
        f"CREATE TABLE child () INHERITS ({table}); INSERT INTO child VALUES ('child', 0)",
        f"INSERT INTO {table} VALUES ('it''s', 1)",
    )
    pipeline.capture("My %s.*")
    pipeline.database.run(f'UPDATE {table} SET "{{}}" = 2')
    pipeline.capture("My %s.*")
    assert [each.after for each in pipeline.events("My__s.a___DROP__")] == [
        {'the "key" %s': "it's", "{}": number} for number in (1, 2)
    ]


@pytest.mark.long
@ci_on_newest
def test_the_fields_of_json_output(pipeline: Pipeline) -> None:
    def printed(*arguments: str) -> object:
        return json.loads(run_here("-b", pipeline.servers, "--json", *arguments)[0])

    database = pipeline.database
    database.run(ORDERS, "INSERT INTO orders VALUES (1, 'tea')")
    copied = printed("capture", database.url, "orders", "--until-end")
    assert copied == {"records": 1, "complete": True}
    requested = printed("jobs", "snapshot", database.name, "*")
    assert requested == {"name": database.name, "tables": ["public.orders"]}
