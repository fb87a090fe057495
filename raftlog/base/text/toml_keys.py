"""PURE: finds the line of each key in a TOML text, and writes keys and values.

`tomllib` does neither.
"""

from __future__ import annotations

import re
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

# The keys that lead to a value. A number is the position in an array.
type KeyPath = tuple[str | int, ...]

_TOKEN: Final = re.compile(
    r'"""(?:\\.|[^\\])*?"{3,5}'
    r"|'''.*?'{3,5}"
    r'|"(?:\\.|[^"\\])*+"'
    r"|'[^']*+'"
    r"|#[^\n]*+"
    r"|[\[\]{}=,.\n]"
    r"""|[^\s\[\]{}=,.#"']++""",
    re.DOTALL,
)
_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
_END: Final = ""


def lines_of_keys(text: str) -> dict[KeyPath, int]:
    """Return the line on which each key or item first appears. The text must be valid TOML."""
    return _Scanner(text).scan()


def key_text(key: str) -> str:
    return key if _BARE_KEY.fullmatch(key) else value_text(key)


def value_text(value: object) -> str:
    """Return a value on one line. The keys of a table are written as they are."""
    match value:
        case bool():
            return str(value).lower()
        case str():
            return f'"{"".join(map(_escaped, value))}"'
        case list():
            return f"[{', '.join(map(value_text, value))}]"
        case Mapping():
            pairs = ", ".join(f"{key} = {value_text(each)}" for key, each in value.items())
            return f"{{ {pairs} }}" if pairs else "{}"
    return repr(value)


def _escaped(character: str) -> str:
    if character in '"\\':
        return f"\\{character}"
    return character if character.isprintable() else f"\\U{ord(character):08X}"


def _tokens(text: str) -> Iterator[tuple[str, int]]:
    line = 1
    for token in _TOKEN.findall(text):
        if not token.startswith("#"):
            yield token, line
        line += token.count("\n")


class _Scanner:
    def __init__(self, text: str) -> None:
        self._tokens = _tokens(text)
        self._lines: dict[KeyPath, int] = {}
        self._table_counts: Counter[KeyPath] = Counter()  # The length of each array of tables.
        self._token, self._line = next(self._tokens, (_END, 0))

    def scan(self) -> dict[KeyPath, int]:
        table: KeyPath = ()
        while self._skip("\n") != _END:
            if self._token == "[":
                table = self._header()
            else:
                self._pair(table)
        return self._lines

    def _advance(self) -> None:
        self._token, self._line = next(self._tokens, (_END, 0))

    def _skip(self, *tokens: str) -> str:
        while self._token in tokens:
            self._advance()
        return self._token

    def _header(self) -> KeyPath:
        self._advance()
        is_array = self._token == "["
        self._skip("[")
        path = self._key(())
        if is_array:
            self._table_counts[path] += 1
            path = (*path, self._table_counts[path] - 1)
            self._lines[path] = self._line
        self._skip("]")
        return path

    def _key(self, path: KeyPath) -> KeyPath:
        while self._skip(".") not in ("=", "]"):
            if path in self._table_counts:
                path = (*path, self._table_counts[path] - 1)
            is_quoted = self._token[0] in "\"'"
            name = tomllib.loads(f"k={self._token}")["k"] if is_quoted else self._token
            path = (*path, name)
            self._lines.setdefault(path, self._line)
            self._advance()
        return path

    def _pair(self, table: KeyPath) -> None:
        path = self._key(table)
        self._advance()
        self._value(path)

    def _value(self, path: KeyPath) -> None:
        if self._token == "{":
            self._advance()
            while self._skip(",", "\n") != "}":
                self._pair(path)
            self._advance()
        elif self._token == "[":
            self._advance()
            position = 0
            while self._skip(",", "\n") != "]":
                self._lines[*path, position] = self._line
                self._value((*path, position))
                position += 1
            self._advance()
        else:
            while self._token not in (",", "]", "}", "\n", _END):
                self._advance()
