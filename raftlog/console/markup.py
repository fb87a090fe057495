"""What people read of a key or a value: JSON indented and in colour, text as it is, bytes as such."""

from __future__ import annotations

import re
from typing import Final

from markupsafe import Markup, escape

from raftlog.records.text.lines import indented_json
from raftlog.text.display import printable, size_text

PREVIEW_LENGTH: Final = 400
BYTES_PER_CHARACTER_MAX: Final = 4
COLOURED_LENGTH_MAX: Final = 200_000
SHOWN_BYTES_MAX: Final = 2_000_000
INDENTED_BYTES_MAX: Final = 6_000_000
ESCAPED: Final = re.compile(
    r"(?<!\\)\\u((?!d[89a-f])(?:[1-9a-f][0-9a-f]{3}|0[1-9a-f][0-9a-f]{2}|00[a-f][0-9a-f]))",
    re.IGNORECASE,
)  # Letters in JSON that are not ASCII.
# A string that is cut off ends with its line. No character is read twice.
TOKEN: Final = re.compile(
    r'(?P<text>"(?:[^"\\\n'
    r']++|\\.?)*+"?)(?P<name>(?=\s*+:))?|(?P<number>-?\d[\d.eE+-]*+)|(?P<word>\b(?:true|false|null)\b)'
)


def shortened(content: bytes | None) -> bytes | None:
    """All that `preview` needs."""
    return content if content is None else content[: BYTES_PER_CHARACTER_MAX * PREVIEW_LENGTH + 1]


def cut(text: str, length_max: int | None = None) -> str:
    """Return the beginning of a text.

    Half of a surrogate pair, which JSON can have and UTF-8 can't, becomes its escape.
    """
    kept = text[:length_max]
    return kept.encode(errors="backslashreplace").decode() + ("…" if len(kept) < len(text) else "")


def preview(content: bytes) -> str:
    """The beginning of a key or value, on one line."""
    text = " ".join(
        content[: BYTES_PER_CHARACTER_MAX * PREVIEW_LENGTH]
        .decode(errors="backslashreplace")
        .split()
    )
    if text[:1] in ("{", "["):
        text = ESCAPED.sub(letter_of, text)
    is_cut = len(text) > PREVIEW_LENGTH or len(content) > BYTES_PER_CHARACTER_MAX * PREVIEW_LENGTH
    return printable(text[:PREVIEW_LENGTH]) + ("…" if is_cut else "")


def letter_of(escape_in_json: re.Match[str]) -> str:
    """`ü` for `\\u00fc`. What is no letter stays as it is."""
    character = chr(int(escape_in_json[1], 16))
    return character if character.isalpha() else escape_in_json[0]


def readable(content: bytes, *, is_small: bool = False) -> Markup:
    """A whole key or value.

    JSON is indented, with all its digits, and in colour. Bytes that are not UTF-8 are shown as
    `\\xff`.

    What `is_small`, as each of very many headers, is shown as it is.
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
    return (
        coloured(text)
        if text[:1] in ("{", "[") and len(text) < COLOURED_LENGTH_MAX and not is_small
        else escape(text)
    )


def coloured(text: str) -> Markup:
    """JSON with its names, texts, numbers and words marked."""
    parts: list[str] = []
    place = 0
    for found in TOKEN.finditer(text):
        parts += (
            escape(text[place : found.start()]),
            f'<span class="json-{found.lastgroup}">{escape(found[0])}</span>',
        )
        place = found.end()
    return Markup("".join([*parts, escape(text[place:])]))
