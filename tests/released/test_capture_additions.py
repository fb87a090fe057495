"""What captures began to store within version 1. The sample never changes."""

from pathlib import Path

import msgspec

from raftlog.clients.records.captured.definitions import Cut, Erasure, decode_definition
from raftlog.clients.records.captured.placeholders import LITERALS_HEADER
from raftlog.pipelines.jobs.capture.state import (
    HiddenColumns,
    KeyShape,
    Remains,
    Shape,
    decode_state,
)


def values_in(path: str) -> dict[bytes, bytes]:
    lines = (Path(__file__).parent / path).read_bytes().splitlines()
    return dict(line.split(b"\t") for line in lines)


def shape_in(values: dict[bytes, bytes]) -> Shape:
    return decode_state("_capture.shop", values).tables["public.orders"].shape


def test_the_shape_of_a_table():
    first = values_in("capture-1/records.tsv")
    assert shape_in(first).toast_oid == 0
    shape = shape_in(first | values_in("capture-additions-1/state.tsv"))
    assert (shape.last_number, shape.attributes, shape.toast_oid) == (2, {16394: (1, 3)}, 16388)


def test_the_toast_tables_of_partitions_and_the_hidden_columns():
    first = values_in("capture-1/records.tsv")
    assert decode_state("_capture.shop", first).hidden_columns == {}
    state = decode_state("_capture.shop", first | values_in("capture-additions-2/state.tsv"))
    assert state.tables["public.parts"].shape.toast_oid_of(16410) == 16415
    assert state.hidden_columns == {16385: HiddenColumns(frozenset({"card"}), frozenset({2}))}


def test_the_schema_the_key_and_the_omissions_of_a_table():
    first = values_in("definitions-1/state.tsv")
    assert (shape_in(first).schema_xid, shape_in(first).keys) == (0, {})
    state = decode_state("_capture.shop", first | values_in("capture-gaps-1/state.tsv"))
    orders = state.tables["public.orders"]
    assert orders.shape.schema_xid == 741
    assert orders.shape.keys == {orders.oid: KeyShape(16391, 16390)}
    assert state.identity.excluded_columns == ("public.orders.card",)
    assert state.definition_of(orders, capture="shop").has_right_values


def test_the_header_for_values_that_equal_a_placeholder():
    value = values_in("capture-additions-1/header.tsv")[LITERALS_HEADER.encode()]
    assert msgspec.json.decode(value, type=set[str]) == {"note", "tags"}


def test_what_a_topic_has_left_to_erase():
    first = values_in("capture-1/records.tsv")
    assert decode_state("_capture.shop", first).remains == {}
    state = decode_state("_capture.shop", first | values_in("capture-erasure-1/state.tsv"))
    assert state.remains == {
        "shop.public.orders": Remains((Cut(1000, {0: 7}),), 2000, 3000, 900, 1)
    }


def test_the_choice_of_erasure_and_its_published_waits():
    state = decode_state("_capture.shop", values_in("capture-erasure-2/state.tsv"))
    orders = state.tables["public.orders"]
    remains = state.remains[orders.topic]
    assert (state.erases, orders.may_use_index) == (True, True)
    assert (remains.was_captured, remains.deleted_ms) == (True, 2500)
    replaced = Cut(800, {0: 4})
    assert (orders.is_successor, remains.replaced, remains.only_inserts_ms) == (
        True,
        replaced,
        4000,
    )
    erasure = state.definition_of(orders, capture="shop").erasure
    assert erasure == Erasure(
        True, (Cut(1000, {0: 7}),), Cut(3000, {0: 9}), 2000, replaced, 4000, True
    )
    assert remains.keyless == Cut(700, {0: 3})


def test_the_meanings_of_columns_and_the_erasure_in_a_definition():
    value = values_in("column-meanings-1/records.tsv")[b"public.orders"]
    definition = decode_definition("shop1.public.orders", value)
    assert [
        (each.base_type, each.labels, each.collation, each.casing) for each in definition.columns
    ] == [
        ("integer", (), "", ""),
        ("public.mood", ("sad", "ok", "happy"), "", ""),
        ("bpchar", (), "", "ascii"),
        ("text", (), "de-x-icu", "full"),
    ]
    cut = Cut(1798880618453, {0: 2})
    assert definition.erasure == Erasure(is_on=True, cuts=(cut,), only_inserts_ms=1798934400000)

    state = decode_state("_capture.shop1", values_in("column-meanings-1/state.tsv"))
    assert state.tables["public.orders"].description.columns == definition.columns


def test_the_time_zone_the_children_and_the_new_partitions():
    earlier = decode_state("_capture.shop1", values_in("column-meanings-1/state.tsv"))
    orders = earlier.tables["public.orders"]
    assert (orders.description.time_zone, orders.description.children) == ("", {})
    assert orders.new_partitions == {}

    value = values_in("capture-additions-3/records.tsv")[b"public.logs"]
    logs = decode_definition("shop.public.logs", value)
    assert (logs.time_zone, logs.children) == ("Europe/Berlin", {"public.may": "shop.public.may"})

    state = decode_state("_capture.shop", values_in("capture-additions-3/state.tsv"))
    stored = state.definition_of(state.tables["public.logs"], capture="shop")
    assert (stored.time_zone, stored.children) == (logs.time_zone, logs.children)
    assert state.tables["public.products"].new_partitions == {16418: 730}


def test_the_collations():
    value = values_in("capture-additions-3/records.tsv")[b"public.logs"]
    earlier = decode_definition("shop.public.logs", value)
    assert earlier.default_collation == ""
    assert all(column.is_deterministic for column in earlier.columns)

    value = values_in("capture-additions-4/records.tsv")[b"public.users"]
    users = decode_definition("site.public.users", value)
    assert users.default_collation == "en-US"
    assert [(each.collation, each.is_deterministic) for each in users.columns] == [
        ("", True),
        ("en-US", True),
        ("caseless", False),
    ]

    state = decode_state("_capture.site", values_in("capture-additions-4/state.tsv"))
    assert (
        state.definition_of(state.tables["public.users"], capture="site").columns == users.columns
    )
