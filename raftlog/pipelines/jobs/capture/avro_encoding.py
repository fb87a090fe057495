"""Events as Avro, in Confluent's wire format. Needs the packages of the extra `registry`."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

import fastavro
from msgspec.structs import asdict, fields

from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.captured.values import Format, ValueType
from raftlog.clients.records.schemas.registry import Failing, Missing
from raftlog.clients.records.schemas.registry_access import (
    FROM_PROPERTIES,
    LOCAL,
    PREFIX,
    open_registry,
)

from .encodings import Encoding, Envelope, Source
from .options import truncation_topic
from .pgoutput import Row

SOURCE_TYPES: Final[Mapping[object, Any]] = {
    str: "string",
    int: "long",
    str | None: ["null", "string"],
    int | None: ["null", "long"],
}
SOURCE: Final = {
    "type": "record",
    "name": "io.debezium.connector.postgresql.Source",
    "fields": [{"name": each.name, "type": SOURCE_TYPES[each.type]} for each in fields(Source)],
}
# This key needs a field, because Confluent's deserializers refuse a record without bytes.
TRUNCATION_KEY: Final = {
    "type": "record",
    "name": "raftlog.Truncation",
    "fields": [{"name": "__truncate", "type": "boolean"}],
}


class AvroEncodings:
    """Registers the schemas of tables. All methods raise ClientError."""

    format: Format = "avro"

    def __init__(self, session: Session, registry: str | None, prefix: str) -> None:
        default = FROM_PROPERTIES if f"{PREFIX}url" in session.properties else LOCAL
        self._registry = open_registry(session, registry or default)
        self._prefix = prefix
        self._writers: dict[tuple[str, str], _Writer] = {}

    def of(self, topic: str, columns: Mapping[str, ValueType], key: Sequence[str]) -> Encoding:
        namespace = ".".join(map(_allowed_name, topic.split(".")))
        names = _field_names(columns)
        row_fields = [_optional(names[name], *_types_of(each)) for name, each in columns.items()]
        envelope = _envelope_of(_record(f"{namespace}.Value", row_fields), namespace)
        key_fields = [{"name": names[name], "type": _types_of(columns[name])[0]} for name in key]
        key_schema = _record(f"{namespace}.Key", key_fields)
        return _AvroEncoding(
            names,
            keys=self._writer(f"{topic}-key", key_schema) if key else None,
            values=self._writer(f"{topic}-value", envelope),
            truncations=self._writer(f"{truncation_topic(self._prefix)}-key", TRUNCATION_KEY),
        )

    def fields_of(self, columns: Iterable[str]) -> Mapping[str, str]:
        return _field_names(columns)

    def check_rights(self) -> None:
        """Ask for the only subject that rights on `PREFIX.*` do not cover."""
        self._registry.versions(truncation_topic(self._prefix), "key")

    def close(self) -> None:
        self._registry.close()

    def _writer(self, subject: str, schema: dict[str, Any]) -> _Writer:
        text = json.dumps(schema)
        if (subject, text) not in self._writers:
            try:
                self._writers[subject, text] = _Writer(self._register(subject, text), schema)
            except (Failing, Unreachable) as error:
                raise Unreachable(str(error)) from None
            except ClientError as error:
                raise ClientError(f"can't register the schema of {subject}: {error}") from None
        return self._writers[subject, text]

    def _register(self, subject: str, text: str) -> int:
        path = quote(subject, safe="")
        try:
            self._registry.request("GET", f"subjects/{path}/versions")
        except Missing:
            # The table has changed already when its schema arrives. A refusal could not undo that.
            self._registry.request("PUT", f"config/{path}", {"compatibility": "NONE"})
        answer = self._registry.request("POST", f"subjects/{path}/versions", {"schema": text})
        return int(answer["id"])


class _Writer:
    def __init__(self, schema_id: int, schema: dict[str, Any]) -> None:
        self.schema_id = schema_id
        self.fields = [each["name"] for each in schema["fields"]]
        self._prefix = b"\0" + schema_id.to_bytes(4)
        self._schema = fastavro.parse_schema(schema)

    def __call__(self, record: Row) -> bytes:
        output = io.BytesIO()
        output.write(self._prefix)
        fastavro.schemaless_writer(output, self._schema, record)
        return output.getvalue()


class _AvroEncoding:
    def __init__(
        self,
        names: Mapping[str, str],
        *,
        keys: _Writer | None,
        values: _Writer,
        truncations: _Writer,
    ) -> None:
        self.fields = names
        self.truncation_key = truncations({"__truncate": True})
        self.key_form = "" if keys is None else f"schema {keys.schema_id}"
        self._keys = keys
        self._values = values
        self.value: Callable[[Envelope], bytes] = self._encode_envelope

    def key(self, row: Row) -> bytes | None:
        assert self._keys is not None
        return None if None in map(row.get, self._keys.fields) else self._keys(row)

    def _encode_envelope(self, envelope: Envelope) -> bytes:
        return self._values(asdict(envelope) | {"source": asdict(envelope.source)})


def _envelope_of(row: dict[str, Any], namespace: str) -> dict[str, Any]:
    block = [
        {"name": "id", "type": "string"},
        {"name": "total_order", "type": "long"},
        {"name": "data_collection_order", "type": "long"},
    ]
    parts = [
        _optional("before", row),
        _optional("after", row["name"]),
        {"name": "source", "type": SOURCE},
        _optional("transaction", _record("event.block", block)),
        {"name": "op", "type": "string"},
        *(_optional(name, "long") for name in ("ts_ms", "ts_us", "ts_ns")),
    ]
    return _record(f"{namespace}.Envelope", parts)


def _record(name: str, record_fields: list[dict[str, Any]]) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": record_fields}


def _optional(name: str, *types: object) -> dict[str, Any]:
    return {"name": name, "type": ["null", *types], "default": None}


def _types_of(value_type: ValueType) -> list[object]:
    """Return the Avro types of a column. An array that is not a flat list is sent as a string."""
    if value_type.delimiter is None:
        return [value_type.avro_name]
    return [{"type": "array", "items": ["null", value_type.avro_name]}, "string"]


def _field_names(columns: Iterable[str]) -> dict[str, str]:
    """Return a distinct name for each column. A name that Avro allows stays as it is."""
    names = {column: _allowed_name(_escaped(column)) for column in columns}
    taken = {name for column, name in names.items() if name == column}
    for column, name in names.items():
        if name != column:
            while name in taken:
                name += "_"
            taken.add(name)
            names[column] = name
    return names


def _escaped(column: str) -> str:
    """Replace each character that Avro does not allow with its code point.

    With a plain `_`, two columns could share a name, and swap it when the table changes.
    """
    return re.sub(r"[^A-Za-z0-9_]", lambda found: f"_u{ord(found[0]):04x}", column)


def _allowed_name(text: str) -> str:
    name = re.sub(r"[^A-Za-z0-9_]", "_", text)
    return name if re.match(r"[A-Za-z_]", name) else f"_{name}"
