"""A unique index serves as a key, and the configs that the capture chose follow the key."""

from __future__ import annotations

from raftlog import Admin
from raftlog.clients.records.captured.erasure import event_configs
from raftlog.testing import Cluster
from tests.pipelines.jobs.sink.postgres.test_keyless import follow
from tests.pipelines.jobs.verify.test_verify import Copies
from tests.pipelines.jobs.verify.test_verify import copies as copies
from tests.waiting import catch_up

from .captures import Pipeline
from .databases import Database

TABLE = (
    "CREATE TABLE {0} (a int NOT NULL, b text NOT NULL, c int); "
    "ALTER TABLE {0} REPLICA IDENTITY FULL; INSERT INTO {0} VALUES (1, 'a'), (2, 'b')"
)
# The unique indexes of each table, and its key.
INDEXES = {
    "pair": (["(b, a) INCLUDE (c)"], ("b", "a")),
    "narrow": (["(a, b)", "(b)"], ("b",)),
    "secret": (["(b)", "(a)"], ("a",)),
    "unusable": (["(c)", "(a) WHERE a > 0", "(lower(b))", '(b COLLATE "POSIX")'], ()),
}


def test_a_new_topic_gets_the_best_index_and_keeps_its_key(pipeline: Pipeline) -> None:
    for name, (indexes, _) in INDEXES.items():
        statements = (f"CREATE UNIQUE INDEX ON {name} {each}" for each in indexes)
        pipeline.database.run(TABLE.format(name), *statements)
    pipeline.capture("*", "--exclude-column=secret.b")
    pipeline.database.run(*(f"CREATE UNIQUE INDEX ON {name} (a)" for name in INDEXES))
    assert "copied 0 records" in pipeline.capture("*", "--exclude-column=secret.b")
    for name, (_, key) in INDEXES.items():
        assert pipeline.definition(name).key == key


def test_a_copy_stays_equal_while_an_index_goes_and_comes(copies: Copies) -> None:
    index = "CREATE UNIQUE INDEX i ON t (a)"
    duplicate = "DROP INDEX i; INSERT INTO t VALUES (2, 'twice')"
    single = f"DELETE FROM t WHERE b = 'twice'; {index}"
    for statement, policy in (
        (f"{TABLE.format('t')}; {index}", "compact,delete"),
        (f"UPDATE t SET a = 3 WHERE a = 1; {duplicate}; {single}", "compact,delete"),
        (duplicate, "delete"),
        (single, "delete"),
    ):
        follow(copies, "postgres", statement)
        copies.verify(status=0)
        assert copies.pipeline.configs("t")["cleanup.policy"] == policy


def test_an_excluded_column_leaves_the_key(pipeline: Pipeline) -> None:
    pipeline.database.run(TABLE.format("t"), "CREATE UNIQUE INDEX ON t (b)")
    pipeline.capture("t")
    pipeline.database.run("INSERT INTO t VALUES (3, 'secret')")
    pipeline.capture("t", "--exclude-column=t.b", "--topic-config=retention.ms=1h")
    assert pipeline.configs("t")["retention.ms"] == "-1"
    assert pipeline.ops("t") == "rrtrrr"
    assert "secret" not in str(pipeline.events("t"))


def test_avro_deletes_a_key_that_becomes_null_for_a_time(copies: Copies) -> None:
    copies.source.run(TABLE.format("t"), "CREATE UNIQUE INDEX ON t (a)")
    copies.pipeline.capture("public.*", "--format=avro")
    copies.source.run(
        "ALTER TABLE t ALTER a DROP NOT NULL; UPDATE t SET a = NULL; "
        "UPDATE t SET a = ascii(b); ALTER TABLE t ALTER a SET NOT NULL"
    )
    copies.fill("postgres", "--format=avro")
    copies.verify(status=0)


def test_only_the_configs_of_the_capture_follow_a_later_key(pipeline: Pipeline) -> None:
    names = ("usual", "tuned", "own")
    pipeline.database.run(*map(TABLE.format, names))
    pipeline.command("topics", "create", pipeline.topic("own"), "-c", "cleanup.policy=delete")
    pipeline.capture("*", "--topic-config=retention.ms=1h")
    pipeline.command("topics", "alter", pipeline.topic("tuned"), "-c", "delete.retention.ms=5")
    pipeline.database.run(*(f"ALTER TABLE {name} ADD PRIMARY KEY (a)" for name in names))
    said = pipeline.capture("*", "--topic-config=retention.ms=1h")

    keyed = event_configs({}, has_key=True)
    waiting = keyed | {"cleanup.policy": "delete"}
    assert waiting.items() <= pipeline.configs("usual").items()
    assert (waiting | {"delete.retention.ms": "5"}).items() <= pipeline.configs("tuned").items()
    assert pipeline.configs("own")["cleanup.policy"] == "delete"
    (advice,) = (line for line in said.splitlines() if "is not compacted" in line)
    pipeline.follow_advice(advice, "--yes")
    assert keyed.items() <= pipeline.configs("own").items()


def test_without_rights_to_configs_a_lost_index_stops_only_its_table(database: Database) -> None:
    settings = {"authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer"}
    settings["allow.everyone.if.no.acl.found"] = "true"
    with Cluster(1, settings) as cluster, Admin(cluster.bootstrap_servers) as admin:
        pipeline = Pipeline(database, cluster.bootstrap_servers)
        topic = pipeline.topic("t")
        admin.create_acls("*", operations=["create", "read", "write"], topics=topic)
        database.run(TABLE.format("t"), "CREATE UNIQUE INDEX i ON t (a)")
        pipeline.capture("*")
        database.run("DROP INDEX i", TABLE.format("other"))
        assert "needs DESCRIBE_CONFIGS and ALTER_CONFIGS" in pipeline.capture("*")
        assert pipeline.ops("other") == "rr"

        admin.create_acls("*", operations=["describe-configs", "alter-configs"], topics=topic)
        catch_up(cluster)
        pipeline.capture("*")
        assert pipeline.ops("t") == "rrtrr"
