"""The list of the uses of captured columns that give PostgreSQL's answer.

A use is SQL with placeholders. `{text}` stands for a value of that type, `{number}` for one of the
types in FAMILIES, and `{count}` for one of the LITERALS. The first use that fits decides the type
of the result. tests/pipelines/tables/captured/test_known_uses.py lets PostgreSQL judge each one,
and the manual prints them. A use may still be refused, as sorting is for some collations.

One rule keeps nested uses right: a result has the limits of its operands. So a value that is held
differently here meets only its own type in a choice, unless the result's type has those limits too.
And it takes only the strings that mean the same in both.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from ...changes.letter_case import ASCII_LOWER, FINAL_SIGMA, KEEPING_SHARP_S
from .texts import WITHOUT_ZEROS

# Types that PostgreSQL does not tell apart, but that are held differently here.
WHOLE: Final = "date part"  # A `numeric` there, and an integer here.
FIXED: Final = "numeric(p,s)"  # Unlike with other numerics, its text has the same decimals in both.
APPROXIMATE: Final = "approximate"  # A `numeric` there, and a double here.
PRODUCT: Final = "approximate product"  # Its last digit may be wrong, also in a whole number.
JSON_PART: Final = "jsonb part"  # The result of `->`, whose text has no spaces here.
TRUNCATED: Final = "truncated date"  # It has a time zone only there.
NARROW: Final = "cast real"  # A column's `real` is a double here, until it is cast.
COLLATED: Final = "collated text"  # `collate "C"` also changes `upper` and the like there.
JSON_KEY: Final = "jsonb key"  # The text that a warning advises for grouping documents.
SIMPLE: Final = "simple interval"  # It has only one unit.
DAYS: Final = "whole days"  # That unit is a day or longer.

# Results that depend on the operands.
WIDEST: Final = "widest"
CHOSEN: Final = "chosen"  # The same, but PostgreSQL keeps the decimals of the chosen value.
FIRST: Final = "first"
ITEM: Final = "item"
ARRAY: Final = "array"

ANY: Final = "any"
NUMERICS: Final = (WHOLE, FIXED, "numeric")
# Where two types of a family meet, the result has the later one.
FAMILIES: Final[Mapping[str, tuple[str, ...]]] = {
    "number": ("integer", *NUMERICS, APPROXIMATE, "double"),
    "plain number": ("integer", FIXED, "numeric"),
    "exact": ("integer", *NUMERICS),
    "decimal": NUMERICS,
    "plain decimal": (FIXED, "numeric"),
    "float": (APPROXIMATE, "double"),
    "string": ("char", "citext", "text"),
    "char or text": ("char", "text"),
    "citext or text": ("citext", "text"),
    "sort key": ("text", COLLATED),
    "moment": ("date", "timestamp", TRUNCATED, "timestamptz"),
    "plain moment": ("date", "timestamp", "timestamptz"),
    "local time": ("date", "timestamp"),
    "interval": (DAYS, SIMPLE, "interval"),
    SIMPLE: (DAYS, SIMPLE),
    "document": ("jsonb", JSON_PART),
    "printable": (
        *("integer", WHOLE, FIXED, "date", "timestamp", "timestamptz"),
        *("uuid", "enum", "char", "citext", "text"),
    ),
    "number or product": ("integer", *NUMERICS, APPROXIMATE, PRODUCT),
}


class LiteralKind(NamedTuple):
    pattern: str  # For the text of the literal. A string has its quotes.
    meaning: str


# Here `.` does not match a line break, and an empty match is replaced differently.
CHARACTER: Final = r"([^][\\(){}*+?|^$.]|\\[.()+*?$]|\[\^?[\w @.-]+\])"
REPEATED: Final = CHARACTER + r"([*+?]|\{[0-9](,[0-9]?)?\})?"
# Whether a text matches does not depend on the alternative that is tried first.
SOUGHT: Final = rf"({REPEATED}|\.[*+?]?)"
CHOICE: Final = rf"{SOUGHT}+(\|{SOUGHT}+)*"
SEARCH: Final = rf"\^?({SOUGHT}|\({CHOICE}\)[*+?]?)+\$?"
REQUIRED: Final = CHARACTER + r"(\+|\{[1-9](,[0-9]?)?\})?"
LITERALS: Final = {
    "count": LiteralKind(r"[0-9]{1,6}", "an integer from 0 on"),
    "position": LiteralKind(r"[1-9][0-9]{0,5}", "an integer from 1 on"),
    "fraction": LiteralKind(r"0?\.[0-9]+", "a number between 0 and 1"),
    "word": LiteralKind(r"'.+'", "a string that is not empty"),
    "key": LiteralKind(
        r"'[^$/*\"\\][^\"\\]*'", "a key of JSON that does not begin with `$` or `/`"
    ),
    "pattern": LiteralKind(r"'[^\\]*'", "a string without a backslash"),
    "regex": LiteralKind(
        rf"'\^?({REPEATED})*{REQUIRED}({REPEATED})*\$?'",
        "a regular expression of characters, `[a-z]`, repetitions, `^` and `$`, but without `.`, "
        "that matches no empty text",
    ),
    "search": LiteralKind(
        rf"'{SEARCH}(\|{SEARCH})*'",
        "like a `regex`, but also with `.`, alternatives and groups that are not nested",
    ),
    "replacement": LiteralKind(r"'[^\\]*'", "a string without a backslash"),
    "zone": LiteralKind(
        r"(?i)'(UTC|[A-Z]+(/[A-Z_-]+)+)'", "`'UTC'`, or a name like `'Asia/Tokyo'`"
    ),
}

# A string takes the type of its neighbour. These types take only the strings that fit a pattern.
NO_STRING: Final = "(?!)"
# Here `PM` is ignored, and abbreviations such as `PST` and other orders of a date mean other times.
ISO_DATE: Final = r"-?infinity|[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}"
ISO_TIME: Final = ISO_DATE + (
    r"([ T][0-9]{1,2}:[0-9]{2}(:[0-9]{2}(\.[0-9]{1,6})?)?"
    r"(Z| ?[+-][0-9]{2}(:?[0-9]{2})?| UTC| [A-Z][a-z]+(/[A-Za-z_]+)+)?)?"
)
COMPARED_STRINGS: Final = {
    **dict.fromkeys(FAMILIES["moment"], ISO_TIME),
    # They may be integers here, as `round(1)` is. DuckDB would round the string.
    **dict.fromkeys((WHOLE, APPROXIMATE, "double"), "-?[0-9]+"),
    "bytea": NO_STRING,  # DuckDB reads only one byte after `\x`.
    JSON_KEY: NO_STRING,
}
# A choice does not convert a string to these types, so it must have only one spelling.
CHOSEN_STRINGS: Final = {
    **COMPARED_STRINGS,
    **dict.fromkeys(("time", "timetz", *FAMILIES["interval"]), "[^0-9]+"),  # Such as 'closed'.
    **dict.fromkeys(FAMILIES["document"], r"\{\}|\[\]"),
    **dict.fromkeys((TRUNCATED, "uuid", "inet", "cidr", "macaddr"), NO_STRING),
}


class Group(NamedTuple):
    """Uses with one type of result. Each is there for all words that `T` stands for."""

    result: str
    uses: tuple[str, ...]
    words: tuple[str, ...] = ()
    form: Literal["value", "aggregate", "window", "ordered set", "rows"] = "value"
    needs_utc: bool = False  # True if they differ in other time zones.


def _values(result: str, *uses: str, of: tuple[str, ...] = ()) -> Group:
    return Group(result, uses, of)


def _aggregates(result: str, *uses: str, of: tuple[str, ...] = ()) -> Group:
    return Group(result, uses, of, "aggregate")


def _windows(result: str, *uses: str, of: tuple[str, ...] = ()) -> Group:
    return Group(result, uses, of, "window")


UNMIXED: Final = ("char", "citext", "enum", "real", "money", "time", "timetz", "interval")
UNSORTED: Final = ("boolean", "uuid", "bytea")  # They have `<`, but no `min` or `greatest`.
ADDRESSES: Final = ("inet", "cidr", "macaddr")
SORTABLE: Final = ("plain number", "number", "sort key", "moment", *UNMIXED)
ORDERED: Final = (*SORTABLE, *UNSORTED)
EQUATABLE: Final = (*ORDERED, *ADDRESSES, "document")
# What a choice may have as its operands.
ALIKE: Final = ("plain number", "number", "text", COLLATED, "plain moment", TRUNCATED, *UNMIXED)
DAY_PARTS: Final = (
    *("year", "quarter", "month", "week", "day", "dow", "isodow", "doy", "isoyear"),
    *("decade", "century"),
)
ROUNDING: Final = ("round", "trunc", "floor", "ceil", "ceiling")
DAY_UNITS: Final = ("year", "quarter", "month", "week", "day")

# A use has `=>` if PostgreSQL spells it differently. Refusals advise these spellings.
GROUPS: Final = (
    # Conditions. Sorting counts as `<`, and grouping as `=`.
    _values(
        "boolean",
        *("{T} = {T}", "{T} <> {T}"),
        *("{T} is distinct from {T}", "{T} is not distinct from {T}"),
        of=(*EQUATABLE, "char or text", "citext or text"),
    ),
    # Where kinds of text are mixed in IN, their order decides PostgreSQL's type.
    _values("boolean", "{T} in ({T}, {T})", of=EQUATABLE),
    _values(
        "boolean",
        *("{T} < {T}", "{T} <= {T}", "{T} > {T}", "{T} >= {T}", "{T} between {T} and {T}"),
        of=ORDERED,
    ),
    _values(
        "boolean", "{real} T {number}", "{number} T {real}", of=("=", "<>", "<", "<=", ">", ">=")
    ),
    _values("boolean", "{T} in ({T}, {T})", "{T} between {T} and {T}", of=FAMILIES["plain moment"]),
    _values("boolean", "{real} between {number} and {number}"),
    _values("boolean", "{real} in ({fraction}, {fraction})"),
    _values("boolean", "{boolean} and {boolean}", "{boolean} or {boolean}", "not {boolean}"),
    _values("boolean", "{any} is null", "{any} is not null"),
    # Choices
    _values(
        CHOSEN,
        *("coalesce({T}, {T})", "case when {boolean} then {T} else {T} end"),
        of=(
            *(*ALIKE, "number or product", *UNSORTED, *ADDRESSES),
            *("jsonb", JSON_PART, "integer[]", "text[]"),
        ),
    ),
    _values(CHOSEN, "greatest({T}, {T})", "least({T}, {T})", of=ALIKE),
    # Here `nullif` keeps the type of its first number, and PostgreSQL takes the wider one.
    _values(FIRST, "nullif({T}, {T})", of=("integer", WHOLE, APPROXIMATE, "double")),
    _values(FIRST, "nullif({number}, {integer})"),
    # In DuckDB, `nullif` of two decimals has the larger of their scales.
    _values(CHOSEN, "nullif({plain decimal}, {exact})", "nullif({plain decimal}, {plain decimal})"),
    _values(FIRST, "nullif({approximate}, {exact})", "nullif({double}, {number})"),
    _values(FIRST, "nullif({T}, {T})", of=(*ALIKE[2:], *UNSORTED)),
    _values("real", "coalesce({real}, {count})"),
    # Numbers
    # A product may miss a whole number by its last digit, so it is not compared or rounded.
    _values(APPROXIMATE, "T({approximate}) * {integer}", of=ROUNDING),
    _values(PRODUCT, "{approximate} * {T}", "{T} * {approximate}", of=("exact", APPROXIMATE)),
    _values(PRODUCT, "{plain decimal} / {approximate}"),
    _values(
        PRODUCT,
        *("{approximate product} T {number or product}", "{number} T {approximate product}"),
        of=("+", "-", "*", "/"),
    ),
    _values(WIDEST, "{number} + {number}", "{number} - {number}", "{number} * {number}"),
    _values(WIDEST, "{exact} % {exact}", "mod({exact}, {exact})"),
    _values(FIRST, "-{T}", "abs({T})", of=("number", "real")),
    _values(WIDEST, "{float} / {number}", "{number} / {float}"),
    _values("numeric", "{decimal} / {exact}", "{integer} / {decimal}"),
    # A sum of bigints is a `numeric` there, for which `/` keeps the fraction.
    _values("integer", "{integer} // {integer} => {integer}::bigint / {integer}::bigint"),
    _values("integer", "{integer} & {integer}", "{integer} | {integer}"),
    _values("integer", "gcd({integer}, {integer})"),
    _values(WHOLE, "sign({decimal})", "sign({approximate})"),
    _values("double", "sign({integer})", "sign({double})"),
    _values("double", "T({integer})", of=ROUNDING),
    _values(APPROXIMATE, "T({date part})", of=ROUNDING),
    _values(FIXED, "T({decimal})", of=ROUNDING),
    _values(APPROXIMATE, "round({T}, {count})", "trunc({T}, {count})", of=("integer", WHOLE)),
    _values(FIXED, "round({decimal}, {count})", "trunc({decimal}, {count})"),
    _values(FIRST, "T({float})", of=ROUNDING[1:]),
    _values(FIRST, "round({approximate})"),
    _values("double", "round_even({double}, 0) => round({double})"),
    _values(
        "double",
        "T({integer})",
        "T({double})",
        of=(
            "sqrt",
            "cbrt",
            "exp",
            "ln",
            "log",
            "log10",
            "sin",
            "cos",
            "atan",
            "radians",
            "degrees",
        ),
    ),
    _values("double", "power({T}, {count})", "{T} ^ {count}", of=("integer", "double")),
    _values("double", "power({double}, {number})"),
    _values(NARROW, "{cast real} T {cast real}", of=("+", "-", "*", "/")),
    _values("money", "{money} + {money}", "{money} - {money}"),
    _values("money", "{money} * {integer}", "{integer} * {money}"),
    _values(
        "numeric",
        "round_even({T}, 2) => case when abs({T} * 100 % 1) = 0.5 "
        "then round({T} * 0.5, 2) * 2 else round({T}, 2) end",
        of=(FIXED, "numeric"),
    ),
    # Text
    _values("text", "T({string})", of=("lower", "upper", "trim", "ltrim", "rtrim", "md5")),
    _values("text", "T({string}, {text})", of=("trim", "ltrim", "rtrim")),
    _values("integer", "T({string})", of=("length", "char_length", "character_length", "ascii")),
    _values("text", "{string} || {printable}", "{printable} || {string}", "{text} || {boolean}"),
    _values("text", "concat({printable}, {printable})", "concat_ws({word}, {printable})"),
    _values("text", "T({string}, {integer})", of=("left", "right", "substr", "substring")),
    _values("text", "T({string}, {integer}, {integer})", of=("substr", "substring")),
    _values("text", "T({string}, {count}, {word})", of=("lpad", "rpad")),
    _values("text", "T({string}, {text}, {text})", of=("replace", "translate")),
    _values("text", "chr({position})"),
    _values("text", "repeat({string}, {count})", "split_part({string}, {word}, {integer})"),
    _values("text", "array_to_string({text[]}, {word})"),
    _values("integer", "strpos({string}, {text})", "position({text} in {text})"),
    _values("boolean", "starts_with({text}, {text})", "{text} ~ {search}"),
    _values(
        "boolean",
        "{string} T {pattern}",
        "{string} T {word} escape '\\'",
        of=("like", "not like", "ilike", "not ilike"),
    ),
    _values(
        "text",
        "regexp_replace({text}, {regex}, {replacement})",
        "regexp_replace({text}, {regex}, {replacement}, 'g')",
    ),
    _values(COLLATED, '{text} collate "C"'),
    # Dates and times
    _values(WHOLE, "extract(T from {moment})", of=DAY_PARTS),
    _values(WHOLE, "extract(T from {moment})", "extract(T from {time})", of=("hour", "minute")),
    _values(WHOLE, "extract(T from {interval})", of=("year", "month", "day", "hour", "minute")),
    _values(APPROXIMATE, "extract(epoch from {T})", of=("local time", "timestamptz")),
    _values(APPROXIMATE, "extract(epoch from {T})", of=("time", "interval")),
    Group(APPROXIMATE, ("extract(epoch from {truncated date})",), needs_utc=True),
    _values("double", "date_part('T', {moment})", of=(*DAY_PARTS, "hour", "minute")),
    _values("double", "date_part('T', {interval})", of=("year", "month", "day", "hour", "minute")),
    _values("double", "date_part('epoch', {T})", of=("local time", "timestamptz", "interval")),
    _values(
        "text",
        "date_part('T', {moment})::text",
        *("date_part('T', {moment}) || {text}", "{text} || date_part('T', {moment})"),
        of=DAY_UNITS,
    ),
    _values(
        WHOLE,
        "microsecond({T}) => extract(microseconds from {T})",
        of=("timestamp", "timestamptz", "time", "interval"),
    ),
    _values(TRUNCATED, "date_trunc('T', {date})", of=(*DAY_UNITS, "hour", "minute", "second")),
    _values(WIDEST, "date_trunc('T', {moment})", of=(*DAY_UNITS, "minute", "second")),
    _values(WIDEST, "date_trunc('hour', {local time})"),
    # Where the clocks go back, DuckDB merges the two hours with the same name.
    Group(WIDEST, ("date_trunc('hour', {moment})",), needs_utc=True),
    _values("date", "{date} + {integer}", "{date} - {integer}"),
    _values("integer", "{date} - {date}"),
    _values("timestamp", "{date} + {interval}", "{date} - {interval}", "{date} + {time}"),
    _values(FIRST, "{T} + {interval}", "{T} - {interval}", of=("timestamp", "time")),
    _values(FIRST, "{truncated date} T {whole days}", of=("+", "-")),
    Group(FIRST, ("{truncated date} T {interval}",), ("+", "-"), needs_utc=True),
    # With a time zone, DuckDB may add the parts of an interval in another order.
    _values(FIRST, "{timestamptz} + {simple interval}", "{timestamptz} - {simple interval}"),
    _values("interval", "{interval} + {interval}", "{interval} - {interval}"),
    _values(DAYS, "{whole days} * {integer}", "{integer} * {whole days}"),
    _values(SIMPLE, "{simple interval} * {integer}", "{integer} * {simple interval}"),
    _values("interval", "{local time} - {local time}", "{time} - {time}"),
    _values("interval", "age({local time}, {local time})"),
    _values("interval", "age({timestamptz}, {moment})", "age({moment}, {timestamptz})"),
    # Where the clocks change, DuckDB counts the days of the calendar, and PostgreSQL 24 hours.
    Group("interval", ("{moment} - {moment}", "age({moment}, {moment})"), needs_utc=True),
    _values("interval", "{interval} * {integer}", "{integer} * {interval}", "-{interval}"),
    _values("timestamp", "{timestamptz} at time zone {zone}"),
    _values("timestamptz", "{timestamp} at time zone {zone}", "to_timestamp({integer})"),
    _values("date", "make_date({integer}, {integer}, {position})"),
    _values(DAYS, "({integer} || ' T')::interval", of=("day", "days", "month", "months")),
    _values(SIMPLE, "({integer} || ' T')::interval", of=("hours", "minutes", "seconds")),
    # JSON and arrays
    # PostgreSQL also finds an item 0 in a value that is no array.
    _values(JSON_PART, "{document} -> {key}", "{document} -> {position}"),
    _values("text", "{document} ->> {key}", "{document} ->> {position}"),
    _values(JSON_PART, "{document} -> 0 -> {key}"),
    _values("text", "{document} -> 0 ->> {key}"),
    _values("text", "{document} ->> 0"),
    _values("json", "to_json({T})", of=("text", "integer", "boolean", "text[]", "integer[]")),
    _values("text", "to_json({T})::text", of=("text", "integer", "boolean", "text[]", "integer[]")),
    _values("text[]", "string_to_array({text}, {word})"),
    _values(ARRAY, "array[{T}, {T}]", of=("exact", "text", "date")),
    _values(ITEM, "({array})[{position}]"),
    _values("integer", "cardinality({array})"),
    _values("boolean", "{T} && {T}", of=("integer[]", "text[]")),
    _values("boolean", "{text[]} @> array[{word}]", "{integer[]} @> array[{count}]"),
    Group(ITEM, ("unnest({array})",), form="rows"),
    # Casts
    _values("text", "{printable}::text", "{T}::text", of=("boolean", "jsonb", "inet", "time")),
    _values("integer", "{T}::bigint", of=("exact", "double", "text")),
    _values("integer", "{boolean}::integer", "{money}::bigint => {money}::numeric::bigint"),
    _values(FIXED, "{T}::numeric(20,4)", of=("exact", "money", "text", JSON_PART)),
    _values("numeric", "{exact}::numeric"),
    _values("numeric", "{T}::numeric(38,12)", of=("float", PRODUCT)),
    _values("double", "{T}::double precision", of=("number", NARROW, "text")),
    _values(NARROW, "{real}::real", "{cast real}::real"),
    _values("boolean", "{T}::boolean", of=("boolean", "text")),
    _values("date", "{moment}::date"),
    _values("timestamp", "{moment}::timestamp"),
    _values("timestamptz", "{moment}::timestamptz"),
    _values("time", "{timestamp}::time", "{time}::time"),
    _values("interval", "{interval}::interval"),
    # Aggregates, which are also window functions
    _aggregates("integer", "count({any})"),
    _aggregates(FIRST, "sum({T})", of=("number", "money")),
    _aggregates("interval", "sum({interval})", "avg({interval})"),
    _aggregates(FIRST, "min({T})", "max({T})", of=SORTABLE),
    _aggregates("numeric", "avg({exact})"),
    _aggregates(APPROXIMATE, "avg({approximate})"),
    _aggregates(FIRST, "avg({double})"),
    _aggregates(PRODUCT, "T({approximate product})", of=("sum", "avg", "min", "max")),
    _aggregates(
        APPROXIMATE,
        "T({integer})",
        of=("stddev", "stddev_pop", "stddev_samp", "variance", "var_pop", "var_samp"),
    ),
    _aggregates(
        "double",
        "T({double})",
        of=("stddev", "stddev_pop", "stddev_samp", "variance", "var_pop", "var_samp"),
    ),
    _aggregates("boolean", "bool_and({boolean})", "bool_or({boolean})"),
    _aggregates("text", "string_agg({string}, {word})"),
    _aggregates(ARRAY, "array_agg({T})", of=("exact", "text", "date")),
    Group(
        "double",
        ("percentile_cont({fraction}) within group (order by {T})",),
        ("integer", "float"),
        "ordered set",
    ),
    Group(
        WIDEST,
        ("percentile_disc({fraction}) within group (order by {T})",),
        ("number", "moment", "text"),
        "ordered set",
    ),
    # Window functions
    _windows("integer", "row_number()", "rank()", "dense_rank()", "ntile({position})"),
    _windows("double", "percent_rank()", "cume_dist()"),
    _windows(FIRST, "T({any})", of=("lag", "lead", "first_value", "last_value")),
    _windows(FIRST, "T({any}, {position})", of=("lag", "lead", "nth_value")),
    _windows(
        CHOSEN,
        "lag({T}, {position}, {T})",
        "lead({T}, {position}, {T})",
        of=("exact", "text", "boolean", "date", "timestamp", "timestamptz"),
    ),
    # A float may be an integer here, as `round(1)` is. DuckDB would round the default to it.
    _windows(CHOSEN, "T({float}, {position}, {integer})", of=("lag", "lead")),
)
# The longer spellings of conversions, which stored queries may have. The manual leaves them out.
ADVISED: Final = (
    _values("text", KEEPING_SHARP_S.format("{text}") + " => upper({text})"),
    _values(
        "text",
        rf"regexp_replace({{text}}, '{FINAL_SIGMA}', '\1ς\2', 'g')"
        r" => regexp_replace({text}, '([[:alpha:]])Σ([^[:alpha:]]|$)', '\1ς\2', 'g')",
    ),
    _values("boolean", " like ".join(map(ASCII_LOWER.format, ("{text}", "{pattern}")))),
    _values(JSON_KEY, WITHOUT_ZEROS.format("{document}") + " => {document}"),
    _values("boolean", "{jsonb key} = {jsonb key}"),
    _values("numeric", "printf('%.6g', {real}::real)::numeric(20,4) => {real}::numeric(20,4)"),
    _values("numeric", "printf('%.15g', {double})::numeric(20,4) => {double}::numeric(20,4)"),
    _values("integer", "year({moment}) => extract(year from {moment})::int"),
    _values(DAYS, "to_years({integer}) => make_interval({integer})"),
    _values(
        "integer",
        "if({boolean}, {integer}, {integer})"
        " => case when {boolean} then {integer} else {integer} end",
    ),
)


class Use(NamedTuple):
    sql: str
    in_postgres: str  # Its placeholders are those of `sql`, in the same order, or repeat them.
    group: Group

    def takes_string(self, string: str, *, placeholder: str) -> bool:
        """True if a string becomes a value of this type. In `substring(a, '2')`, it is a regex."""
        is_choice = self.group.result == CHOSEN or self.sql.startswith("nullif")
        neighbour_count = PLACEHOLDER.findall(self.sql).count(placeholder) - 1
        if not neighbour_count or not (is_choice or self.group.result == "boolean"):
            return False
        if placeholder == "moment" and neighbour_count > 1:
            # In IN and BETWEEN, PostgreSQL cuts a time to the date that it is compared with.
            return bool(re.fullmatch(ISO_DATE, string))
        patterns = CHOSEN_STRINGS if is_choice else COMPARED_STRINGS
        limited = (each for each in types_of(placeholder) if each in patterns)
        return all(re.fullmatch(patterns[each], string) for each in limited)


PLACEHOLDER: Final = re.compile(r"\{([a-z][a-z (),\[\]]*)\}")


def uses_of(group: Group) -> list[Use]:
    uses = []
    for written in group.uses:
        for word in group.words if re.search(r"\bT\b", written) else ("",):
            sql, _, other = re.sub(r"\bT\b", word, written).partition(" => ")
            uses.append(Use(sql, other or sql, group))
    return uses


USES: Final = tuple(use for group in (*GROUPS, *ADVISED) for use in uses_of(group))


def types_of(placeholder: str) -> tuple[str, ...]:
    return FAMILIES.get(placeholder, (placeholder,))


def widest(types: list[str]) -> str:
    """Return the type in which these meet, or "" if that is not known."""
    if len(set(types)) == 1:
        return types[0]
    family = next((each for each in FAMILIES.values() if set(types) <= set(each)), None)
    return max(types, key=family.index) if family and types else ""
