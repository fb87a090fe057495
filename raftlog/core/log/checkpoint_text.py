"""Kafka's checkpoint files: the version, the number of entries, then one entry a line with spaces
between its fields.

A checkpoint on a node's disk also has a checksum: 32 blanks and tabs at the end of its first entry,
for the bits of the CRC-32 of the text without them. Apache Kafka and earlier releases ignore white
space there. When they write the file, they leave it out, so a checksum is never out of date.

In the same way, any entry may end with a tag, which says what topic it was written for. The
checksum follows it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from zlib import crc32

_BITS_AS_SPACE: Final = str.maketrans("01", " \t")
_SPACE_AS_BITS: Final = str.maketrans(" \t", "01")
_CHECKSUM_CHARACTERS: Final = 32


def format_checkpoint(entries: Iterable[tuple[object, ...]]) -> str:
    return format_lines([" ".join(map(str, entry)) for entry in entries])


def format_lines(lines: Sequence[str]) -> str:
    """As `format_checkpoint`, for entries that are text."""
    return "\n".join(("0", str(len(lines)), *lines, ""))


def with_checksum(text: str) -> str:
    """Return a checkpoint with its checksum. One without entries needs none."""
    parts = text.split("\n", 3)
    if len(parts) < 4:
        return text
    parts[2] += as_white_space(crc32(text.encode()), bits=_CHECKSUM_CHARACTERS)
    return "\n".join(parts)


def as_white_space(number: int, *, bits: int) -> str:
    """Return the lowest bits of a number as blanks and tabs."""
    return f"{number % 2**bits:0{bits}b}".translate(_BITS_AS_SPACE)


def from_white_space(tag: str) -> int:
    return int(tag.translate(_SPACE_AS_BITS), 2)


def tags_in(lines: Sequence[str], *, bits: int) -> list[str]:
    """Return the tag of each of the `entry_lines`.

    It is empty if the entry has none of this size.
    """
    endings = [line[len(line.rstrip()) :] for line in lines]
    if endings:
        endings[0] = endings[0][:-_CHECKSUM_CHARACTERS]
    return [ending if len(ending) == bits else "" for ending in endings]


def _require_checksum(text: str) -> None:
    """Raise ValueError if the text has a checksum, and it is wrong."""
    parts = text.split("\n", 3)
    if len(parts) < 3 or not parts[2][-1:].isspace():
        return
    parts[2] = parts[2][:-_CHECKSUM_CHARACTERS]
    if with_checksum("\n".join(parts)) != text:
        raise ValueError("its checksum does not match")


def parse_checkpoint(text: str) -> list[list[str]]:
    """Return the fields of each entry. Raises ValueError."""
    return [line.split() for line in entry_lines(text)]


def entry_lines(text: str) -> list[str]:
    """Return the line of each entry.

    As in Kafka, a file without content has none. Raises ValueError.
    """
    if not text:
        return []
    # Only Kafka's line breaks count. One flipped bit can make another one that `splitlines` knows,
    # or that `int` ignores, and the checksum would be sought in the wrong place.
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    lines = text.removesuffix("\n").split("\n")
    if len(lines) < 2 or lines[0] != "0" or lines[1].strip(" \t") != str(len(lines) - 2):
        raise ValueError("it is not a complete checkpoint of version 0")
    if not text.endswith("\n") and len(lines) > 2:
        raise ValueError("its last entry is cut off")
    _require_checksum(text)
    return lines[2:]
