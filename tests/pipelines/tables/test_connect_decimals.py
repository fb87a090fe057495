"""Decimals that Kafka Connect and Debezium store as a struct or as plain bytes."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin
from tests.in_process import run_here
from tests.pipelines.tables.lakes import Lake
from tests.pipelines.tables.test_read import avro_file, read
from tests.pipelines.tables.test_types import objects, sql

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
PRICES = [Decimal("0.96"), Decimal(100), Decimal("-0.01")]  # As bytes, the last is the largest.
VARIABLE_SCALE = {
    "type": "record",
    "name": "io.debezium.data.VariableScaleDecimal",
    "fields": [{"name": "scale", "type": "int"}, {"name": "value", "type": "bytes"}],
}
PLAIN_BYTES = {
    "type": "bytes",
    "connect.name": "org.apache.kafka.connect.data.Decimal",
    "connect.parameters": {"scale": "2"},
}
PROTOBUF = """
syntax = "proto3";
import "confluent/type/decimal.proto";
message Order { confluent.type.Decimal price = 1; }
"""
VALUES: dict[str, list[Any]] = {
    "variable": [
        {"scale": 2, "value": "`"},
        {"scale": -2, "value": "\1"},
        {"scale": 2, "value": "\xff"},
    ],
    "bytes": ["`", "\x27\x10", "\xff"],
    "protobuf": [{"scale": 2, "value": "YA=="}, {"value": "ZA=="}, {"scale": 2, "value": "/w=="}],
}


@pytest.fixture
def topic_in(topic_with: Callable[..., str], admin: Admin, tmp_path: Path) -> Callable[..., str]:
    def create(form: str, *more: Any) -> str:
        if form == "protobuf":
            (schema := tmp_path / "order.proto").write_text(PROTOBUF)
        else:
            kind = VARIABLE_SCALE if form == "variable" else PLAIN_BYTES
            schema = avro_file(tmp_path, price=["null", kind])
        topic = topic_with()
        admin.produce(
            topic, objects("price", *VALUES[form], *more), registry="local", schema=schema
        )
        return topic

    return create


@pytest.mark.parametrize("form", VALUES)
def test_sql_names_the_type_that_makes_numbers(form: str, topic_in: Callable[..., str]) -> None:
    topic = topic_in(form)
    _, error = run_here("sql", f"select max(price) from {topic}", status=2)
    assert "is compared as bytes; --types 'price=decimal(38,18)' makes it a number" in error
    assert sql(f"select max(price) from {topic}", "--types", "price=decimal(38,18)") == ([100], "")
    assert read(topic, types="price=double")["price"].to_pylist() == [0.96, 100, -0.01]


@pytest.mark.parametrize("kind", ["decimal(10,2)", "double"])
@pytest.mark.parametrize("scale", [2**31 - 1, -(2**31)], ids=["largest", "smallest"])
def test_an_extreme_scale_does_not_fit(kind: str, scale: int, topic_in: Callable[..., str]) -> None:
    topic = topic_in("variable", {"scale": scale, "value": "\1"})
    with pytest.warns(RuntimeWarning, match="1 record does not fit .* offset 3"):
        assert read(topic, types=f"price={kind}")["price"].null_count == 1


def test_the_sink_takes_the_declaration(lake: Lake, topic_in: Callable[..., str]) -> None:
    lake.sink(topic_in("variable"), "--types", "price=decimal(10,2)")
    assert lake.column("price") == PRICES
