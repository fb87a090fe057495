"""Declares the record types that kio has no schemas for.

A record type is a class. Its annotations give the wire type of each field:

    class OffsetKey(NamedTuple):
        group_id: String
        topic: String
        partition: Int32

`X | None` may be null, `tuple[X, ...]` is an array, and another declared class is a structure.
Fields that only some versions have, and tagged ones, are `Annotated[X, Versions(...)]`. Named
tuples can't have such fields, msgspec's structs can.
Source: KIP-482; Kafka's `metadata/src/main/resources/common/metadata/*.json` and the like.
"""

from __future__ import annotations

import functools
import inspect
import typing
import uuid
from collections.abc import Callable, Iterator
from typing import Annotated, Any, Final, NamedTuple

from msgspec import NODEFAULT, Struct

from raftlog.base.environment import Buffer
from raftlog.base.protocol.structures import (
    Codec,
    Field,
    Structure,
    array,
    converted,
    nullable_structure,
    primitive,
    required,
    without_none,
)

# No alias for a field may be a `type` statement, because `codec_of` reads the annotations.
Bool = Annotated[bool, "bool"]
Int8 = Annotated[int, "int8"]
Int16 = Annotated[int, "int16"]
Uint16 = Annotated[int, "uint16"]
Int32 = Annotated[int, "int32"]
Int64 = Annotated[int, "int64"]
Float64 = Annotated[float, "float64"]
String = Annotated[str, "string"]
Bytes = Annotated[bytes, "bytes"]
Uuid = Annotated[uuid.UUID, "uuid"]

VERSION_MAX: Final = 2**15 - 1


class Stored(NamedTuple):
    """An annotation for a value that is stored as another type, `kind`.

    `load` converts from the stored type, and `dump` converts to it. For a long array, `dump` should
    be a generator function, and `load` may be called for parts: see `long_records.py`.
    """

    kind: Any
    load: Callable[[Any], Any]
    dump: Callable[[Any], Any]


class Versions(NamedTuple):
    """An annotation for a field that only these versions have.

    In other versions, the field is read as `absent`, or as its default if `absent` is not given.
    """

    since: int = 0
    until: int = VERSION_MAX
    tag: int | None = None
    absent: Any = NODEFAULT


ALL_VERSIONS: Final = Versions()


class Layout[T](Structure):
    """How the instances of a declared class are read and written in one version."""

    def __init__(self, cls: type[T], version: int, *, flexible: bool = True) -> None:
        self.cls = cls
        self.version = version
        self.is_flexible = flexible

    def __getattr__(self, name: str) -> Any:
        """Build the layout on first use, when one of its attributes is missing.

        This saves time at startup, because most versions are never used.
        """
        if name not in ("_absent", "_steps", "_writers"):
            raise AttributeError(name)
        self._absent: dict[str, Any] = {}
        fields = []
        for field, hint, default, versions in declared_fields(self.cls):
            if versions.since <= self.version <= versions.until:
                codec = codec_of(hint, self.version, flexible=self.is_flexible)
                fields.append(Field(field, codec, default, versions.tag))
            else:
                self._absent[field] = default if versions.absent is NODEFAULT else versions.absent
        super().__init__(fields, flexible=self.is_flexible)
        self._tagged_defaults = {}  # The declared class supplies the defaults.
        return getattr(self, name)

    def absent_values(self) -> dict[str, Any]:
        """Return the values of the fields that this version lacks, in a new dict."""
        return self._absent.copy()

    def read(self, buffer: Buffer, offset: int) -> tuple[T, int]:
        values = self._absent.copy()
        offset = self.read_fields(values, buffer, offset)
        return self.cls(**values), offset

    def write(self, out: bytearray, value: T) -> None:
        """Raises ValueError for a value in a field that this version lacks."""
        for name, default in self._absent.items():
            if getattr(value, name) != default:
                raise ValueError(f"{self.cls.__name__}.{name} cannot be written at this version")
        self.write_fields(out, functools.partial(getattr, value))


def declared_fields(cls: type[Any]) -> Iterator[tuple[str, Any, Any, Versions]]:
    """Yield the name, type, default and versions of each field of a declared class."""
    hints = typing.get_type_hints(cls, include_extras=True)
    if issubclass(cls, Struct):
        names = cls.__struct_fields__
        last_defaults = cls.__struct_defaults__
    else:
        names = cls._fields
        last_defaults = ()
    # msgspec lists only the defaults of the last fields.
    defaults = (NODEFAULT,) * (len(names) - len(last_defaults)) + last_defaults

    for name, default in zip(names, defaults, strict=True):
        hint = hints[name]
        versions = ALL_VERSIONS
        if typing.get_origin(hint) is Annotated and isinstance(hint.__metadata__[-1], Versions):
            *others, versions = hint.__metadata__
            hint = Annotated[hint.__origin__, *others] if others else hint.__origin__
        yield name, hint, default, versions


def codec_of(hint: Any, version: int, *, flexible: bool) -> Codec:
    """Return the codec for the annotation of a field."""
    kind, is_nullable = without_none(hint)
    if typing.get_origin(kind) is Annotated:
        # The annotation is a `Stored`, or Kafka's name of a primitive type.
        _python_type, stored, *_ = typing.get_args(kind)
        if isinstance(stored, Stored):
            codec = codec_of(stored.kind, version, flexible=flexible)
            if inspect.isgeneratorfunction(stored.dump):
                codec = converted(codec, dump=list)
            return converted(codec, load=stored.load, dump=stored.dump)
        codec = primitive(stored, flexible=flexible)
        # Numbers and UUIDs have no null on the wire, so they need no check for it.
        if codec.format or stored == "uuid":
            return codec
    elif typing.get_origin(kind) is tuple:
        return array(
            codec_of(typing.get_args(kind)[0], version, flexible=flexible),
            flexible=flexible,
            nullable=is_nullable,
        )
    else:
        layout = Layout(kind, version, flexible=flexible)
        codec = Codec(layout.read, layout.write)
        return nullable_structure(codec) if is_nullable else codec
    return codec if is_nullable else required(codec)
