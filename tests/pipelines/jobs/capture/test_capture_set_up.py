"""The guide's two set-ups. No migration fails with the triggers, or after the start's advice."""

from __future__ import annotations

import re
import subprocess

import pytest
from clusters.postgres_server import installations
from psycopg.errors import InsufficientPrivilege
from raftlog_cli.commands.docs import read_page

from raftlog.pipelines.jobs.capture import catalog
from raftlog.pipelines.jobs.capture.state import Shape
from tests.manual_pages import blocks

from .captures import Pipeline
from .versions import ci_on_newest, ci_on_oldest

(GRANTS,) = (
    text for kind, text in blocks(read_page("capture", section="copy-a-database")) if kind == "sql"
)
COLUMNS = "(id int PRIMARY KEY, n int)"
ROWS = "INSERT INTO @ VALUES (1, 1), (2, 2)"
PLAIN = f"CREATE TABLE @ {COLUMNS}; {ROWS}"
PARTITIONED = (
    f"CREATE TABLE @ {COLUMNS} PARTITION BY LIST (id); "
    f"CREATE TABLE @_1 PARTITION OF @ FOR VALUES IN (1, 2); {ROWS}"
)
DROP_KEY = "ALTER TABLE @ DROP CONSTRAINT @_pkey"
UPDATE = "UPDATE @ SET n = n + 10"
WIDER_KEY = f"{DROP_KEY}; {UPDATE}; ALTER TABLE @ ADD PRIMARY KEY (id, n)"
ADD_VIRTUAL = "ALTER TABLE @ ADD v int GENERATED ALWAYS AS (id) VIRTUAL"
SWAP = (
    "TRUNCATE staging.@; INSERT INTO staging.@ VALUES (7, 7); ALTER TABLE @ SET SCHEMA spare; "
    "ALTER TABLE staging.@ SET SCHEMA public; ALTER TABLE spare.@ SET SCHEMA staging"
)
STAGED = f"{PLAIN}; CREATE SCHEMA spare; CREATE SCHEMA staging; CREATE TABLE staging.@ {COLUMNS}"
# Each table, with what comes before the set-up, and then the transactions of its migration.
MIGRATIONS = {
    "wider_key": [PLAIN, f"BEGIN ISOLATION LEVEL SERIALIZABLE; {WIDER_KEY}; COMMIT"],
    "renumbered": [
        PLAIN,
        f"{DROP_KEY}; UPDATE @ SET id = id + 1; ALTER TABLE @ ADD PRIMARY KEY (id)",
    ],
    "key_column": [PLAIN, f"ALTER TABLE @ DROP id; {UPDATE}; ALTER TABLE @ ADD PRIMARY KEY (n)"],
    "cascaded": [
        f"CREATE DOMAIN code int; CREATE TABLE @ (id code PRIMARY KEY, n int); {ROWS}",
        f"DROP DOMAIN code CASCADE; {UPDATE}; ALTER TABLE @ ADD PRIMARY KEY (n)",
    ],
    "by_index": [
        f"{PLAIN}; CREATE UNIQUE INDEX i ON @ (id); ALTER TABLE @ REPLICA IDENTITY USING INDEX i",
        "DROP INDEX CONCURRENTLY i",
        UPDATE,
    ],
    "no_identity": [PLAIN, f"ALTER TABLE @ REPLICA IDENTITY NOTHING; {UPDATE}"],
    "deferred_key": [f"CREATE TABLE @ (id int PRIMARY KEY DEFERRABLE, n int); {ROWS}", UPDATE],
    "dbt_model": [
        "",
        "CREATE TABLE @__dbt_tmp AS SELECT 1 id, 1 n; ALTER TABLE @__dbt_tmp RENAME TO @",
        f"CREATE TEMP TABLE new AS TABLE @; DELETE FROM @ USING new WHERE @.id = new.id; {ROWS}",
    ],
    "parted": [
        PARTITIONED,
        f"CREATE TABLE @_2 PARTITION OF @ DEFAULT; INSERT INTO @ VALUES (3, 3); {WIDER_KEY}",
    ],
    "parted_log": [
        f"{PARTITIONED}; {DROP_KEY}",
        f"CREATE TABLE @_2 PARTITION OF @ FOR VALUES IN (3); INSERT INTO @ VALUES (3, 3); {UPDATE}",
        f"CREATE TABLE @_3 {COLUMNS}; ALTER TABLE @ ATTACH PARTITION @_3 DEFAULT; {UPDATE}",
        "ALTER TABLE @ DETACH PARTITION @_1; DELETE FROM @_1",
    ],
    "loaded": [
        PLAIN,
        f'ALTER TABLE ONLY public."@" SET UNLOGGED; {UPDATE}; ALTER TABLE @ SET LOGGED',
        "DO $$ BEGIN EXECUTE format('alter table %I set unlogged', '@'); END $$",
        "ALTER TABLE @ SET LOGGED",
    ],
    "swapped": [STAGED, SWAP, SWAP],
    "untouched": [PLAIN, "CREATE INDEX CONCURRENTLY ON @ (n)"],
}
VIRTUAL_MIGRATIONS = {
    "virtual_first": [f"{PARTITIONED}; {ADD_VIRTUAL}", WIDER_KEY, "ALTER TABLE @ DROP v"],
    "virtual_later": [PARTITIONED, WIDER_KEY, f"{ADD_VIRTUAL}; {UPDATE}", "ALTER TABLE @ DROP v"],
    "virtual_log": [f"{PLAIN}; {DROP_KEY}", f"{ADD_VIRTUAL}; {UPDATE}", "ALTER TABLE @ DROP v"],
}


@pytest.fixture(scope="module")
def version(each_version: int) -> int:
    return each_version


def on(table: str, *transactions: str) -> list[str]:
    return [each.replace("@", table) for each in transactions]


def advised_sql(output: str) -> list[str]:
    return re.findall(r"(?:ALTER|DROP) [^;]*;", output)


def set_up(pipeline: Pipeline, tables: str = "*") -> str:
    """Create the capture's user and the triggers, and return the user."""
    user = f"{pipeline.database.name}_cdc"
    pipeline.database.run(GRANTS.splitlines()[0].replace("cdc", user))
    assert errors_of_psql(pipeline, pipeline.capture(tables, "--print-set-up", user=user)) == ""
    return user


def errors_of_psql(pipeline: Pipeline, script: str) -> str:
    database = pipeline.database
    command = [installations()[database.server.version] / "psql", "-X", database.url]
    return subprocess.run(command, input=script, capture_output=True, text=True).stderr


def has_all_rows(pipeline: Pipeline, table: str) -> bool:
    if pipeline.definition(table).key:
        return pipeline.is_equal(table)
    rows = []
    for event in pipeline.events(table):
        if event.op == "t":
            rows.clear()
        if event.op in "ud":
            rows.remove(event.value["before"])
        if event.op in "rcu":
            rows.append(event.after)
    return sorted(tuple(row.values()) for row in rows) == sorted(
        pipeline.database.run(f"TABLE {table}")
    )


def test_the_first_set_up_needs_no_superuser(pipeline: Pipeline) -> None:
    database = pipeline.database
    name = database.name
    admin = f"{name}_admin"
    database.run(
        f"CREATE ROLE {admin} CREATEROLE REPLICATION; ALTER DATABASE {name} OWNER TO {admin}",
        f"SET ROLE {admin}; CREATE ROLE {name}_app; GRANT ALL ON SCHEMA public TO {name}_app",
        f"SET ROLE {name}_app",
        *on("t", PLAIN),
    )
    create, *grants = re.sub("app|cdc", r"shop_\g<0>", GRANTS).replace("shop", name).splitlines()
    creator = admin if database.server.version > 15 else "postgres"
    database.run(f"SET ROLE {creator}", create, f"SET ROLE {admin}", *grants)
    pipeline.capture("*", user=f"{name}_cdc")
    assert pipeline.is_equal("t")


@ci_on_newest
def test_a_set_up_that_fails_leaves_nothing(pipeline: Pipeline) -> None:
    script = pipeline.capture("*", "--print-set-up", user="missing")
    assert 'role "missing" does not exist' in errors_of_psql(pipeline, script)
    assert not pipeline.database.run("SELECT FROM pg_namespace WHERE nspname LIKE 'raftlog%'")


@ci_on_oldest
def test_the_triggers_adjust_only_the_named_schemas(pipeline: Pipeline) -> None:
    database = pipeline.database
    schema = "it's $$ \\ {odd}"
    set_up(pipeline, f"{schema}.*")
    database.run(f'CREATE SCHEMA "{schema}" CREATE TABLE named (n int); CREATE TABLE other (n int)')
    assert database.value("SELECT relname FROM pg_class WHERE relreplident = 'f'") == "named"


@ci_on_oldest
def test_the_triggers_leave_out_a_schema_that_no_pattern_matches(pipeline: Pipeline) -> None:
    pipeline.database.run("CREATE TABLE other (n int)")
    set_up(pipeline, "tenant_*.*")
    assert not pipeline.database.run("SELECT FROM pg_class WHERE relreplident = 'f'")


@ci_on_oldest
def test_the_set_up_asks_for_the_user(pipeline: Pipeline) -> None:
    url = pipeline.database.url.replace("postgres@", "")
    assert "user in the URL" in pipeline.command("capture", url, "t", "--print-set-up", status=2)


@ci_on_oldest
def test_other_readers_may_not_publish_tables(pipeline: Pipeline) -> None:
    database = pipeline.database
    set_up(pipeline)
    database.run(*on("t", PLAIN))
    with pytest.raises(InsufficientPrivilege, match="function publish"):
        database.run(f"SET ROLE pg_read_all_data; SELECT raftlog_{database.name}.publish('t')")


def test_with_the_set_up_each_migration_works_and_is_followed(pipeline: Pipeline) -> None:
    database = pipeline.database
    migrations = MIGRATIONS | (VIRTUAL_MIGRATIONS if database.server.version >= 18 else {})
    app = f"{database.name}_app"
    database.run(f"CREATE ROLE {app}; ALTER DATABASE {database.name} OWNER TO {app}")
    for table, (before, *_) in migrations.items():
        database.run(f"SET ROLE {app}", *on(table, before))
    user = set_up(pipeline)
    assert "fail" not in pipeline.capture("*", user=user)

    for table, (_, *transactions) in migrations.items():
        database.run(f"SET ROLE {app}", *on(table, *transactions))
    pipeline.capture("*", user=user)
    assert [table for table in migrations if not has_all_rows(pipeline, table)] == []
    database.run(*(UPDATE.replace("@", table) for table in migrations))
    assert "differs" not in pipeline.capture("*", user=user)
    assert [table for table in migrations if not has_all_rows(pipeline, table)] == []
    assert [each.value["before"] for each in pipeline.events("untouched")] == [None] * 4

    database.run(*advised_sql(pipeline.command("jobs", "remove", database.name, "--yes")))
    assert database.run("TABLE pg_event_trigger") == database.run("TABLE pg_publication") == []


@ci_on_newest
def test_a_key_may_be_null_within_a_migration_and_a_schema_may_be_swapped(
    pipeline: Pipeline,
) -> None:
    database = pipeline.database
    user = set_up(pipeline)
    database.run(
        f"CREATE SCHEMA next CREATE TABLE t {COLUMNS}; DROP SCHEMA public",
        *on("t", f"ALTER SCHEMA next RENAME TO public; {ROWS}"),
    )
    pipeline.capture("t", "--format=avro", user=user)
    database.run(
        "ALTER TABLE t DROP CONSTRAINT t_pkey, ALTER id DROP NOT NULL; UPDATE t SET id = NULL; "
        "UPDATE t SET id = n + 1; ALTER TABLE t ADD PRIMARY KEY (id)"
    )
    pipeline.capture("t", "--format=avro", user=user)
    topic = pipeline.topic("t")
    output = pipeline.command(
        "sql", "--latest-rows", topic, f'select id from "{topic}" order by id'
    )
    assert output.split()[-3:] == ["ID", "2", "3"]


@ci_on_newest
def test_new_tables_wait_for_no_other_migration_and_fire_no_other_trigger(
    pipeline: Pipeline,
) -> None:
    database = pipeline.database
    user = set_up(pipeline)
    database.run(
        "CREATE TABLE audit (tag text); CREATE SCHEMA other",
        "CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql "
        "AS 'BEGIN INSERT INTO audit VALUES (tg_tag); END'",
        "CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION log_ddl()",
    )
    with database.server.connect(database.name) as connection, connection.transaction():
        connection.execute("""CREATE TABLE "it's 5%" AS SELECT 1 id""")
        database.run("SET lock_timeout = '5s'", *on("t", PLAIN), *on("other.t", PLAIN))
    assert "differs" not in pipeline.capture("*", "other.t", user=user)
    assert pipeline.ops("t") == pipeline.ops("other.t") == "rr"
    assert database.run("TABLE audit") == [("CREATE TABLE AS",), *[("CREATE TABLE",)] * 2]


def test_without_it_the_first_start_says_how_to_change_a_key(pipeline: Pipeline) -> None:
    database = pipeline.database
    tables = {
        "plain": PLAIN,
        "parted": PARTITIONED,
        "by_index": f"{PLAIN}; ALTER TABLE @ REPLICA IDENTITY USING INDEX @_pkey",
    }
    if database.server.version >= 18:
        tables["computed"] = f"{PLAIN}; {ADD_VIRTUAL}"
    for table, before in tables.items():
        database.run(*on(table, before))
    output = pipeline.capture("*")
    assert "giving that table REPLICA IDENTITY FULL" in output
    assert "migration" not in pipeline.capture("*")
    assert not database.run("SELECT FROM pg_class WHERE relreplident = 'f'")
    database.run(
        *(
            f"ALTER TABLE {each} REPLICA IDENTITY FULL"
            for each in ("plain", "parted_1", "by_index")
        ),
        *(each for each in advised_sql(output) if "SYSTEM" not in each),
    )
    for table in tables:
        database.run(*on(table, WIDER_KEY))


@ci_on_oldest
def test_a_key_that_is_only_rebuilt_costs_no_snapshot(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(
        "CREATE TABLE t (id varchar(5) PRIMARY KEY); ALTER TABLE t REPLICA IDENTITY FULL",
        "INSERT INTO t VALUES ('a')",
    )
    assert "migration" not in pipeline.capture("t")
    for statement in ("REINDEX TABLE CONCURRENTLY t", "ALTER TABLE t ALTER id TYPE varchar(9)"):
        database.run(statement)
        pipeline.capture("t")
    assert pipeline.ops("t") == "r"


@ci_on_oldest
def test_a_published_schema_shows_swaps_and_can_get_the_set_up(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = pipeline.database
    generated = ", publish_generated_columns = stored" if database.server.version >= 18 else ""
    database.run(
        *on("prices", STAGED),
        f"CREATE PUBLICATION raftlog_{database.name} FOR TABLES IN SCHEMA public "
        f"WITH (publish_via_partition_root{generated})",
    )
    with monkeypatch.context() as earlier_release:  # It stored neither the schema nor the keys.
        earlier_release.setattr(catalog, "Shape", lambda *fields: Shape(*fields[:8]))
        pipeline.capture("*")
    assert "copying" not in pipeline.capture("*")

    # A TRUNCATE would give the table a new file, which shows the swap too.
    swap = SWAP.replace("TRUNCATE", "DELETE FROM")
    database.run(*on("prices", swap, swap))
    advice = advised_sql(pipeline.capture("*"))
    assert pipeline.is_equal("prices")

    database.run(advice[0], *on("model", *MIGRATIONS["dbt_model"]))
    assert "fail" not in pipeline.capture("*", user=set_up(pipeline))
    assert has_all_rows(pipeline, "model")
