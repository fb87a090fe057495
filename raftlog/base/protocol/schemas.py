"""Reads and writes API messages by kio's schemas.

Only the schemas are kio's. Its native reader trusts the lengths that it reads: 20 random bytes can
make it allocate so much memory that the process aborts. (The tests compare the two.)

Loading a schema takes up to 1 ms, and an API has up to 15 versions. So a version is loaded when it
is first used. Others are loaded only to find the default of a field that the first one lacks.
"""

from __future__ import annotations

import dataclasses
import datetime
import functools
import typing
from collections.abc import Generator, Iterable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, ClassVar, Final

from kio.schema.errors import ErrorCode
from kio.schema.index import LoadableEntityType
from kio.static.constants import EntityType

from raftlog.base.environment import Buffer
from raftlog.base.errors import MESSAGE_CHARS_MAX
from raftlog.base.ids import NO_UUID
from raftlog.base.protocol.schema_index import API_NAMES, load_schema, versions_of
from raftlog.base.protocol.structures import (
    Codec,
    Field,
    ItemLimit,
    Structure,
    converted,
    nullable_structure,
    primitive,
    required,
    stepwise_array,
    without_none,
)

type Path = tuple[str, ...]

ITEMS_PER_REQUEST_MAX: Final = 200_000
"""The limit for all arrays of a request together. An item takes microseconds on the event loop."""
ITEMS_PER_RESPONSE_MAX: Final = 2**63  # No limit: this process has asked for them.
# All messages share this counter: they are read one at a time, and each reader resets it first.
ITEM_LIMIT: Final = ItemLimit()

_MILLISECOND: Final = datetime.timedelta(milliseconds=1)
_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_IMPLICIT_DEFAULTS: Final[Mapping[str, Any]] = {
    "string": "",
    "bytes": b"",
    "records": b"",
    "bool": False,
    "uuid": NO_UUID,
}
# kio's own types, and Kafka's types that they are read from.
_KIO_TYPES: Final[Mapping[str, str]] = {
    "error_code": "int16",
    "timedelta_i32": "int32",
    "timedelta_i64": "int64",
    "datetime_i64": "int64",
}
_ERROR_CODES: Final[Mapping[int, ErrorCode]] = {int(code): code for code in ErrorCode}


class Fields(SimpleNamespace):
    """A decoded message, or a structure in it, with kio's field names.

    A field that the message's version lacks has the default of the newest version with this field.
    """

    _message: ClassVar[Message]
    _path: ClassVar[Path]

    def __getattr__(self, name: str) -> Any:
        # Called only for fields that the instance lacks.
        if name.startswith("_"):
            raise AttributeError(name)
        return type(self)._message.default_of(type(self)._path, name)


class Encoded(dict[str, Any]):
    """A structure that is encoded once, and reused in several messages of the same version.

    `content` is written as it is. The mapping has only the fields that other code needs in order
    to identify the structure.
    """

    __slots__ = ("content",)

    def __init__(self, content: bytes | bytearray, **fields: Any) -> None:
        super().__init__(fields)
        self.content = content


class Message:
    """All versions of one message, such as the request of one API."""

    def __init__(self, name: str, kind: LoadableEntityType) -> None:
        self._name = name
        self._kind = kind
        self._versions = sorted(versions_of(name), reverse=True)
        self._schemas: dict[int, MessageSchema] = {}
        self._defaults: dict[tuple[Path, str], Any] = {}

    def version(self, version: int) -> MessageSchema:
        schema = self._schemas.get(version)
        if schema is None:
            schema = self._schemas[version] = MessageSchema(
                load_schema(self._name, version, self._kind), self, ()
            )
        return schema

    def default_of(self, path: Path, name: str) -> Any:
        """Return the default of a field in the newest version that has it.

        Raises AttributeError if none has it.
        """
        key = (path, name)
        if key in self._defaults:
            return self._defaults[key]
        for version in self._versions:
            schema = self.version(version).descend(path)
            if schema is not None and name in schema.specs:
                default = self._defaults[key] = schema.specs[name].default
                return default
        where = ".".join((self._name, *path))
        raise AttributeError(f"no version of {where} has a field {name!r}")


@functools.cache
def api_message(api_key: int, is_request: bool) -> Message:
    """Return the request or the response of an API. Raises KeyError for an unknown key."""
    return Message(API_NAMES[api_key], EntityType.request if is_request else EntityType.response)


@functools.cache
def data_message(name: str) -> Message:
    """Return a structure that is not an API message, by kio's name for it."""
    return Message(name, EntityType.data)


class MessageSchema(Structure):
    """One version of a message, or of a structure in it.

    It is read as `Fields`, and written from `Fields` or a mapping.
    """

    def __init__(self, entity: type[Any], owner: Message, path: Path) -> None:
        self.entity = entity
        self._owner = owner
        self._path = path
        self.specs = {
            field.name: FieldSpec(field, owner, path, flexible=entity.__flexible__)
            for field in dataclasses.fields(entity)
        }
        self._fields_type: type[Fields] = type(
            "Fields", (Fields,), {"_message": owner, "_path": path}
        )
        super().__init__([spec.field for spec in self.specs.values()], flexible=entity.__flexible__)

    def descend(self, path: Path) -> MessageSchema | None:
        """Return the nested structure at a path of field names, or None if there is none."""
        schema: MessageSchema | None = self
        for name in path:
            spec = schema.specs.get(name) if schema is not None else None
            schema = spec.struct if spec is not None else None
        return schema

    def read(self, buffer: Buffer, offset: int) -> tuple[Fields, int]:
        fields = self._fields_type()
        return fields, self.read_fields(fields.__dict__, buffer, offset)

    def read_in_steps(
        self, buffer: Buffer, offset: int, limit: ItemLimit
    ) -> Generator[None, None, tuple[Fields, int]]:
        """As `read`, but yield after every few items of an array."""
        fields = self._fields_type()
        return fields, (
            yield from self.read_fields_in_steps(fields.__dict__, buffer, offset, limit)
        )

    def fields_of(self, entity: Any) -> Fields:
        """Convert an instance of one of kio's classes to `Fields`."""
        return self._fields_type(
            **{name: spec.plain(getattr(entity, name)) for name, spec in self.specs.items()}
        )

    def default_fields(self) -> Fields:
        return self._fields_type(**{name: spec.default for name, spec in self.specs.items()})

    def write(self, out: bytearray, values: Mapping[str, Any] | Fields) -> None:
        """Append the structure to `out`. Raises AttributeError for a name that no version has."""
        if type(values) is Encoded:
            out += values.content
            return
        given: Mapping[str, Any] = (
            values.__dict__ if isinstance(values, SimpleNamespace) else values
        )
        if not given.keys() <= self.specs.keys():
            self._check_known(given.keys() - self.specs.keys())
        self.write_fields(out, given.get)

    def write_in_steps(self, out: bytearray, values: Mapping[str, Any] | Fields) -> Iterator[None]:
        """As `write`, but yield after every few items of an array."""
        if type(values) is Encoded:
            out += values.content
            return iter(())
        given: Mapping[str, Any] = (
            values.__dict__ if isinstance(values, SimpleNamespace) else values
        )
        self._check_known(given.keys() - self.specs.keys())
        return self.write_fields_in_steps(out, given.get)

    def codec(self) -> Codec:
        return Codec(
            self.read,
            self.write,
            read_in_steps=self.read_in_steps if self.reads_in_steps else None,
            write_in_steps=self.write_in_steps if self.writes_in_steps else None,
        )

    def _check_known(self, names: Iterable[str]) -> None:
        """Raise AttributeError for a name that no version has, so that a typo is not ignored."""
        for name in names:
            self._owner.default_of(self._path, name)


class FieldSpec:
    """One field of a structure, by kio's description."""

    def __init__(
        self, field: dataclasses.Field[Any], owner: Message, path: Path, *, flexible: bool
    ) -> None:
        self.name = field.name
        self.tag: int | None = field.metadata.get("tag")
        kind, self.is_nullable = without_none(field.type)
        self.is_array = typing.get_origin(kind) is tuple
        if self.is_array:
            kind, _ = without_none(typing.get_args(kind)[0])
        self.struct: MessageSchema | None = None
        self.kafka_type: str = field.metadata.get("kafka_type", "struct")
        if dataclasses.is_dataclass(kind):
            self.struct = MessageSchema(typing.cast(type[Any], kind), owner, (*path, field.name))
        self.default = self._default(field.default)

        # If the caller gives no value, a nullable field without a default is written as null.
        # Arrays and tagged fields are the exceptions.
        is_null_by_default = (
            field.default is dataclasses.MISSING
            and self.is_nullable
            and not self.is_array
            and self.tag is None
        )
        written_default = None if is_null_by_default else self.default
        self.field = Field(self.name, self._codec(flexible=flexible), written_default, self.tag)

    def _codec(self, *, flexible: bool) -> Codec:
        if self.struct is not None:
            codec = self.struct.codec()
            if self.is_nullable and not self.is_array:
                return nullable_structure(codec)
        else:
            codec = _primitive(self.kafka_type, flexible=flexible)
            if self.name == "error_message":
                codec = converted(codec, dump=_shortened)
            has_null_on_wire = self.kafka_type in ("string", "bytes", "records")
            # For an array, `is_nullable` describes the array. Its items are never null.
            if has_null_on_wire and (self.is_array or not self.is_nullable):
                codec = required(codec)
        if self.is_array:
            return stepwise_array(
                codec,
                flexible=flexible,
                nullable=self.is_nullable,
                limit=ITEM_LIMIT,
                has_structures=self.struct is not None,
            )
        return codec

    def plain(self, value: Any) -> Any:
        """Convert a value of kio's to its form in `Fields`."""
        if isinstance(value, tuple):
            return tuple(map(self.plain, value))
        if isinstance(value, datetime.timedelta):
            return value // _MILLISECOND
        if isinstance(value, datetime.datetime):
            return (value - _EPOCH) // _MILLISECOND
        if value is None and self.kafka_type in ("uuid", "datetime_i64"):
            return NO_UUID if self.kafka_type == "uuid" else -1
        if self.struct is not None and value is not None:
            return self.struct.fields_of(value)
        return value

    def _default(self, given: Any) -> Any:
        """Return the value for messages without this field.

        That is the schema's default if there is one, or else Kafka's implicit default.
        """
        if given is not dataclasses.MISSING:
            return None if given is None and self.is_array else self.plain(given)
        if self.is_array:
            return ()
        if self.struct is not None:
            return self.struct.default_fields()
        if self.kafka_type == "error_code":
            return ErrorCode.none
        return _IMPLICIT_DEFAULTS.get(self.kafka_type, 0)


def _primitive(kafka_type: str, *, flexible: bool) -> Codec:
    codec = primitive(_KIO_TYPES.get(kafka_type, kafka_type), flexible=flexible)
    if kafka_type == "error_code":  # A newer node may have codes that kio does not know.
        return converted(
            codec, load=lambda code: _ERROR_CODES.get(code, ErrorCode.unknown_server_error)
        )
    if kafka_type == "datetime_i64":
        return converted(codec, dump=lambda time_ms: -1 if time_ms is None else time_ms)
    return codec


def _shortened(message: str | None) -> str | None:
    """Cut an error message, which may quote a very long string from the request."""
    return message if message is None else message[:MESSAGE_CHARS_MAX]
