"""What the columns of a captured table are in PostgreSQL, where their Arrow types do not say it."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.records.captured.definitions import ColumnDefinition, Definition
from raftlog.clients.records.schemas.declared_types import ITEM, Place

from ..traced_types import TracedType
from . import kinds
from .layout import ChangeLayout
from .letter_case import CaseRule, case_rules_for, has_match
from .open_decimals import is_open
from .text_order import MAY_SORT, has_default_order, other_character

OTHER: Final = "other"  # A type that is held as text, and whose rules DuckDB does not have.
UNSORTABLE: Final = (OTHER, "jsonb", "inet", "cidr", "macaddr")  # DuckDB lacks their order.
LIKE_TEXT: Final = ("text", "varchar", "uuid")
TRAILING_ZERO: Final = r"(^|[ \[])-?\d+\.\d*0($|[,\]}])"  # As PostgreSQL prints a `jsonb`.
# `->>` prints these values differently from PostgreSQL.
NUMBER_WITH_ZERO: Final = r"-?\d+\.\d+0[,\]}]"
CONTAINER: Final = r'(\{"|\[[^\]])'
EXTRACTED_KEY: Final = re.compile(r"->>[\s(]*(?:'((?:[^']|'')*)')?")
ANY_INDEX: Final = ""  # Stands for the items of an array.
CHANGING_CASE: Final = re.compile(r"upper|lower|trim|ilike|~~\*", re.IGNORECASE)
NAMES: Final = {
    **dict.fromkeys(kinds.INTEGER_DIGITS, "integer"),
    **dict.fromkeys(kinds.FLOATS, "double"),
    **dict.fromkeys((kinds.TIMESTAMP, kinds.TIMESTAMPTZ), "timestamp"),
    **dict.fromkeys(("text", "name", "json", "xml", "bit", "bit varying"), "text"),
    **dict.fromkeys(("character", "bpchar"), "char"),
    **{
        name: name
        for name in ("numeric", "money", "date", "interval", "citext", "boolean", "bytea", "uuid")
    },
    **{name: name for name in UNSORTABLE},
    "character varying": "varchar",
    kinds.TIME: "time",
    "time with time zone": "timetz",
}


@dataclass
class Meaning(TracedType):
    """The type that PostgreSQL gives to a column or an expression."""

    columns: tuple[str, ...] = ()  # The captured columns that the value comes from.
    source_type: str = ""  # The name of a column's type in the database, without its sizes.
    is_text: bool = False  # True if it is held as text, but does not compare like text.
    # The length of a `char`, or the digits that a `numeric` needs after the point.
    size: int = 0
    is_padded: bool = False  # True for a `numeric` whose decimal type has more digits than that.
    is_uneven: bool = False  # True for a `char` whose values are not all padded to its size.
    labels: tuple[str, ...] = ()  # An enum's values, in their order.
    new_labels: tuple[str, ...] = ()  # Rows can have a value seconds before the definition does.
    collation: str = ""
    default_collation: str = ""  # The collation of a column's database.
    is_deterministic: bool = True  # False if a column's collation takes different texts as equal.
    is_collatable: bool = False  # True if DuckDB's collation sorts it as PostgreSQL does.
    other_character: str = ""  # A character of its texts that prevents this.
    strings: frozenset[str] = frozenset()  # The literals among which a CASE or the like chooses.
    has_nulls: bool = False
    is_bigint: bool = False  # Unlike that of smaller integers, its sum is a `numeric`.
    is_real: bool = False  # A `real` is held as the double with the same decimal digits.
    is_narrowed: bool = False  # True for a `real` that the query has cast back to four bytes.
    lacks_decimals: bool = False  # True if it was rounded to more decimals than its type has.
    has_trailing_zeros: bool = False  # True for a `jsonb` that has had a number such as 1.50.
    keys_with_zeros: frozenset[str] = frozenset()  # The keys of these numbers, at any depth.
    keys_with_containers: frozenset[str] = frozenset()  # The keys of its arrays and objects.
    written: str = ""  # The SQL of a part of such a `jsonb`, for warnings.
    case_rules: frozenset[CaseRule] = frozenset()  # For the letters that its texts have had.

    @property
    def needs_tracing(self) -> bool:
        return bool(self.name or self.columns)


type Meanings = Mapping[Place, Meaning]


def meanings_of(
    definition: Definition | None,
    layout: ChangeLayout,
    rows: pa.Table,
    earlier: Meanings,
    query: str,
) -> Meanings:
    """Return meanings that hold for these rows, and for those that `earlier` has described.

    Facts that the query can't need are left out. Each costs a pass over the values, and a view
    computes all rows after a fact has changed.
    """
    changes_case = bool(CHANGING_CASE.search(query))
    may_sort = bool(MAY_SORT.search(query))
    keys = {each.replace("''", "'") for each in EXTRACTED_KEY.findall(query)}
    defined = {each.field: each for each in definition.columns} if definition else {}
    default_collation = definition.default_collation if definition else ""
    present = set(rows.column_names)
    found: dict[Place, Meaning] = {}
    for column in layout.columns:
        if column.is_declared or column.field not in defined or column.name not in present:
            continue
        source = defined[column.field]
        base, sizes, is_array = kinds.parts_of(column.kind)
        place = (column.name, ITEM) if is_array else (column.name,)
        values = pc.list_flatten(rows[column.name]) if is_array else rows[column.name]
        meaning = Meaning(_name_of(source), columns=(column.name,), labels=source.labels)
        before = earlier.get(place, meaning)
        meaning.has_nulls = before.has_nulls or values.null_count > 0
        meaning.source_type = _source_type(source)
        meaning.collation = source.collation
        meaning.default_collation = default_collation
        meaning.is_deterministic = source.is_deterministic
        meaning.is_real = base == "real"
        meaning.is_bigint = base == kinds.BIGINT
        meaning.is_text = values.type == pa.string() and meaning.name not in LIKE_TEXT
        if values.type == pa.string():
            if changes_case:
                meaning.case_rules = before.case_rules | case_rules_for(source, values)
            is_plain_text = meaning.name in ("text", "varchar") and not is_array
            if may_sort and is_plain_text and has_default_order(source, default_collation):
                meaning.other_character = before.other_character or other_character(values)
                meaning.is_collatable = not meaning.other_character
            if meaning.name == "jsonb":
                had_zeros = before.has_trailing_zeros
                meaning.has_trailing_zeros = had_zeros or has_match(values, TRAILING_ZERO)
                meaning.keys_with_containers = _keys_with(
                    CONTAINER, values, keys, before.keys_with_containers
                )
            if meaning.has_trailing_zeros:
                meaning.keys_with_zeros = _keys_with(
                    NUMBER_WITH_ZERO, values, keys, before.keys_with_zeros
                )
        if pa.types.is_decimal(values.type):
            meaning.is_padded = is_open(column)
            scale = values.type.scale
            meaning.size = _needed_scale(values, before.size) if meaning.is_padded else scale
        elif meaning.name == "char" and sizes:
            meaning.size = sizes[0]
        elif meaning.labels and meaning.is_text:
            seen = {*before.new_labels, *values.unique().drop_null().to_pylist()}
            meaning.new_labels = tuple(sorted(seen.difference(meaning.labels)))
        found[place] = meaning
    return found


def _keys_with(
    pattern: str, documents: pa.ChunkedArray, keys: set[str], known: frozenset[str]
) -> frozenset[str]:
    """Add to the `known` keys those that have a value of this pattern, at any depth."""
    found = set(known)
    for key in keys - known:
        member = re.escape(json.dumps(key, ensure_ascii=False)) + ": "
        prefix = r"(\[|, )" if key == ANY_INDEX else member
        if has_match(documents, prefix + pattern):
            found.add(key)
    return frozenset(found)


def _source_type(column: ColumnDefinition) -> str:
    base = kinds.parts_of(column.type).base
    if base == kinds.TEXT:  # Events have the types of extensions as text.
        declared = column.base_type or column.declared_type or base
        base = kinds.item_of(declared).rpartition(".")[2]
    return base


def _name_of(column: ColumnDefinition) -> str:
    if column.labels:
        return "enum"
    base = _source_type(column)
    return "interval" if base.startswith("interval ") else NAMES.get(base, OTHER)


def _needed_scale(values: pa.ChunkedArray, scale_min: int) -> int:
    for scale in range(scale_min, values.type.scale):
        with suppress(pa.ArrowInvalid):  # Arrow refuses a cast that would round.
            values.cast(pa.decimal128(values.type.precision, scale))
            return scale
    return int(values.type.scale)
