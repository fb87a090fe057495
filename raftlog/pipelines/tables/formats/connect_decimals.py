"""Decimals that Kafka Connect stores as a struct or as plain bytes.

By default their column keeps that form, because the schema does not limit their digits. If the user
declares the column as a number, it gets their numeric values.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.formats.avro_logical import DECIMAL_BYTES_MAX
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.schemas.declared_types import ITEM, Place
from raftlog.clients.registry.formats.avro_types import AvroType

from .shapes import Shape

CONNECT_NAME: Final = "org.apache.kafka.connect.data.Decimal"
STRUCT_NAMES: Final = ("confluent.type.Decimal", "io.debezium.data.VariableScaleDecimal")
SCALE: Final = re.compile(r"-?[0-9]{1,9}")


def with_avro_bytes_decimal(avro: AvroType, shape: Shape) -> Shape:
    """Add `Shape.decimal` if these bytes are a Connect decimal without a logical type.

    Connect leaves out the logical type if Avro does not allow the scale, as for Oracle's NUMBER.
    """
    parameters = avro.properties.get("connect.parameters")
    if avro.properties.get("connect.name") != CONNECT_NAME or not isinstance(parameters, dict):
        return shape
    scale = str(parameters.get("scale"))
    if shape.type != pa.binary() or not SCALE.fullmatch(scale):
        return shape
    return shape._replace(decimal=lambda value: _decimal_of(shape.parse(value), int(scale)))


def with_struct_decimal(name: str, shape: Shape) -> Shape:
    """Add `Shape.decimal` if the Avro record or Protobuf message with this name is a decimal."""
    if name not in STRUCT_NAMES:
        return shape
    fields = dict(zip(shape.type.names, shape.inner, strict=True))
    if not {"value", "scale"} <= fields.keys():
        return shape
    unscaled = fields["value"]
    if unscaled.type != pa.binary() or fields["scale"].type != pa.int32():
        return shape

    def decimal(value: Any) -> Decimal:
        parts = shape.parse(value)
        if parts.get("value") is None or parts.get("scale") is None:
            raise Mismatch("the decimal lacks its value or its scale")
        return _decimal_of(unscaled.parse(parts["value"]), int(parts["scale"]))

    return shape._replace(decimal=decimal)


def places_of_decimals(shape: Shape, place: Place = ()) -> Iterator[Place]:
    """Yield the place of each Connect decimal within a shape."""
    if shape.decimal is not None:
        yield place
    elif shape.choose is not None or not shape.inner:
        # The shapes of JSON Schema have no inner ones.
        return
    elif types.is_struct(shape.type):
        for name, inner in zip(shape.type.names, shape.inner, strict=True):
            yield from places_of_decimals(inner, (*place, name))
    else:
        yield from places_of_decimals(shape.inner[-1], (*place, ITEM))


def _decimal_of(unscaled: bytes, scale: int) -> Decimal:
    if len(unscaled) > DECIMAL_BYTES_MAX:
        raise Mismatch(f"a decimal has more than {DECIMAL_BYTES_MAX:,} bytes")
    return Decimal(f"{int.from_bytes(unscaled, signed=True)}e{-scale}")
