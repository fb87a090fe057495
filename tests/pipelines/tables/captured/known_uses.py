"""A table with all types of the list of known uses, and random expressions from that list."""

from __future__ import annotations

import json
import math
from datetime import datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from raftlog.pipelines.tables.sql.captured import known
from raftlog.pipelines.tables.sql.captured.known import (
    APPROXIMATE,
    FIXED,
    JSON_PART,
    TRUNCATED,
    WHOLE,
)
from raftlog.pipelines.tables.sql.captured.texts import WITHOUT_ZEROS

ROW_COUNT = 24
TAME_ROW_COUNT = 12  # These rows have no extremes, so that few expressions fail at them.


class Source(NamedTuple):
    """A column. Its values are separated by `|`."""

    kind: str  # Its type in the list.
    declared: str
    tame: str
    extreme: str = ""


WORDS = "paid|Paid|open|a_b|50%| a b |a,b,,c|Émile|žluť|日本語|x😀y|e\N{COMBINING ACUTE ACCENT}a"
TIMES = "2024-02-29 23:59:59.999999|2023-12-31 00:00|2021-01-03 12:30:45.5|2000-03-02 06:00"
# The clocks of Berlin skip the first of these, and repeat the second.
ODD_TIMES = "2024-03-31 02:30|2024-10-27 02:30|1969-12-31 23:59:59.25|1900-03-01|2999-12-31 23:00"
DOCUMENTS = (
    '{"n": 4, "s": "é x", "in": [1, 2], "o": {"n": -7}}|{"n": -2.5, "s": null, "a b": true}'
    '|[3, "x", {"n": 1}]|{}|{"n": 4}|[{"n": 1, "s": "x", "a b": 2}]'
)
SOURCES = {
    "i": Source("integer", "int", "1|2|3|7|-1|-2|-5|12", "0|2147483647|-2147483647|1000"),
    "small": Source("integer", "smallint", "1|2|5|9|30", "0|-32768|32767"),
    "cents": Source(FIXED, "numeric(10,2)", "5.55|0.01|-2.50|0.5|3|-0.05", "0|99999999.99"),
    "fine": Source(FIXED, "numeric(12,4)", "0.0149|5.55|-1.005|2.5|0.125", "0|-99999999.9999"),
    "open": Source("numeric", "numeric", "59.5|0.125|-3|5.550", "0|123456789012.000001"),
    "f": Source("double", "float8", "2.5|-0.5|0.1|3|123.45678|1.5", "0|1e15|-1e-7"),
    "ratio": Source("double", "float8", "0.25|1|7.5", "1e-300|1e100"),
    "r": Source("real", "real", "0.1|2.5|-3|1234.567", "0|1e10|1e-10"),
    "weight": Source("real", "real", "0.3|7"),
    "cash": Source("money", "money", "1|2.50|-0.07", "0|9000000000.99"),
    "flag": Source("boolean", "boolean", "true|false"),
    "note": Source("text", 'text COLLATE "C.utf8"', WORDS, "|'|a\\b|one\ntwo|\t\x1b|%"),
    "name": Source("text", 'varchar(20) COLLATE "C.utf8"', "paid|a|b |é|Ω|,", ""),
    "digits": Source("text", 'text COLLATE "C.utf8"', "1|0", "-12| 7|1.50|t|1e3"),
    "code": Source("char", 'char(6) COLLATE "C.utf8"', "paid|open|é|a b", ""),
    "mail": Source("citext", 'citext COLLATE "C.utf8"', "Paid|paid|Bo@x|bo@X|al", ""),
    "rank": Source("enum", "level", "low|mid|high"),
    "day": Source("date", "date", "2024-02-29|2023-12-31|2021-01-03|2000-01-31", "1900-03-01"),
    "local": Source("timestamp", "timestamp", TIMES, ODD_TIMES),
    "instant": Source("timestamptz", "timestamptz", TIMES, ODD_TIMES),
    "opens": Source("time", "time", "09:00|10:30:01.5|23:00", "00:00|23:59:59.999999"),
    "zoned": Source("timetz", "timetz", "10:00+02|08:00+00|23:00-05", "00:00+14"),
    "took": Source(
        "interval",
        "interval",
        "10 days|240 hours|1 month|90 min|1.5 sec|1 year 2 months 3 days",
        "0|-1 month|2 days -1.5 sec|-36 hours",
    ),
    "token": Source("uuid", "uuid", f"{'a0' * 16}|{'0b' * 16}|{'7f' * 16}|{'80' * 16}"),
    "bytes": Source("bytea", "bytea", "\\x00|\\xff01|\\x41", ""),
    "doc": Source("jsonb", "jsonb", DOCUMENTS, 'null|"x"|[]'),
    "flat": Source("jsonb", "jsonb", '[1, "é", 2.5, null]|{"n": 1, "s": "x"}'),
    "host": Source("inet", "inet", "10.0.0.1|9.0.0.1/8|::1"),
    "net": Source("cidr", "cidr", "10.0.0.0/8|9.0.0.1/32"),
    "mac": Source("macaddr", "macaddr", "08:00:2b:01:02:03|ff:00:2b:01:02:03"),
    "nights": Source("daterange", "daterange", "[2024-05-01,2024-05-04)|[2024-05-03,)", "empty"),
    "sizes": Source("integer[]", "int[]", "{1,2,3}|{2}|{-1,2}", "{}|{1,NULL}|{NULL}"),
    "tags": Source("text[]", 'text[] COLLATE "C.utf8"', '{a,é}|{a}|{"a b",c}', "{}|{a,NULL}"),
    "grades": Source("enum[]", "level[]", "{high,low}|{mid}", "{}"),
}
# Each has a twin with other values.
SOURCES |= {f"{name}2": source for name, source in SOURCES.items()}
# Values of the types that no column has, and further ones that are no columns.
COMPUTED = {
    WHOLE: ("extract(month from day)", "extract(year from local)"),
    APPROXIMATE: ("extract(epoch from took)", "(extract(month from day) / 4e0)"),
    known.PRODUCT: ("(extract(epoch from took) * 1.5)", "(3 * (extract(month from day) / 4e0))"),
    JSON_PART: ("(doc->'n')", "(doc->'o'->'n')"),
    known.JSON_KEY: (WITHOUT_ZEROS.format("doc"), WITHOUT_ZEROS.format("doc2")),
    TRUNCATED: ("date_trunc('month', day)", "date_trunc('year', day2)"),
    known.COLLATED: ('(note collate "C")', '(name collate "C")'),
    known.NARROW: ("r::real", "weight::real"),
    known.SIMPLE: ("interval '900 hours'", "interval '-36 hours'", "interval '90' minute"),
    known.DAYS: ("interval '1 month'", "interval '-2 weeks'", "interval '3' day"),
    "integer": ("id", "(id % 12 + 1)"),
}
CONSTANTS = {
    "integer": ("0", "2", "(-3)"),
    FIXED: ("0.9", "0.005", "(-2.5)"),
    "text": ("'paid'", "''", "'é'"),
    "date": ("date '2024-01-31'",),
    "interval": ("interval '1 month 5 hours'", "interval '36 hours'"),
}
LITERALS = {
    "count": ("0", "1", "2", "5"),
    "position": ("1", "2", "3"),
    "fraction": ("0.5", "0.1", "0.25", "0.9"),
    "word": ("','", "'a'", "'é '", "'a\\_b'", "'%a%'"),
    "key": ("'n'", "'s'", "'a b'", "'o'"),
    "pattern": ("'p%'", "'%a%'", "'_'", "'a_b'", "'%É%'", "'paid'", "''"),
    "regex": (
        "'^[a-p]+'",
        "'e[^a]t'",
        "'[^a-z]'",
        "'d$'",
        "'a{1,2}i?'",
        "'\\.'",
        "' *,'",
        "'a*i+'",
    ),
    "search": ("'^one.two$'", "'^(pa|op).*[dn]$'", "'^a|b$'", "'x.y'", "'(a,)+b?'", "'\\.'"),
    "replacement": ("''", "'é'", "'&'"),
    "zone": ("'UTC'", "'Europe/Berlin'", "'Asia/Kolkata'", "'America/New_York'"),
}
JSON_TYPES = ("jsonb", JSON_PART, known.JSON_KEY, "json")
# How a result is read where the two sides give it different forms: here, and in PostgreSQL.
READINGS = {
    **dict.fromkeys(known.types_of("interval"), ("timestamp '2001-01-31' + {}",) * 2),
    "time": ("date '2001-01-01' + {}",) * 2,
    "timetz": ("{} < '09:00+00'",) * 2,
    TRUNCATED: ("{}::timestamptz",) * 2,
    "money": ("{}", "{}::numeric"),
    **dict.fromkeys(("real", known.NARROW), ("{}::real", "{}::real::float8")),
    "enum[]": ("{}", "{}::text[]"),
    "inet": ("{}::text",) * 2,
    **dict.fromkeys((*JSON_TYPES, "uuid", "cidr", "daterange"), ("{}", "{}::text")),
}


def table_statements(random: Random) -> list[str]:
    def value(source: Source, row: int) -> str:
        if row > 2 and random.random() < 0.15:
            return "NULL"
        is_extreme = row > TAME_ROW_COUNT and random.random() < 0.6
        can_be_empty = source.kind in ("text", "char", "citext", "bytea")
        values = source.extreme if is_extreme and (source.extreme or can_be_empty) else source.tame
        return "'{}'".format(random.choice(values.split("|")).replace("'", "''"))

    columns = ", ".join(f'"{name}" {each.declared}' for name, each in SOURCES.items())
    rows = (
        f"({row}, {', '.join(value(each, row) for each in SOURCES.values())})"
        for row in range(1, ROW_COUNT + 1)
    )
    return [
        "CREATE EXTENSION citext",
        "CREATE TYPE level AS ENUM ('low', 'mid', 'high')",
        f"CREATE TABLE t (id int PRIMARY KEY, {columns})",
        f"INSERT INTO t VALUES {', '.join(rows)}",
    ]


class Expression(NamedTuple):
    sql: str
    in_postgres: str
    has_window: bool = False
    # True if it has agreed only in the tame rows. In the others it may give a date before the
    # year 1, which the manual excludes.
    is_tame: bool = False


class Generator:
    """Fills the placeholders of uses with columns, constants, and expressions that have agreed."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._leaves = {kind: list(texts) for kind, texts in COMPUTED.items()}
        for name, source in SOURCES.items():
            self._leaves.setdefault(source.kind, []).append(f'"{name}"')
        self._nested: dict[str, list[Expression]] = {}

    def add(self, kind: str, expression: Expression) -> None:
        if len(expression.sql) < 200:
            self._nested.setdefault(kind, []).append(expression)

    def expression(self, use: known.Use, *, may_nest: bool) -> Expression:
        random = self._random
        is_value = use.group.form == "value"
        filled: dict[str, list[Expression]] = {}
        for place, name in enumerate(known.PLACEHOLDER.findall(use.sql)):
            choices = self._choices(name, may_nest=may_nest, may_be_constant=place > 0)
            if may_nest and place > 0 and random.random() < 0.2:
                choices = _quoted(use, name) or choices
            usable = [each for each in choices if is_value or not each.has_window]
            chosen = random.choice(usable or self._choices(name))
            filled.setdefault(name, []).append(chosen)

        def written(template: str, side: int) -> str:
            values = {name: [each[side] for each in found] for name, found in filled.items()}

            def next_of(name: str) -> str:
                return str(values[name].pop(0) if len(values[name]) > 1 else values[name][0])

            return known.PLACEHOLDER.sub(lambda found: next_of(found[1]), template)

        over = ""
        if use.group.form in ("aggregate", "window"):
            over = " over (partition by id % 3 order by id)"
        operands = [each for found in filled.values() for each in found]
        return Expression(
            f"({written(use.sql, 0)}{over})",
            f"({written(use.in_postgres, 1)}{over})",
            has_window=bool(over) or any(each.has_window for each in operands),
            is_tame=any(each.is_tame for each in operands),
        )

    def _choices(
        self, placeholder: str, *, may_nest: bool = False, may_be_constant: bool = False
    ) -> list[Expression]:
        random = self._random
        if placeholder in LITERALS:
            return [Expression(each, each) for each in LITERALS[placeholder]]
        kinds = list(known.types_of(placeholder))
        if placeholder in (known.ANY, known.ARRAY):
            ending = "[]" if placeholder == known.ARRAY else ""
            kinds = [each for each in self._leaves if each.endswith(ending)]
        kind = random.choice(kinds)
        if may_nest and kind in self._nested and random.random() < 0.6:
            return self._nested[kind]
        if may_nest and may_be_constant and kind in CONSTANTS and random.random() < 0.5:
            return [Expression(each, each) for each in CONSTANTS[kind]]
        return [Expression(each, each) for each in self._leaves[kind]]


def _quoted(use: known.Use, placeholder: str) -> list[Expression]:
    sources = [each for each in SOURCES.values() if each.kind in known.types_of(placeholder)]
    values = [value for each in sources for value in each.tame.split("|")]
    texts = [f"'{each}'" for each in values if use.takes_string(each, placeholder=placeholder)]
    return [Expression(each, each) for each in texts]


def normalized(value: Any, kind: str, zone: str) -> Any:
    if isinstance(value, list):
        return [normalized(each, kind.removesuffix("[]"), zone) for each in value]
    if isinstance(value, datetime) and value.tzinfo:
        return value.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
    if value is not None and kind in JSON_TYPES:
        return json.loads(value, parse_float=Decimal)
    if value and kind == "citext":  # Among equal values, any one may be chosen.
        return value.lower()
    return value.rstrip(" ") if value and kind == "char" else value


def is_close(ours: Any, theirs: Any) -> bool:
    """True if two numbers agree in nine digits or decimals, or two times within 0.1 s."""
    if isinstance(ours, datetime) and isinstance(theirs, datetime):
        return abs(ours - theirs) < timedelta(seconds=0.1)
    are_numbers = all(isinstance(each, int | float | Decimal) for each in (ours, theirs))
    return are_numbers and math.isclose(ours, theirs, rel_tol=1e-9, abs_tol=1e-9)
