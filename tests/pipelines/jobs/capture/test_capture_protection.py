"""A capture protects its database, and says what it needs of it."""

from __future__ import annotations

import json
import re
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from clusters.pooler import Pooler
from clusters.postgres_server import HOST, PostgresServer
from prometheus_client import CollectorRegistry

from raftlog import Admin
from raftlog.ops.doctor.metrics import JobMetrics
from raftlog.ops.local.ports import free_ports
from raftlog.pipelines.jobs.capture.database import Database as CapturedDatabase
from raftlog.pipelines.jobs.capture.options import CaptureOptions
from raftlog.pipelines.jobs.capture.progress import Blocker
from raftlog.testing import Cluster
from tests.in_process import outcome_of
from tests.waiting import catch_up

from .captures import Pipeline
from .databases import Database
from .versions import ci_on_newest, ci_on_oldest

ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, n int); INSERT INTO orders VALUES (1, 0)"
SLOTS = "SELECT count(*) FROM pg_replication_slots WHERE database = current_database()"


@pytest.fixture(scope="module")
def version(each_version: int) -> int:
    return each_version


def advised_sql(output: str) -> list[str]:
    return re.findall(r"(?:ALTER|GRANT|CREATE|SELECT) [A-Za-z][^;]*;", output)


@pytest.mark.parametrize(
    "table",
    [
        "CREATE TABLE t (id int)",
        "CREATE TABLE t (id int PRIMARY KEY DEFERRABLE)",
        "CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t REPLICA IDENTITY NOTHING",
        "CREATE TABLE t (id int) PARTITION BY LIST (id); CREATE TABLE p PARTITION OF t DEFAULT",
    ],
)
@ci_on_oldest
def test_a_table_whose_updates_would_fail_is_not_published(pipeline: Pipeline, table: str) -> None:
    """Publishing a table without a usable key makes the application's UPDATE fail."""
    database = pipeline.database
    database.run(table, "INSERT INTO t VALUES (1)")
    output = pipeline.capture("t", status=1)
    database.run("UPDATE t SET id = 2")
    assert database.value(SLOTS) == database.value("SELECT count(*) FROM pg_publication") == 0
    assert database.name not in pipeline.command("topics", "list").split()

    database.run(*advised_sql(output))
    pipeline.capture("t")
    database.run("UPDATE t SET id = 3")
    pipeline.capture("t")
    events = pipeline.events("t")
    assert (events[0].after, events[-1].after) == ({"id": 2}, {"id": 3})


@ci_on_oldest
def test_a_join_table_gets_its_unique_index_as_its_key(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(
        "CREATE TABLE t (post int NOT NULL, tag int NOT NULL, note text UNIQUE)",
        'CREATE UNIQUE INDEX "Pair" ON t (post, tag); INSERT INTO t VALUES (1, 2), (1, 3)',
    )
    database.run(*advised_sql(pipeline.capture("t", status=1)))
    pipeline.capture("t")
    database.run("DELETE FROM t WHERE tag = 2")
    pipeline.capture("t")
    assert pipeline.events("t")[-1].key == {"post": 1, "tag": 2}
    assert pipeline.is_equal("t")


@ci_on_newest
def test_a_new_partition_without_an_identity_can_be_updated(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(
        "CREATE TABLE t (id int) PARTITION BY LIST (id); ALTER TABLE t REPLICA IDENTITY FULL"
    )
    database.run(*advised_sql(pipeline.capture("t", status=1)))
    assert "each new partition" in pipeline.capture("t")

    database.run("CREATE TABLE p PARTITION OF t DEFAULT; INSERT INTO t VALUES (1)")
    output = pipeline.capture("t", status=1)
    assert "ALTER TABLE public.p REPLICA IDENTITY FULL" in output
    database.run("UPDATE t SET id = 2")
    assert pipeline.definition("t").status == "stopped"

    error = pipeline.capture("t", status=1).rpartition("raftlog: ")[2]
    database.run(*advised_sql(error))
    pipeline.capture("t")
    assert [(each.op, each.after) for each in pipeline.events("t")[-2:]] == [
        ("t", None),
        ("r", {"id": 2}),
    ]


@pytest.mark.parametrize("published", ["TABLES IN SCHEMA public", "TABLE orders"])
@ci_on_oldest
def test_a_user_that_owns_no_table(pipeline: Pipeline, published: str) -> None:
    database = pipeline.database
    user = f"{database.name}_user"
    publication = f"PUBLICATION raftlog_{database.name}"
    generated = ", publish_generated_columns = stored" if database.server.version >= 18 else ""
    database.run(
        f"{ORDERS}; CREATE ROLE {user} LOGIN REPLICATION IN ROLE pg_read_all_data",
        f"CREATE {publication} FOR {published} WITH (publish_via_partition_root{generated})",
    )
    if published == "TABLE orders":  # The user could now remove the table, but not add it again.
        database.run(f"ALTER {publication} OWNER TO {user}")
    pipeline.capture("public.*", user=user)
    database.run("ALTER TABLE orders RENAME TO sales")
    pipeline.capture("public.*", user=user)
    database.run("UPDATE sales SET n = 1")
    pipeline.capture("public.*", user=user)
    assert (pipeline.ops("orders"), pipeline.ops("sales")) == ("r", "ru")


@pytest.mark.long
@ci_on_newest
def test_it_never_becomes_the_synchronous_standby(
    version: int, pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.stream.UNCONFIRMED_S_MAX", 1)
    # The test's own commits must not wait for the standby, which does not exist.
    with PostgresServer(version, {"synchronous_commit": "local"}) as server:
        server.create_database(pipeline.database.name)
        database = Database(server, pipeline.database.name)
        own = Pipeline(database, pipeline.servers)
        database.run(ORDERS)
        with own.running("orders") as capture:
            capture.wait_until_caught_up()
            database.run(
                "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()"
            )
            standbys = "SELECT FROM pg_stat_replication WHERE flush_lsn IS NOT NULL"
            capture.wait_for(lambda: not database.run(standbys))
            end = database.run("UPDATE orders SET n = 1", "SELECT pg_current_wal_lsn()")[0][0]

            def has_slot_moved() -> bool:
                assert not database.run("SELECT FROM pg_stat_replication WHERE sync_state = 'sync'")
                return database.value(
                    f"SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots"
                )

            capture.wait_for(has_slot_moved)
            database.run("UPDATE orders SET n = 2")
            capture.wait_for(lambda: own.ops("orders") == "ruu")


@pytest.mark.skipif(not Pooler.is_installed(), reason="PgBouncer is not installed")
@ci_on_newest
def test_it_leaves_no_settings_in_the_sessions_of_a_pooler(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(ORDERS)
    with Pooler(database.server, port=free_ports(1)[0]) as pooler:
        url = pooler.url(database.name)
        output = pipeline.command("capture", url, "orders", "--until-end", status=1)
        assert "a pooler in transaction mode" in output
        with psycopg.connect(url) as first, psycopg.connect(url) as second:
            for connection in (first, second):  # Their open transactions hold both sessions.
                changed = "SELECT name FROM pg_settings WHERE source = 'session'"
                assert {name for (name,) in connection.execute(changed)} <= {"application_name"}
    assert database.value(SLOTS) == database.value("SELECT count(*) FROM pg_publication") == 0


@ci_on_newest
def test_a_proxy_may_make_up_the_process_id(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neon's proxy sends random bits, which may be negative."""
    monkeypatch.setattr(psycopg.ConnectionInfo, "backend_pid", -5)
    pipeline.database.run(ORDERS)
    pipeline.capture("orders")
    assert pipeline.is_equal("orders")


@ci_on_newest
def test_a_pooler_that_ignores_the_replication_option_is_refused(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Supabase's pooler gives such a client an ordinary session."""
    monkeypatch.setattr(
        "raftlog.pipelines.jobs.capture.database.Database.open_replication",
        lambda self: self.open_session(),
    )
    pipeline.database.run(ORDERS)
    assert "passes on no replication commands" in pipeline.capture("orders", status=1)
    assert pipeline.database.value("SELECT count(*) FROM pg_publication") == 0


@ci_on_newest
def test_an_error_has_the_reason_of_each_host(pipeline: Pipeline) -> None:
    (closed,) = free_ports(1)
    url = f"postgresql://postgres@{HOST}:{pipeline.database.server.port},{HOST}:{closed}/nowhere"
    output = pipeline.command("capture", url, "orders", status=1)
    assert '"nowhere" does not exist' in output
    assert f"port {closed} failed" in output


@pytest.mark.long
@pytest.mark.parametrize(
    ("role", "advice"),
    [("rds_replication", "GRANT rds_replication TO"), ("neon_superuser", "Neon's console")],
)
@ci_on_oldest
def test_advice_fits_a_hosted_service(pipeline: Pipeline, role: str, advice: str) -> None:
    database = pipeline.database
    user = f"{database.name}_user"
    database.run(ORDERS, f"CREATE ROLE {user} LOGIN; CREATE ROLE {role}")
    try:
        output = pipeline.capture("orders", user=user, status=1)
    finally:
        database.run(f"DROP ROLE {role}")
    assert advice in output
    assert "ALTER ROLE" not in output


@ci_on_oldest
def test_a_pattern_leaves_out_such_tables(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(ORDERS, "CREATE TABLE t (id int)", "CREATE UNLOGGED TABLE u (id int PRIMARY KEY)")
    if database.server.version >= 18:  # A virtual column with this identity makes UPDATE fail.
        database.run(
            "CREATE TABLE v (id int, n int GENERATED ALWAYS AS (id) VIRTUAL)",
            "ALTER TABLE v REPLICA IDENTITY FULL",
        )
    output = pipeline.capture("public.*")
    differs = "differs from its source: it is not captured, because"
    assert f"public.t {differs} its UPDATEs" in output
    assert f"public.u {differs} the WAL has no changes" in output
    assert database.run("SELECT tablename FROM pg_publication_tables") == [("orders",)]
    assert "differs" not in pipeline.capture("public.*", "--exclude", "t", "--exclude", "[uv]")


@ci_on_newest
def test_a_table_with_a_topic_is_excluded_only_with_accept_loss(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(ORDERS, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    pipeline.capture("public.*")
    assert "both named and excluded" in pipeline.capture("t", "--exclude", "t", status=2)
    assert "also follows public.t" in pipeline.capture("public.*", "--exclude", "t", status=2)

    pipeline.capture("public.*", "--exclude", "t", "--accept-loss")
    database.run("INSERT INTO t VALUES (2)")
    assert "differs" not in pipeline.capture("public.*", "--exclude", "t")
    assert [event.after for event in pipeline.events("t")] == [{"id": 1}]
    assert database.run("SELECT tablename FROM pg_publication_tables") == [("orders",)]


@pytest.mark.long
@ci_on_oldest
def test_an_exclusion_that_matches_nothing_is_named(pipeline: Pipeline) -> None:
    pipeline.database.run(ORDERS, "CREATE TABLE t (id int)")
    refusal = pipeline.capture("*", "--exclude", "t", "--exclude", "order", status=2)
    assert "--exclude public.order matches no table, but is close to public.orders" in refusal

    command = ("*", "--exclude", "t", "--exclude", "secrets")
    output = pipeline.capture(*command)
    assert "--exclude public.secrets matches none" in output
    assert "--exclude public.t " not in output
    pipeline.database.run("CREATE TABLE secret (id int PRIMARY KEY)")
    assert "--exclude public.secrets matches none" in pipeline.capture(*command)


@pytest.mark.long
@ci_on_oldest
def test_many_problems_get_a_line_each(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(*(f"CREATE TABLE t{number} (id int)" for number in range(8)))
    output = pipeline.capture("*", status=1)
    assert len(output.splitlines()) == 2 * 8  # Each statement has its own line, too.
    database.run(*advised_sql(output))
    assert "differs" not in pipeline.capture("*")


@ci_on_newest
def test_one_error_has_the_sql_for_all_missing_rights(pipeline: Pipeline) -> None:
    """Row security counts too, because it would hide rows from the snapshot."""
    database = pipeline.database
    user = f"{database.name}_user"
    database.run(
        f"CREATE ROLE {user} LOGIN; CREATE SCHEMA app",
        "CREATE TABLE app.t (id int PRIMARY KEY); INSERT INTO app.t VALUES (1)",
        "ALTER TABLE app.t ENABLE ROW LEVEL SECURITY",
    )
    output = pipeline.capture("app.t", user=user, status=1)
    assert output.count("raftlog: ") == 1
    database.run(*advised_sql(output))
    pipeline.capture("app.t", user=user)
    assert pipeline.ops("app.t") == "r"


@pytest.mark.long
@ci_on_oldest
def test_missing_settings(version: int, cluster: Cluster) -> None:
    with PostgresServer(version, {"wal_level": "replica", "max_replication_slots": "1"}) as server:
        pipeline = Pipeline(Database(server, "postgres"), cluster.bootstrap_servers)
        pipeline.database.run(ORDERS)
        assert advised_sql(pipeline.capture("orders", status=1)) == [
            "ALTER SYSTEM SET wal_level = logical;",
            "ALTER SYSTEM SET max_replication_slots = 4;",
        ]


@ci_on_oldest
def test_wrong_commands_show_no_password(pipeline: Pipeline) -> None:
    server = pipeline.database.server
    pipeline.database.run(ORDERS)
    assert "did you mean 'public.orders'" in pipeline.capture("order", status=1)
    assert "no table matches" in pipeline.capture("other.*", status=1)
    for url, status in (
        (server.url("nowhere", "postgres:hunter2"), 1),
        (server.url("shop", "postgres:hunter2%zz"), 2),
        (server.url("", "postgres:hunter2"), 2),
        (server.url("shop", "postgres:a@hunter2") + "?hostaddr=127.0.0.1", 2),
        (server.url("shop", "postgres:a/hunter2") + "?hostaddr=127.0.0.1", 2),
    ):
        assert "hunter2" not in pipeline.command("capture", url, "orders", status=status)
    assert pipeline.database.name not in pipeline.command("jobs").split()


@ci_on_oldest
def test_a_quiet_table_holds_back_no_wal(pipeline: Pipeline) -> None:
    """The busy table is in another database, so the capture gets no change to confirm."""
    database = pipeline.database
    database.run(ORDERS)
    other = Database(database.server, "postgres")
    with pipeline.running("orders") as capture:
        capture.wait_until_caught_up()
        other.run(f"CREATE TABLE {database.name} AS SELECT generate_series(1, 50000)")
        end = other.value("SELECT pg_current_wal_lsn()")
        query = f"SELECT restart_lsn >= '{end}' FROM pg_replication_slots"
        capture.wait_for(lambda: other.run("CHECKPOINT") or other.value(query))


@ci_on_newest
def test_the_retained_wal_is_shown_until_the_job_is_removed(pipeline: Pipeline) -> None:
    """By default a slot retains WAL without a limit, so a forgotten one fills the disk."""
    database = pipeline.database
    name = database.name
    database.run(ORDERS)
    assert "max_slot_wal_keep_size" in pipeline.capture("orders")
    # The exit status also depends on the captures that other tests have let fail.
    _, printed, _ = outcome_of("-b", pipeline.servers, "--timeout=30", "doctor", "--json")
    findings = json.loads(printed)["findings"]
    assert {each["level"] for each in findings if f"job {name}" in each["subjects"]} == {"warning"}
    texts = [each["finding"] for each in findings if f"job {name}" in each["subjects"]]
    assert "does not read its replication slot" in texts[1]
    assert "nothing limits the WAL" in texts[0]
    assert f"jobs remove {name}" in json.dumps(findings)
    assert f"{name}: its slot retains" in pipeline.command("jobs")
    registry = CollectorRegistry()
    with Admin(pipeline.servers) as admin:
        registry.register(JobMetrics(admin.list_jobs()))
    labels = {"name": name, "kind": "capture"}
    assert registry.get_sample_value("raftlog_job_retained_wal_bytes", labels) > 0

    assert "--yes" in pipeline.command("jobs", "remove", name, status=2)
    with pipeline.running("orders") as capture:
        capture.wait_until_caught_up()
        assert "still runs" in pipeline.command("jobs", "remove", name, "--yes", status=1)
    assert database.value(SLOTS) == 1
    assert "dropped the replication slot" in pipeline.command("jobs", "remove", name, "--yes")
    assert database.value(SLOTS) == database.value("SELECT count(*) FROM pg_publication") == 0
    assert name not in pipeline.command("jobs").split()
    assert pipeline.ops("orders") == "r"


@ci_on_newest
def test_jobs_check_changes_nothing(pipeline: Pipeline, tmp_path: Path) -> None:
    pipeline.database.run(ORDERS, "CREATE TABLE t (id int)")
    file = tmp_path / "jobs.toml"
    job = f'[checked]\ncapture = "{pipeline.database.url}"\n'
    file.write_text(job + 'tables = ["orders", "t"]', encoding="utf-8")
    assert "REPLICA IDENTITY FULL" in pipeline.command("jobs", "check", str(file), status=1)
    file.write_text(job + 'tables = "orders"\npartitions = 2', encoding="utf-8")
    assert pipeline.command("jobs", "check", str(file)) == "checked: ok\n"
    file.write_text(job, encoding="utf-8")
    assert "tables = " in pipeline.command("jobs", "check", str(file), status=1)
    assert pipeline.database.value(SLOTS) == 0
    assert "checked" not in pipeline.command("topics", "list")


@ci_on_newest
def test_a_wrong_state_topic_leaves_no_slot(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(ORDERS)
    pipeline.command("topics", "create", f"_capture.{database.name}", "--partitions", "1")
    assert "needs 2 partitions" in pipeline.capture("orders", status=1)
    assert database.value(SLOTS) == 0


@ci_on_newest
def test_a_removal_that_is_refused_keeps_the_slot(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline.database.run(ORDERS)
    pipeline.capture("orders")
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.removal.may_use_topic", lambda *_: False)
    output = pipeline.command("jobs", "remove", pipeline.database.name, "--yes", status=1)
    assert "needs DELETE" in output
    assert pipeline.database.value(SLOTS) == 1


@ci_on_newest
def test_a_removal_names_the_slot_that_the_cluster_has_forgotten(pipeline: Pipeline) -> None:
    name = pipeline.database.name
    pipeline.database.run(ORDERS)
    pipeline.capture("orders")
    pipeline.command("topics", "delete", f"_capture.{name}", "--yes")
    pipeline.capture("orders", status=1)
    assert "pg_drop_replication_slot" in pipeline.command("jobs", "remove", name, "--yes")


@ci_on_oldest
def test_a_capture_is_not_removed_through_another_database(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(ORDERS)
    pipeline.capture("orders")
    other = ("--postgres", database.server.url("postgres"))
    output = pipeline.command("jobs", "remove", database.name, "--yes", *other, status=1)
    assert "belongs to the database" in output
    assert database.value(SLOTS) == 1


@pytest.mark.long
@ci_on_oldest
def test_jobs_check_finds_missing_rights_beside_the_topics(
    database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    login = "org.apache.kafka.common.security.plain.PlainLoginModule required"
    settings = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.plaintext.plain.sasl.jaas.config": (
            f'{login} username="anna" password="pw" user_anna="pw";'
        ),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
        "schema.registry.acls.enable": "true",
    }
    config = tmp_path / "client.properties"
    config.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n"
        f'sasl.jaas.config={login} username="anna" password="pw";\n'
    )
    monkeypatch.setenv("RAFTLOG_CLIENT_CONFIG", str(config))
    name = database.name
    file = tmp_path / "jobs.toml"
    file.write_text(
        f'[{name}]\ncapture = "{database.url}"\ntables = ["orders"]\nformat = "avro"\n'
        f'[lake]\nsink = "{name}.public.*"\ndelta = "lake"\nupsert = true\n'
    )
    database.run(ORDERS)
    with (
        Cluster(1, settings) as cluster,
        Admin(cluster.bootstrap_servers, client_config=config) as admin,
    ):
        pipeline = Pipeline(database, cluster.bootstrap_servers)
        pipeline.capture("orders", "--format", "avro")
        pipeline.command("jobs", "check", str(file))
        for topic in (f"{name}-truncation", f"{name}._definitions"):
            admin.create_acls("*", operations="all", topics=topic, permission="deny", force=True)
            catch_up(cluster)
            lines = pipeline.command("jobs", "check", str(file), status=1).splitlines()
            assert {line.partition(":")[0] for line in lines if topic in line} == {name, "lake"}


@ci_on_oldest
def test_a_prepared_transaction_that_blocks_the_slot_is_named(version: int) -> None:
    found = []

    def end_blocker(blocker: Blocker | None) -> None:
        if blocker is not None and not found:
            found.append(blocker.figures)
            database.run("ROLLBACK PREPARED 'forgotten'")

    with PostgresServer(version, {"max_prepared_transactions": "1"}) as server:
        database = Database(server, "postgres")
        database.run("BEGIN; CREATE TABLE other (); PREPARE TRANSACTION 'forgotten'")
        options = CaptureOptions(url=database.url, name="shop", prefix="shop", tables=())
        with closing(CapturedDatabase(options)) as captured:
            captured.create_slot(end_blocker)
    assert found == [{"gid": "forgotten", "database": "postgres"}]
