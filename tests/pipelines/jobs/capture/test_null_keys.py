"""From PostgreSQL 18 on, old rows can be null in a column that is NOT NULL."""

from __future__ import annotations

import re

import pytest
from clusters.postgres_server import VERSIONS

from raftlog.pipelines.jobs.capture.catalog import Table

from .captures import Pipeline
from .fixtures import installed

USERS = (
    "CREATE TABLE users (email text UNIQUE, name text); "
    "INSERT INTO users VALUES (NULL, 'a'), (NULL, 'b'), ('c@example.com', 'c'); "
    'ALTER TABLE users ADD CONSTRAINT "has email" NOT NULL email NOT VALID'
)
FULL = "ALTER TABLE users REPLICA IDENTITY FULL"
# This is what REPLICA IDENTITY USING INDEX does, in the releases that accept such an index.
USING_INDEX = (
    "UPDATE pg_class SET relreplident = 'i' WHERE oid = 'users'::regclass; "
    "UPDATE pg_index SET indisreplident = true WHERE indrelid = 'users'::regclass"
)


@pytest.fixture(scope="module")
def version() -> int:
    return installed(VERSIONS[-1])


@pytest.mark.parametrize("identity", [FULL, USING_INDEX], ids=["full", "index"])
@pytest.mark.parametrize("was_merged", [False, True])
def test_such_a_key_is_refused(pipeline: Pipeline, identity: str, was_merged: bool) -> None:
    database = pipeline.database
    database.run(USERS, identity)
    if was_merged:  # As 0.8.0 does.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Table, "nullable_key", [])
            pipeline.capture("users")
    output = pipeline.capture("users", status=1)
    assert pipeline.ops("users") == ("rrr" if was_merged else "")
    assert "created the replication slot" not in output

    (validate,) = set(re.findall(r"ALTER TABLE [^;]*", output))
    database.run("UPDATE users SET email = name WHERE email IS NULL", validate)
    pipeline.capture("users")
    assert pipeline.ops("users") == ("rrrtrrr" if was_merged else "rrr")
    assert pipeline.is_equal("users")


def test_without_the_constraint_the_table_has_no_key(pipeline: Pipeline) -> None:
    pipeline.database.run(USERS, FULL, 'ALTER TABLE users DROP CONSTRAINT "has email"')
    pipeline.capture("users")
    assert [event.key for event in pipeline.events("users")] == [None] * 3


def test_another_index_is_preferred(pipeline: Pipeline) -> None:
    pipeline.database.run(
        USERS, FULL, "ALTER TABLE users ALTER name SET NOT NULL, ADD UNIQUE (name)"
    )
    pipeline.capture("users")
    definition = pipeline.definition("users")
    assert definition.key == ("name",)
    assert [column.is_nullable for column in definition.columns] == [True, False]
