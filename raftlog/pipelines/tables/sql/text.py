"""The text of SQL: splits it into statements, and rewrites what DuckDB does not know.

DuckDB's own tokenizer finds strings and comments.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import duckdb

from raftlog.clients.connection.errors import InvalidArgument

from ..columns import HEADERS, PARTITION

HEADER_FUNCTION: Final = "raftlog_header"
# The last header with a name counts, as in Kafka's `lastHeader`. A map or a struct that is named
# `_headers` keeps DuckDB's meaning.
HEADER_MACRO: Final = f"""
    create or replace macro {HEADER_FUNCTION}(headers struct(key varchar, value blob)[], name)
    as list_transform(
        list_filter(headers, lambda header: header.key = name),
        lambda header: coalesce(try(decode(header.value)), header.value::varchar)
    )[-1], (headers, name) as headers[name]
"""
HEADER_CALL: Final = re.compile(rf"{HEADER_FUNCTION}\(([^,]+), ('(?:[^']|'')*')\)")
INTEGERS: Final = [
    sign + size for sign in ("", "u") for size in ("tinyint", "smallint", "integer", "bigint")
]
TO_HUGEINT: Final = ", ".join(f"(number {kind}) as number::hugeint" for kind in INTEGERS)
# These casts are macros, so that the names of a result's columns can be restored.
# Only integers become hugeint, because another column with the same name may have fractions.
CAST_MACROS: Final = f"""
    create macro raftlog_double(number) as number::double;
    create macro raftlog_hugeint{TO_HUGEINT}, (number) as number
"""
CAST_CALL: Final = re.compile(r"""raftlog_(?:double|hugeint)\(((?:"[^"]*"|[^()"])*)\)""")
# In brackets, DuckDB reads a string that holds a number as an index into the list.
INDEX: Final = re.compile(r"'\s*[+-]?[0-9]+(\.[0-9]*)?\s*'")
JSON_FUNCTION: Final = re.compile(
    r"json_(extract\w*|value|type|keys|exists|contains|structure|array_length|transform\w*"
    r"|each|tree)|from_json\w*"
)
# DuckDB's parser reports no position for a table name that follows one of these words.
BEFORE_TABLE: Final = ("describe", "desc", "summarize", "show", "table")


class Token(NamedTuple):
    """A token of a query. `start` and `end` count bytes of UTF-8, as DuckDB does."""

    start: int
    end: int
    text: str
    is_string: bool

    @property
    def name(self) -> str:
        """The text without its quotes."""
        quote = self.text[0]
        return self.text[1:-1].replace(quote * 2, quote) if quote in "'\"" else self.text


class Edit(NamedTuple):
    """Replaces the bytes of a query from `start` to `end` with `text`."""

    start: int
    end: int
    text: str


def tokens_of(text: str) -> list[Token]:
    """Return the tokens without the comments. Raises InvalidArgument."""
    try:
        data = text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument("the query is not UTF-8") from None
    found = []
    for (start, kind), (next_start, _) in pairwise([*duckdb.tokenize(text), (len(data), None)]):
        word = data[start:next_start].rstrip()
        if word and kind != duckdb.token_type.comment:
            is_string = kind == duckdb.token_type.string_const
            found.append(Token(start, start + len(word), word.decode(errors="replace"), is_string))
    return found


def without_ending(text: str) -> str:
    """Return a query without its final semicolons and comments, so that a clause can follow."""
    last = [token for token in tokens_of(text) if token.text != ";"][-1]
    return text.encode()[: last.end].decode()


def split_statements(text: str) -> tuple[list[str], str]:
    """Return the statements that end with a semicolon, and the rest.

    The rest is empty if it has only comments. Raises InvalidArgument.
    """
    tokens = tokens_of(text)
    data = text.encode()
    statements = []
    start = 0
    has_words = False
    for token in tokens:
        if token.text != ";":
            has_words = True
            continue
        if has_words:
            statements.append(data[start : token.start].decode().strip())
        start = token.end
        has_words = False
    rest = data[start:].decode()
    is_in_comment = rest.count("/*") > rest.count("*/")
    return statements, rest if has_words or is_in_comment else ""


def is_show_tables(text: str) -> bool:
    words = [token.text.lower() for token in tokens_of(text) if token.text != ";"]
    return words in (["show", "tables"], ["show", "all", "tables"])


def select_of_names(names: Iterable[str]) -> str:
    """Return a query whose rows are these names."""
    return f"select unnest([{', '.join(map(quoted_string, names))}]::varchar[]) as name"


def quoted_string(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def quoted_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def header_edits(tokens: Sequence[Token]) -> list[Edit]:
    """Return the edits that turn each `_headers['name']` into a call of HEADER_MACRO."""
    edits = []
    for place in range(len(tokens) - 3):
        column, opening, name, closing = tokens[place : place + 4]
        is_look_up = (
            (opening.text, closing.text) == ("[", "]")
            and name.is_string
            and not INDEX.fullmatch(name.text)
        )
        if not is_look_up or column.is_string or column.name.lower() != HEADERS:
            continue
        first = place
        # Include the qualifier of the column, as in `orders._headers`.
        while first >= 2 and tokens[first - 1].text == ".":
            first -= 2
        if tokens[first].text not in (")", "]"):
            edits.append(Edit(tokens[first].start, tokens[first].start, f" {HEADER_FUNCTION}("))
            edits.append(Edit(opening.start, closing.end, f", {name.text})"))
    return edits


def names_used_as_json(tokens: Sequence[Token]) -> frozenset[str]:
    """Return the fields that a query gives to an operator or a function for JSON, in lower case."""
    names = set()
    for place in range(1, len(tokens) - 1):
        token, following = tokens[place : place + 2]
        has_path = following.is_string or following.text.isdecimal()  # `->` may also be a lambda.
        if token.text == "->>" or (token.text == "->" and has_path):
            last = place - 1
            # Step back over subscripts such as `[1]`, which have three tokens each.
            while last >= 3 and tokens[last].text == "]":
                last -= 3
            names.add(tokens[last].name.lower())
        elif token.text == "(" and JSON_FUNCTION.fullmatch(tokens[place - 1].text.lower()):
            names.add(tokens[_end_of_name(tokens, place + 1)].name.lower())
    return frozenset(names)


def names_partition(tokens: Sequence[Token]) -> bool:
    """True if a query names the column of the partition, other than to leave it out of a star."""
    is_excluding = False
    for before, token in pairwise(tokens):
        if token.name.lower() == PARTITION and not is_excluding and not _is_exclude(before):
            return True
        if token.text in ("(", ")"):
            is_excluding = _is_exclude(before)
    return False


def _is_exclude(token: Token) -> bool:
    return token.text.lower() == "exclude"


def as_written(column: str) -> str:
    """Return the name of a result's column as if there had been no edits."""
    return HEADER_CALL.sub(r"\1[\2]", CAST_CALL.sub(r"\1", column))


def cast_edits(tokens: Sequence[Token], starts: Collection[int], kind: str) -> list[Edit]:
    """Return the edits that wrap the columns at these places in one of CAST_MACROS."""
    edits = []
    for place, token in enumerate(tokens):
        if token.start in starts:
            end = tokens[_end_of_name(tokens, place)].end
            edits += [Edit(token.start, token.start, f" raftlog_{kind}("), Edit(end, end, ")")]
    return edits


def _end_of_name(tokens: Sequence[Token], first: int) -> int:
    """Return the index of the last part of a name with dots."""
    last = first
    while last + 2 < len(tokens) and tokens[last + 1].text == ".":
        last += 2
    return last


def table_edits(
    tokens: Sequence[Token], starts: Collection[int], replacements: Mapping[str, str]
) -> list[Edit]:
    """Return the edits that replace the names of tables.

    `starts` are the places at which DuckDB's parser has found tables.
    """
    edits = []
    for place, token in enumerate(tokens):
        if token.start in starts or (place > 0 and tokens[place - 1].text.lower() in BEFORE_TABLE):
            last = _end_of_name(tokens, place)
            name = ".".join(part.name for part in tokens[place : last + 1 : 2])
            if name in replacements:
                edits.append(Edit(token.start, tokens[last].end, f" {replacements[name]} "))
    return edits


def with_first_column(text: str, expression: str) -> str:
    """Return the query with another column in each SELECT that is not in parentheses."""
    edits = []
    depth = 0
    for token in tokens_of(text):
        depth += (token.text == "(") - (token.text == ")")
        if not depth and token.text.lower() == "select":
            edits.append(Edit(token.end, token.end, f" {expression}, "))
    return edited(text, edits)


def edited(text: str, edits: Iterable[Edit]) -> str:
    data = bytearray(text.encode())
    # Apply the last edit first, so that the positions of the others stay valid.
    for edit in sorted(edits, reverse=True):
        data[edit.start : edit.end] = edit.text.encode()
    return data.decode()
