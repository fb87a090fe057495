"""The tables' definitions. The samples never change: later releases must read them."""

import json
from pathlib import Path

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definitions import (
    ColumnDefinition,
    Snapshot,
    decode_definition,
    places_of,
)
from raftlog.pipelines.jobs.capture.state import decode_state
from raftlog.pipelines.jobs.sink.postgres.store import Database, PostgresStore
from raftlog.pipelines.jobs.sink.source.moves import not_moved
from raftlog.pipelines.jobs.sink.stores.store import LastRecord, Moved

TOPIC = "shop.public.orders"


def values_in(name: str, version: int = 1) -> dict[bytes, bytes]:
    lines = (Path(__file__).with_name(f"definitions-{version}") / name).read_bytes().splitlines()
    return dict(line.split(b"\t") for line in lines)


VALUES = values_in("records.tsv")


def test_a_followed_table():
    assert places_of(TOPIC) == [("shop._definitions", b"public.orders")]
    orders = decode_definition(TOPIC, VALUES[b"public.orders"])
    assert (orders.name, orders.key, orders.omitted) == ("public.orders", ("id",), ("card",))
    assert orders.columns[1:] == (
        ColumnDefinition("zip code", "zip_u0020code", "text", "text", False, 2),
        ColumnDefinition("total", "total", "numeric(8,2)", "numeric(8,2)", True, 4),
    )
    assert orders.snapshot == Snapshot(1798669574704, False, {0: 4, 1: 0}, {0: 7})
    assert orders.checked_offsets == {0: 4, 1: 0}


def test_tables_that_are_renamed_removed_or_differ():
    users, people, parent = (
        decode_definition(TOPIC, VALUES[b"public." + name])
        for name in (b"users", b"people", b"parent")
    )
    assert (users.status, users.renamed_to) == ("renamed", "public.people")
    assert (people.status, people.final_offsets) == ("removed", {0: 0, 1: 0})
    assert "x.child" in parent.difference
    assert parent.snapshot.is_complete


def test_the_state_of_the_capture_gives_the_same_definition():
    state = decode_state("_capture.shop", values_in("state.tsv"))
    assert state.follows_migrations
    assert state.identity.tables == ("public.*",)
    assert state.identity.excluded_tables == ("public.cache",)
    found = state.definition_of(state.tables["public.orders"], capture="shop")
    assert found == decode_definition(TOPIC, VALUES[b"public.orders"])


def test_a_renamed_column_and_the_work_that_a_lock_has_left():
    value = values_in("records.tsv", version=2)[b"public.orders"]
    definition = decode_definition(TOPIC, value)
    assert (definition.version, definition.renamed_fields) == (2, {"n": "views"})
    state = decode_state("_capture.shop", values_in("state.tsv", version=2))
    orders = state.tables["public.orders"]
    assert state.definition_of(orders, capture="shop") == definition
    assert (orders.former_names, orders.unfilled_keys) == ({"n": 2}, (("1",),))
    (sent,) = orders.unchecked
    assert (sent.columns, sent.last_number) == ((("id", 23), ("views", 23), ("body", 25)), 3)
    assert state.tables["public.old"].must_unpublish


def stored_copy() -> PostgresStore:
    """Return a table whose row of `raftlog_sinks` is the sample."""
    stored = json.loads((Path(__file__).with_name("definitions-2") / "postgres.json").read_bytes())
    store = PostgresStore(Database("postgresql://127.0.0.1:1/unused"), "orders")
    store.state = store._parse_state(stored, stored["topic_id"])
    return store


def test_a_copy_finds_its_renamed_fields_and_its_rows_ahead():
    state = stored_copy().state
    assert state.layout.origin.renamed_fields == {"n": "views"}
    assert state.records_ahead == {0: LastRecord(6, 823864238)}


def test_a_copy_needs_the_records_of_its_rows_ahead_in_a_mirror():
    store = stored_copy()
    offset = store.state.records_ahead[0].offset
    store.moved = Moved("earlier", {0: offset})
    assert [each.resume_offset for each in not_moved(store, TOPIC).values()] == [offset]
    store.moved = Moved("earlier", {0: offset + 1})
    assert not_moved(store, TOPIC) == {}


@pytest.mark.parametrize(
    ("value", "problem"), [(b'{"version":3}', "newer raftlog"), (b"[", "not written by")]
)
def test_an_unknown_value_is_refused(value, problem):
    with pytest.raises(ClientError, match=problem):
        decode_definition(TOPIC, value)
