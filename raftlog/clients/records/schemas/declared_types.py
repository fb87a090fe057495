"""The types that a user declares with --types: of some columns, or by a schema file or a subject.

    price=decimal(12,2), user.id=long, items[].code=string, "a.b"=list<date>
    order.avsc
    subject:orders-value

This module only parses them. `typed_cells.py` applies them to CSV, and `raftlog.pipelines.tables`
to topics.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftlog.clients.connection.errors import InvalidArgument

if TYPE_CHECKING:
    from .codec import Schema
    from .registry import SchemaRegistry

type Place = tuple[str, ...]  # The names that lead to a nested field.

ITEM: Final = "[]"  # The step of a place that leads to the items of a list or a map.
SUBJECT: Final = "subject:"
SCHEMA_SUFFIXES: Final = (".avsc", ".json", ".proto")
DECIMAL_DIGITS_MAX: Final = 38  # DuckDB, Polars and Spark have no larger decimals.
NUMERIC_SCALE: Final = 18  # For a plain `numeric`, where a decimal needs a fixed scale.
NESTING_MAX: Final = 12
NAMES: Final = {  # The name of a type, by each of its spellings.
    **dict.fromkeys(("boolean", "bool"), "boolean"),
    **dict.fromkeys(("long", "int", "integer", "bigint", "int64"), "long"),
    **dict.fromkeys(("double", "float", "float64", "number"), "double"),
    **dict.fromkeys(("string", "text", "varchar", "str"), "string"),
    **dict.fromkeys(("binary", "bytes"), "binary"),
    **{name: name for name in ("date", "json")},
}
KNOWN: Final = (
    "boolean, long, double, decimal(DIGITS,SCALE), string, binary, date, timestamp, "
    "timestamp(ms), json, list<TYPE> and map<TYPE>"
)
FORMS: Final = f"COLUMN=TYPE, a file that ends in .avsc, .json or .proto, or {SUBJECT}NAME"

_QUOTED: Final = r'"(?:[^"]|"")*+"'
_ENTRY: Final = re.compile(rf'(?:{_QUOTED}|\([^()]*+\)|[^,"])++|"')
_PAIR: Final = re.compile(rf'((?:{_QUOTED}|[^="])++)=(.*)', re.DOTALL)
_STEP: Final = re.compile(rf'({_QUOTED}|[^."\[\]]++)((?:\[\])*+)(?:\.(?!\Z)|\Z)')
_PLAIN_NAME: Final = re.compile(r"[\w@$-]+")
_NOT_IN_NAMES: Final = re.compile(r"[\0\ud800-\udfff]")
_DECIMAL: Final = re.compile(r"(?:decimal|numeric)\(([0-9]{1,3})(?:,([0-9]{1,3}))?\)")
_TIMESTAMP: Final = re.compile(r"timestamp(?:\((s|ms|us|ns)\))?")
_CONTAINER: Final = re.compile(r"(list|map)<(.+)>")


@dataclass(frozen=True)
class ColumnType:
    """A declared type. Its name is one of NAMES, `decimal`, `timestamp`, `list` or `map`."""

    name: str
    precision: int = 0
    scale: int = 0
    unit: str = "us"
    item: ColumnType | None = None
    is_unsized: bool = False  # True for a plain `numeric`, whose digits PostgreSQL does not limit.


@dataclass(frozen=True)
class Declaration:
    """All that was declared for one topic. The types of `columns` override those of the schema."""

    columns: Mapping[Place, ColumnType] = field(default_factory=dict)
    schema_file: Path | None = None
    subject: str | None = None

    def __bool__(self) -> bool:
        return bool(self.columns or self.schema_file or self.subject)

    def schema(self, find_registry: Callable[[], SchemaRegistry | None]) -> Schema | None:
        """Return the schema of the file, or the newest one of the subject. Raises ClientError."""
        if self.schema_file is not None:
            from .registry import checked_format, schema_in

            schema = schema_in(self.schema_file, argument="")
            checked_format(schema)
            return schema
        if self.subject is None:
            return None
        registry = find_registry()
        if registry is None:
            raise InvalidArgument(
                f"the types of {SUBJECT}{self.subject} need a registry; name it with --registry"
            )
        return registry.newest_of_subject(self.subject)


def parse_declaration(texts: Iterable[str | os.PathLike[str]]) -> Declaration:
    """Parse the values of --types. Raises InvalidArgument."""
    columns: dict[Place, ColumnType] = {}
    files: list[Path] = []
    subjects: list[str] = []
    for text in texts:
        if not isinstance(text, str) or text.lower().endswith(SCHEMA_SUFFIXES):
            files.append(Path(text).expanduser())
        elif text.startswith(SUBJECT) and text != SUBJECT:
            subjects.append(text.removeprefix(SUBJECT))
        else:
            columns = parse_columns(text, columns)
    if len(files) + len(subjects) > 1:
        raise InvalidArgument("the types can come from only one schema file or subject")
    return Declaration(columns, next(iter(files), None), next(iter(subjects), None))


def parse_columns(text: str, earlier: Mapping[Place, ColumnType] = {}) -> dict[Place, ColumnType]:
    """Parse a list of COLUMN=TYPE, and append it to the `earlier` ones. Raises InvalidArgument."""
    columns = dict(earlier)
    for entry in _ENTRY.findall(text) or [text]:
        place, kind = _parse_column(entry)
        if columns.setdefault(place, kind) != kind:
            raise InvalidArgument(f"two types are declared for {text_of_place(place)}")
    return columns


def without_topic(texts: Iterable[str], topic: str) -> list[str]:
    """Remove the `TOPIC:` that a query of several topics needs before a value of --types."""
    return [
        text if text.startswith(SUBJECT) and "=" not in text else text.removeprefix(f"{topic}:")
        for text in texts
    ]


def _parse_column(entry: str) -> tuple[Place, ColumnType]:
    pair = _PAIR.fullmatch(entry.strip())
    if pair is None:
        raise InvalidArgument(f"{entry.strip()!r} declares no type; write {FORMS}")
    place_text, type_text = pair.groups()
    return parse_place(place_text.strip()), parse_type(type_text)


def parse_place(text: str) -> Place:
    """Parse a name such as `items[].price`. Raises InvalidArgument."""
    steps: list[str] = []
    at = 0
    while at < len(text) or not steps:
        step = _STEP.match(text, at)
        if step is None or len(steps) > NESTING_MAX:
            raise InvalidArgument(
                f'{text!r} names no column; write price, user.id, items[].code or "a.b"'
            )
        name, brackets = step.groups()
        if name.startswith('"'):
            name = name[1:-1].replace('""', '"')
        steps += [name, *[ITEM] * brackets.count(ITEM)]
        at = step.end()
    if steps.count(ITEM) > NESTING_MAX:
        raise InvalidArgument(f"{steps[0]} is declared with more than {NESTING_MAX} nested lists")
    if _NOT_IN_NAMES.search(text):
        raise InvalidArgument(f"{text!r} names no column: it is not UTF-8, or has a zero byte")
    return tuple(steps)


def text_of_place(place: Place) -> str:
    """Return the text that `parse_place` reads."""
    text = ""
    for step in place:
        if step == ITEM and text:
            text += ITEM
        elif _PLAIN_NAME.fullmatch(step):
            text += f".{step}"
        else:
            text += '."' + step.replace('"', '""') + '"'
    return text.removeprefix(".")


def parse_type(text: str) -> ColumnType:
    """Parse a type such as `list<decimal(12,2)>`. Raises InvalidArgument."""
    spelling = "".join(text.lower().split())
    if spelling in NAMES:
        return ColumnType(NAMES[spelling])
    if timestamp := _TIMESTAMP.fullmatch(spelling):
        return ColumnType("timestamp", unit=timestamp[1] or "us")
    if spelling == "numeric":
        return ColumnType("decimal", DECIMAL_DIGITS_MAX, NUMERIC_SCALE, is_unsized=True)
    if decimal := _DECIMAL.fullmatch(spelling):
        precision, scale = map(int, decimal.groups(default="0"))
        if not 0 < precision <= DECIMAL_DIGITS_MAX or scale > precision:
            raise InvalidArgument(
                f"{spelling}: a decimal has 1 to {DECIMAL_DIGITS_MAX} digits, "
                "and its scale counts among them"
            )
        return ColumnType("decimal", precision, scale)
    container = _CONTAINER.fullmatch(spelling)
    if container and spelling.count("<") <= NESTING_MAX:
        name, item_text = container.groups()
        return ColumnType(name, item=parse_type(item_text))
    raise InvalidArgument(f"{text.strip()!r} is no type; the types are {KNOWN}")
