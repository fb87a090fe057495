"""PURE. Reads the JSON of an Avro schema into types, by the rules of Avro 1.12 for Java."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raftlog.clients.registry.formats.limits import (
    NAME_LENGTH_MAX,
    NAMES_BYTES_MAX,
    TooLarge,
    Work,
    quoted,
)
from raftlog.clients.registry.formats.needs import Need, unmet

PRIMITIVES: Final = frozenset(
    ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
)
# The kind of each named type. An error is a record.
NAMED: Final = {"record": "record", "error": "record", "enum": "enum", "fixed": "fixed"}
CONTAINERS: Final = {"array": "items", "map": "values"}
FLOATS: Final = ("float", "double")
RESERVED: Final = frozenset(
    ("type", "name", "namespace", "doc", "fields", "items", "values", "size", "symbols", "aliases")
)
ORDERS: Final = ("ascending", "descending", "ignore")
BITS: Final = {"int": 31, "long": 63}  # Without the sign.
# The Python types that a default of each kind may have after JSON decoding.
DEFAULTS: Final[Mapping[str, tuple[type, ...]]] = {
    "null": (type(None),),
    "boolean": (bool,),
    "array": (list,),
    "map": (dict,),
    "record": (dict,),
    **dict.fromkeys(BITS, (int,)),
    **dict.fromkeys(FLOATS, (int, float)),
    **dict.fromkeys(("string", "bytes", "fixed", "enum"), (str,)),
}
NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
NOT_FINITE: Final = ("NaN", "Infinity", "-Infinity")
NO_SOURCE: Final[Mapping[str, Any]] = {}


@dataclass(eq=False, slots=True, repr=False)
class AvroType:
    """An Avro type. `source` is the JSON object that defines it.

    Types may be recursive, so they are compared by identity.
    """

    kind: str
    source: Mapping[str, Any]
    name: str = ""  # With the namespace.
    fields: Sequence[AvroField] = ()
    branches: Sequence[AvroType] = ()
    items: AvroType = field(init=False)  # Set only for arrays and maps.

    @property
    def space(self) -> str:
        """The namespace."""
        return self.name.rpartition(".")[0]

    @property
    def short_name(self) -> str:
        _, _, short_name = self.name.rpartition(".")
        return short_name

    @property
    def symbols(self) -> Sequence[str]:
        found: Sequence[str] = self.source["symbols"]
        return found

    @property
    def size(self) -> int:
        return int(self.source["size"])

    @property
    def aliases(self) -> list[str]:
        """The full names of the aliases. One without a dot is in the namespace of the type."""
        return [full_name(alias, self.space) for alias in _aliases(self.source)]

    @property
    def properties(self) -> dict[str, Any]:
        """The attributes that are not part of the type's structure, including logical types."""
        return {
            name: value
            for name, value in self.source.items()
            if name not in RESERVED and (name, self.kind) != ("default", "enum")
        }

    def inner(self) -> Sequence[AvroType]:
        """Return the types that this type directly contains."""
        if self.kind in CONTAINERS:
            return [self.items]
        return self.branches or [one.type for one in self.fields]


@dataclass(eq=False, slots=True, repr=False)
class AvroField:
    name: str
    type: AvroType
    source: Mapping[str, Any]

    @property
    def has_default(self) -> bool:
        return "default" in self.source

    @property
    def default(self) -> Any:
        """The default as JSON.

        A float's default may be a string. It is converted, unless it is not a finite number.
        """
        value = self.source.get("default")
        if self.type.kind in FLOATS and isinstance(value, str):
            try:
                return float(value) if math.isfinite(float(value)) else value
            except ValueError:
                pass
        return value

    @property
    def aliases(self) -> list[str]:
        return _aliases(self.source)


class TypeReader:
    """Reads schemas that share one set of named types. The methods raise ValueError."""

    def __init__(self) -> None:
        self.types: dict[str, AvroType] = {}
        # Second definitions of a name. The caller checks that they equal the first.
        self.repeated: list[AvroType] = []
        self._plain = {kind: AvroType(kind, NO_SOURCE) for kind in PRIMITIVES}
        self._undefined: dict[str, AvroType] = {}  # Names that are used, but not defined yet.
        self._is_strict = False
        self.names_bytes = 0  # The total size of the full names of types and their aliases.

    def read(self, schema: Any, *, is_strict: bool) -> AvroType:
        """Return the type of a schema. Names are checked only if `is_strict`."""
        self._is_strict = is_strict
        found = self._type(schema, "")
        if self._undefined:
            raise ValueError(
                f"the type {quoted(next(iter(self._undefined)))} is not defined; "
                "other schemas must be in `references`"
            )
        return found

    def _type(self, schema: Any, space: str) -> AvroType:
        if isinstance(schema, str):
            return self._plain.get(schema) or self._known(schema, space)
        if isinstance(schema, list):
            return self._union(schema, space)
        kind = schema.get("type") if isinstance(schema, dict) else None
        if not isinstance(kind, str):
            raise ValueError(
                "a type is a name, a list, or an object with a name in `type`, "
                f"but not {quoted(schema)}"
            )
        if kind in NAMED:
            return self._named(schema, space)
        if kind in PRIMITIVES:
            return AvroType(kind, schema)
        if kind not in CONTAINERS:
            return self._known(kind, space)
        if CONTAINERS[kind] not in schema:
            raise ValueError(f"the type {kind} needs `{CONTAINERS[kind]}`")
        found = AvroType(kind, schema)
        found.items = self._type(schema[CONTAINERS[kind]], space)
        return found

    def _known(self, name: str, space: str) -> AvroType:
        """Return the type with a name, or a placeholder that its later definition fills in."""
        full = full_name(name, space)
        found = self.types.get(full) or self.types.get(name) or self._undefined.get(full)
        if found is None:
            self._count(len(full))
            found = self._undefined[full] = AvroType("", NO_SOURCE, full)
        return found

    def _count(self, size_bytes: int) -> None:
        self.names_bytes += size_bytes
        if self.names_bytes > NAMES_BYTES_MAX:
            raise TooLarge(
                "the full names of the types and their aliases have more than "
                f"{NAMES_BYTES_MAX:,} bytes"
            )

    def _union(self, schema: list[Any], space: str) -> AvroType:
        branches = [self._type(branch, space) for branch in schema]
        if any(branch.kind == "union" for branch in branches):
            raise ValueError("a union may not be directly in a union")
        _check_unique(
            [branch.name or f"<{branch.kind}>" for branch in branches], "a union has the type"
        )
        return AvroType("union", NO_SOURCE, branches=branches)

    def _named(self, schema: Mapping[str, Any], space: str) -> AvroType:
        given = schema.get("name")
        own_space = schema.get("namespace")
        if not isinstance(given, str) or not given or given.endswith("."):
            raise ValueError(f"the type {schema['type']} needs a `name`")
        name = full_name(given, own_space if isinstance(own_space, str) else space)
        if name in PRIMITIVES:
            raise ValueError(f"{name!r} is a type of Avro, and can't be the name of another")
        for part in name.split("."):
            self._check_name(part, "the type", name)
        self._check_aliases(schema, name)
        self._count(len(name) * (1 + len(_aliases(schema))))

        # Register the type before its fields are read, because they may refer to it.
        found = self._undefined.pop(name, None) or AvroType("", NO_SOURCE, name)
        found.kind = NAMED[schema["type"]]
        found.source = schema
        first = self.types.setdefault(name, found)
        if first is not found:
            self.repeated.append(found)

        if found.kind == "record":
            if not isinstance(schema.get("fields"), list):
                raise ValueError(f"the record {name} needs a list of `fields`")
            fields = []
            space = found.space
            # A comprehension would take one more level of Python's stack.
            for one in schema["fields"]:
                fields.append(self._field(one, name, space))  # noqa: PERF401
            _check_unique([one.name for one in fields], f"the record {name} has the field")
            found.fields = fields
        elif found.kind == "enum":
            self._check_enum(schema, name)
        elif (
            type(schema.get("size")) is not int
            or schema["size"] < 0
            or (self._is_strict and schema["size"] >> BITS["int"])
        ):
            raise ValueError(f"the type {name} needs a `size` in bytes")
        return first

    def _field(self, schema: Any, record: str, space: str) -> AvroField:
        if (
            not isinstance(schema, dict)
            or not isinstance(schema.get("name"), str)
            or "type" not in schema
        ):
            raise ValueError(
                f"each field of {record} needs a `name` and a `type`: {quoted(schema)}"
            )
        self._check_name(schema["name"], "a field of", record)
        self._check_aliases(schema, record)
        if schema.get("order") is not None and str(schema["order"]).lower() not in ORDERS:
            raise ValueError(
                f"the `order` of a field of {record} is {quoted(schema['order'])}; "
                f"known are {', '.join(ORDERS)}"
            )
        return AvroField(schema["name"], self._type(schema["type"], space), schema)

    def _check_enum(self, schema: Mapping[str, Any], name: str) -> None:
        symbols = schema.get("symbols")
        default = schema.get("default")
        if not isinstance(symbols, list) or not all(isinstance(symbol, str) for symbol in symbols):
            raise ValueError(f"the enum {name} needs a list of strings in `symbols`")
        for symbol in symbols:
            self._check_name(symbol, "a symbol of", name)
        _check_unique(symbols, f"the enum {name} has the symbol")
        if isinstance(default, str) and default not in symbols:
            raise ValueError(
                f"the default {quoted(default)} of the enum {name} is none of its symbols"
            )

    def _check_name(self, name: str, role: str, owner: str) -> None:
        if self._is_strict and not NAME.fullmatch(name):
            raise ValueError(
                f"{quoted(name)} is no valid name for {role} {owner}: use A to Z, a to z, _ and, "
                "after the first character, digits"
            )

    def _check_aliases(self, schema: Mapping[str, Any], owner: str) -> None:
        if (
            self._is_strict
            and schema.get("aliases") is not None
            and schema["aliases"] != _aliases(schema)
        ):
            raise ValueError(f"`aliases` in {owner} must be a list of strings")


def full_name(name: str, space: str) -> str:
    """Qualify a name with a namespace, unless it has one. Raises ValueError if it is too long."""
    found = name.removeprefix(".") if "." in name or not space else f"{space}.{name}"
    if len(found) > NAME_LENGTH_MAX:
        raise ValueError(f"the name {quoted(found)} has more than {NAME_LENGTH_MAX:,} characters")
    return found


def check_defaults(record: AvroType, work: Work) -> None:
    """Raise ValueError if a default does not fit its field. In a union it may fit any branch."""
    # A question must be hashable, and JSON values are not. So a question holds the value's `id`.
    values: dict[int, Any] = {}

    def fitting(value: Any, kinds: Sequence[AvroType]) -> Need:
        values[id(value)] = value
        return Need(candidates=((id(value), kind) for kind in kinds))

    def needs_of(question: tuple[int, AvroType]) -> Iterator[Need]:
        value_id, kind = question
        value = values[value_id]
        if kind.kind == "union":
            yield fitting(value, kind.branches)
        elif not _has_form(value, kind):
            yield Need()
        elif kind.kind in CONTAINERS:
            work.spend(len(value) / 4)
            yield from (
                fitting(item, [kind.items])
                for item in (value if kind.kind == "array" else value.values())
                if not _is_plain(item, kind.items)
            )
        elif kind.kind == "record":
            work.spend(len(kind.fields) / 10)
            yield from (
                fitting(value[one.name], [one.type]) if one.name in value else Need()
                for one in kind.fields
                if one.name in value or not one.has_default
            )

    for one in record.fields:
        if (
            not one.has_default
            or _is_plain(one.default, one.type)
            or (one.type.kind in FLOATS and one.default in NOT_FINITE)
        ):
            continue
        default = one.default
        values[id(default)] = default
        if unmet((id(default), one.type), needs_of, work):
            raise ValueError(
                f"the default of field {one.name} in {record.name} is no {one.type.kind}: "
                f"{quoted(default)}"
            )


def _is_plain(value: Any, kind: AvroType) -> bool:
    """True if a scalar fits a type, or one of the first two branches of a union.

    This is a shortcut for the usual defaults, which avoids the full search.
    """
    if isinstance(value, (list, dict)):
        return False
    kinds = kind.branches[:2] if kind.kind == "union" else [kind]
    return any(_has_form(value, one) for one in kinds)


def _has_form(value: Any, kind: AvroType) -> bool:
    """True if a value has the right JSON type and, for an integer, is in range."""
    if type(value) not in DEFAULTS[kind.kind]:
        return False
    return kind.kind not in BITS or value >> BITS[kind.kind] in (0, -1)


def _aliases(source: Mapping[str, Any]) -> list[str]:
    given = source.get("aliases")
    return [alias for alias in given if isinstance(alias, str)] if isinstance(given, list) else []


def _check_unique(names: Sequence[str], what: str) -> None:
    seen: set[str] = set()
    for name in names:
        if name in seen:
            raise ValueError(f"{what} {quoted(name.strip('<>'))} twice")
        seen.add(name)
