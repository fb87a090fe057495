"""Random values of PostgreSQL's ordinary types, with the extreme ones among them."""

from __future__ import annotations

import json
import struct
import uuid
from collections.abc import Callable
from random import Random
from typing import NamedTuple

DECLARATIONS = """
CREATE EXTENSION hstore;
CREATE TYPE mood AS ENUM ('sad', 'so, so', '', 'NULL', '"é"');
CREATE TYPE pair AS (number int, word text);
CREATE DOMAIN price AS numeric(8, 2);
CREATE DOMAIN ratio AS numeric;
CREATE DOMAIN word AS varchar(200)
"""
PIECES = (
    *("", " ", "a", "NULL", "null", "\\N", "\\.", "\\", "\\x00", "\\u0000", '"', "'", ",", ";"),
    *("\t", "\n", "\r\n", "\x01", "\x7f", "{", "}", "[1]", "é", "😀", "\u2028", "\ufeff", "\uffff"),
)
# SQL that is true for a value `{0}` which Delta, Iceberg and Arrow's readers can't hold.
NEVER = "false"
NOT_A_NUMBER = "{0} = 'NaN'"
FAR_TIME = "{0} < '0001-01-01' OR {0} >= '10000-01-01'"

Make = Callable[[Random], str]


class Kind(NamedTuple):
    type: str
    make: Make  # Returns the text of a value.
    is_beyond: str = NEVER


def either(make: Make, *extremes: str) -> Make:
    return lambda rng: rng.choice(extremes) if rng.random() < 0.4 else make(rng)


def one_of(*values: str) -> Make:
    return lambda rng: rng.choice(values)


def text(rng: Random) -> str:
    return "".join(rng.choices(PIECES, k=rng.randrange(4)))


def round_number(rng: Random, digit_count: int) -> int:
    """Return a number as people choose it, or its neighbour. Random bits hardly ever give one."""
    if rng.random() < 0.3:
        return int(2 ** rng.randrange(3 * digit_count)) + rng.choice([-1, 0, 1])
    return int(rng.randrange(100) * 10 ** rng.randrange(digit_count)) // 10


def integer(bits: int) -> Make:
    limit = 2 ** (bits - 1)

    def make(rng: Random) -> str:
        return str(rng.choice([rng.randrange(-limit, limit), round_number(rng, 19) % limit]))

    return either(make, str(-limit), str(limit - 1), "0")


def floating(code: str, *extremes: str) -> Make:
    def make(rng: Random) -> str:
        if rng.random() < 0.5:
            return str(round_number(rng, rng.choice([12, 25])))
        if rng.random() < 0.5:
            return str(rng.randrange(10 ** rng.randrange(1, 20)))
        return repr(struct.unpack(code, rng.randbytes(struct.calcsize(code)))[0])

    return either(make, "NaN", "Infinity", "-Infinity", "-0", "0.1", *extremes)


def decimal(whole: int, fraction: int) -> Make:
    def make(rng: Random) -> str:
        scale = rng.randint(0, fraction)
        digits = rng.randrange(10 ** (rng.randint(0, whole) + scale))
        if rng.random() < 0.3:
            digits = round_number(rng, whole + scale)
        return f"{rng.choice('+-')}{digits}e-{scale}"

    return make


def day(rng: Random) -> str:
    return f"{rng.randint(1, 9999):04}-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}"


def clock(rng: Random) -> str:
    if rng.random() < 0.2:
        return rng.choice(["00:00:00", "12:00:00", "00:00:00.000001", "23:59:59.12"])
    fraction = rng.choice(["", ".5", f".{rng.randrange(10**6):06}"])
    return f"{rng.randrange(24):02}:{rng.randrange(60):02}:{rng.randrange(60):02}{fraction}"


def interval(rng: Random) -> str:
    months, days = (rng.choice([0, rng.randint(-5000, 5000)]) for _ in range(2))
    return f"{months} months {days} days {rng.choice('+-')}{clock(rng)}"


def document(rng: Random) -> str:
    value = rng.choice([text(rng), {text(rng): [None, 1.5, text(rng)]}, None, 10**30, []])
    return json.dumps(value, ensure_ascii=rng.random() < 0.5, indent=rng.choice([None, 1]))


def quoted(value: str) -> str:
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def array_of(kind: Kind) -> Kind:
    delimiter = ";" if kind.type == "box" else ","

    def flat(rng: Random, count: int) -> str:
        items = ("NULL" if rng.random() < 0.2 else quoted(kind.make(rng)) for _ in range(count))
        return f"{{{delimiter.join(items)}}}"

    def make(rng: Random) -> str:
        shape = rng.random()
        if shape < 0.1:
            return f"{{{flat(rng, 2)}{delimiter}{flat(rng, 2)}}}"
        return f"[0:1]={flat(rng, 2)}" if shape < 0.15 else flat(rng, rng.randrange(4))

    of_items = f"EXISTS (SELECT FROM unnest({{0}}) item WHERE {kind.is_beyond.format('item')})"
    is_beyond = f"array_ndims({{0}}) > 1 OR array_lower({{0}}, 1) <> 1 OR {of_items}"
    return Kind(f"{kind.type}[]", make, is_beyond)


THIRD = "0.33333333333333333333"
DAYS = ("infinity", "-infinity", "0044-03-15 BC", "0001-12-31 BC", "0001-01-01", "9999-12-31")
MOMENT = either(
    lambda rng: f"{day(rng)} {clock(rng)}",
    *DAYS,
    "4713-01-01 BC",
    "294276-12-31 23:59:59",
    "1582-10-10",
    "1969-12-31 23:59:59.999999",
)
SCALARS = (
    Kind("boolean", one_of("t", "f")),
    Kind("smallint", integer(16)),
    Kind("integer", integer(32)),
    Kind("bigint", integer(64)),
    Kind("oid", one_of("0", "4294967295")),
    Kind("real", floating("f", "3.4028235e38", "1e-45", "16777216", "123456792")),
    Kind("double precision", floating("d", "1.7976931348623157e308", "5e-324", "1e23")),
    Kind("numeric", decimal(8, 4)),
    Kind("numeric", either(decimal(8, 4), THIRD)),
    Kind("numeric", either(decimal(30, 2), "1e35")),
    Kind("numeric", either(decimal(45, 45), THIRD, "1e40", "NaN", "Infinity", "-Infinity")),
    Kind("numeric", one_of("1e5000", "1e-5000", "0.000")),
    Kind("numeric(12,2)", either(decimal(10, 2), "NaN", "9999999999.99"), NOT_A_NUMBER),
    Kind("numeric(38,0)", decimal(38, 0)),
    Kind("numeric(38,38)", one_of("0", "1e-38", "-0.5")),
    Kind("numeric(78,0)", decimal(78, 0)),
    Kind("numeric(65,30)", decimal(35, 30)),
    Kind("numeric(3,5)", one_of("0.00123", "0")),
    Kind("numeric(3,-2)", one_of("12300", "0")),
    Kind("money", either(integer(32), "92233720368547758.07", "-92233720368547758.08", "-0.01")),
    Kind("text", text),
    Kind("varchar(30)", text),
    Kind("char(30)", text),
    Kind("bpchar", text),
    Kind("name", text),
    Kind('"char"', one_of("a", "", "\\")),
    Kind("bytea", either(lambda rng: f"\\x{rng.randbytes(rng.randrange(9)).hex()}", "\\x00")),
    Kind("uuid", lambda rng: str(uuid.UUID(bytes=rng.randbytes(16)))),
    Kind("json", either(document, '"\\u0000"', '"\\ud800"', '{"a":1,"a":2}', "1e999")),
    Kind("jsonb", either(document, "1.10", "1e-30")),
    Kind("jsonpath", one_of("$.a[*] ? (@ > 1)")),
    Kind("xml", one_of("<a>é</a>", "", "text")),
    Kind("date", either(day, *DAYS, "5874897-12-31", "4713-01-01 BC"), FAR_TIME),
    Kind("timestamp", MOMENT, FAR_TIME),
    Kind("timestamp(0)", MOMENT, FAR_TIME),
    Kind("timestamptz", MOMENT, FAR_TIME),
    Kind("time", either(clock, "24:00:00", "00:00:00")),
    Kind("time(2)", clock),
    Kind("timetz", either(lambda rng: f"{clock(rng)}-03:30", "24:00:00+15:59:59", "00:00+00")),
    Kind("interval", either(interval, "0", "178000000 years", "-2562047788:00:54", "-0.000001")),
    Kind("interval day to second(1)", interval),
    Kind("bit(3)", one_of("000", "101")),
    Kind("varbit", one_of("", "0", "0010")),
    Kind("inet", one_of("192.0.2.1/24", "::1", "192.0.2.1")),
    Kind("cidr", one_of("192.0.2.0/24")),
    Kind("macaddr", one_of("08:00:2b:01:02:03")),
    Kind("macaddr8", one_of("08:00:2b:01:02:03:04:05")),
    Kind("pg_lsn", one_of("0/0", "FFFFFFFF/FFFFFFFF")),
    Kind("line", one_of("{1,-0.1,9e9}")),
    Kind("lseg", one_of("[(0,0),(1e23,1.5)]")),
    Kind("path", one_of("[(0,0),(1,1)]", "((0,0),(1,1))")),
    Kind("polygon", one_of("((0,0),(1,1),(2,0.1))")),
    Kind("circle", one_of("<(0,0),0.1>")),
    Kind("point", one_of("(0.1,-2)", "(NaN,Infinity)")),
    Kind("box", one_of("((0,0),(1,1.5))")),
    Kind("tsvector", one_of("", "a:1A 'b c'")),
    Kind("tsquery", one_of("a & !b:*")),
    Kind("int4range", one_of("empty", "(,)", "[1,5)")),
    Kind("numrange", one_of(f"[{THIRD},1e40]", "(,NaN)")),
    Kind("daterange", one_of('["0044-03-15 BC",infinity]')),
    Kind("tstzrange", one_of("[2026-01-01 00:00+02,)", "[-infinity,infinity]")),
    Kind("int8multirange", one_of("{}", "{[1,3),[5,)}")),
    Kind("hstore", lambda rng: f"{quoted(text(rng))}=>{rng.choice(['NULL', quoted(text(rng))])}"),
    Kind("mood", one_of("sad", "so, so", "", "NULL", '"é"')),
    Kind("pair", either(lambda rng: f"(1,{quoted(text(rng))})", "(,)")),
    Kind("price", decimal(6, 2)),
    Kind("ratio", either(decimal(3, 3), THIRD)),
    Kind("word", text),
)
KINDS = (*SCALARS, *map(array_of, SCALARS))
