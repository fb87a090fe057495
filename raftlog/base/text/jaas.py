"""The syntax of `sasl.jaas.config`: `LoginModule required username="alice" password="secret";`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

# As in Java's StreamTokenizer, strings are in double or single quotes, with the escapes of C.
_OPTION: Final = re.compile(
    r"""\s*([^\s="';]+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|([^\s;"'][^\s;"]*))""",
    re.DOTALL,
)
_HEAD: Final = re.compile(r"\s*\S+\s+(?:required|requisite|sufficient|optional)\b", re.IGNORECASE)
_ESCAPE: Final = re.compile(r"\\([0-3][0-7]{0,2}|[4-7][0-7]?|.)", re.DOTALL)
_CONTROLS: Final = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}


def parse_jaas(text: str) -> dict[str, str] | None:
    """Return the options of the login module by name. None if the text is not in this syntax."""
    options, rest = _options(text)
    return options if rest.strip() == ";" else None


def jaas_problem(text: str) -> str | None:
    """Return what is wrong with a value of `sasl.jaas.config`, or None."""
    _, rest = _options(text)
    rest = rest.strip()
    if rest == ";":
        return None
    if not rest:
        return "The semicolon at the end is missing"
    return 'Expected: LoginModule required username="…" password="…";'


def quoted(text: str) -> str:
    """Return the text in quotes, as the value of an option."""
    return '"' + text.replace("\\", r"\\").replace('"', r"\"") + '"'


def _options(text: str) -> tuple[dict[str, str], str]:
    """Return the options, and what follows them."""
    head = _HEAD.match(text)
    if head is None:
        return {}, text.strip() or "?"
    options: dict[str, str] = {}
    position = head.end()
    while (found := _OPTION.match(text, position)) is not None:
        name, double, single, word = found.groups()
        if word is None:
            options[name] = _ESCAPE.sub(_character, single if double is None else double)
        else:
            options[name] = word
        position = found.end()
    return options, text[position:]


def _character(escape: re.Match[str]) -> str:
    (code,) = escape.groups()
    return chr(int(code, 8)) if code[0] in "01234567" else _CONTROLS.get(code, code)


def user_in(properties: Mapping[str, str]) -> str | None:
    """Return the user name in client properties.

    Returns None if they have none, as with a certificate or a token.
    """
    options = parse_jaas(properties.get("sasl.jaas.config", "")) or {}
    return options.get("username") or properties.get("sasl.username")
