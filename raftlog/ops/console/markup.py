"""Formats keys and values for display. JSON is indented and coloured."""

from __future__ import annotations

import re
from typing import Final

from markupsafe import Markup, escape

from raftlog.base.text.display import on_one_line, printable, size_text
from raftlog.clients.records.text.output_formats import indented_json

PREVIEW_LENGTH: Final = 400
BYTES_PER_CHARACTER_MAX: Final = 4
COLOURED_LENGTH_MAX: Final = 200_000
SHOWN_BYTES_MAX: Final = 2_000_000
INDENTED_BYTES_MAX: Final = 6_000_000
# The JSON escapes of characters that are not ASCII, without surrogates.
ESCAPED: Final = re.compile(
    r"(?<!\\)\\u((?!d[89a-f])(?:[1-9a-f][0-9a-f]{3}|0[1-9a-f][0-9a-f]{2}|00[a-f][0-9a-f]))",
    re.IGNORECASE,
)
# One JSON token. A truncated string ends with its line. The possessive quantifiers prevent
# backtracking.
TOKEN: Final = re.compile(
    r'(?P<text>"(?:[^"\\\n]++|\\.?)*+"?)(?P<name>(?=\s*+:))?'
    r"|(?P<number>-?\d[\d.eE+-]*+)"
    r"|(?P<word>\b(?:true|false|null)\b)"
)


def shortened(content: bytes | None) -> bytes | None:
    """Return as much of a key or value as `preview` needs."""
    return content if content is None else content[: BYTES_PER_CHARACTER_MAX * PREVIEW_LENGTH + 1]


def cut(text: str, length_max: int | None = None) -> str:
    """Return the beginning of a text.

    Half of a surrogate pair, which JSON can have and UTF-8 can't, becomes its escape.
    """
    kept = text[:length_max]
    return kept.encode(errors="backslashreplace").decode() + ("…" if len(kept) < len(text) else "")


def preview(content: bytes) -> str:
    """The beginning of a key or value, on one line."""
    beginning = content[: BYTES_PER_CHARACTER_MAX * PREVIEW_LENGTH]
    text = " ".join(beginning.decode(errors="backslashreplace").split())
    if text[:1] in ("{", "["):
        text = ESCAPED.sub(letter_of, text)
    is_cut = len(text) > PREVIEW_LENGTH or len(content) > BYTES_PER_CHARACTER_MAX * PREVIEW_LENGTH
    return printable(text[:PREVIEW_LENGTH]) + ("…" if is_cut else "")


def key_preview(key: bytes) -> str:
    """Return the beginning of a key, in a form that the filter for keys accepts."""
    return on_one_line(cut(key.decode(errors="backslashreplace"), PREVIEW_LENGTH))


def letter_of(escape_in_json: re.Match[str]) -> str:
    """Return `ü` for `\\u00fc`. The escape of anything but a letter is kept."""
    character = chr(int(escape_in_json[1], 16))
    return character if character.isalpha() else escape_in_json[0]


def readable(content: bytes, *, is_small: bool = False) -> Markup:
    """Format a whole key or value as HTML.

    JSON is indented, with all its digits, and in colour. Bytes that are not UTF-8 are shown as
    `\\xff`.

    With `is_small`, which is for a record with many headers, JSON is neither indented nor coloured.
    """
    note = (
        f"\n… {size_text(len(content) - SHOWN_BYTES_MAX)} more: the export has all"
        if len(content) > SHOWN_BYTES_MAX
        else ""
    )
    shown = content[:SHOWN_BYTES_MAX]
    if not is_small and len(laid_out := indented_json(shown)) <= INDENTED_BYTES_MAX:
        shown = laid_out
    text = printable(shown.decode(errors="backslashreplace")) + note
    looks_like_json = text[:1] in ("{", "[")
    if looks_like_json and len(text) < COLOURED_LENGTH_MAX and not is_small:
        return coloured(text)
    return escape(text)


def coloured(text: str) -> Markup:
    """Return JSON as HTML with syntax highlighting."""
    parts: list[str] = []
    position = 0
    for found in TOKEN.finditer(text):
        parts += (
            escape(text[position : found.start()]),
            f'<span class="json-{found.lastgroup}">{escape(found[0])}</span>',
        )
        position = found.end()
    return Markup("".join([*parts, escape(text[position:])]))
