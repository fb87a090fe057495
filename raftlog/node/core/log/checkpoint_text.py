"""The text format of Kafka's checkpoint files.

A file has the version, the number of entries, and then one line for each entry. Spaces separate the
fields of an entry.

A checkpoint on a node's disk also has a checksum: the CRC-32 of the text, written as 32 spaces and
tabs at the end of the first entry. Apache Kafka and earlier releases ignore white space there. They
drop it when they rewrite the file, so a checksum is never out of date.

Any entry may end with a tag in the same encoding. The tag identifies the topic that the entry was
written for. In the first entry, the checksum follows the tag.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from zlib import crc32

_BITS_AS_SPACE: Final = str.maketrans("01", " \t")
_SPACE_AS_BITS: Final = str.maketrans(" \t", "01")
_CHECKSUM_CHARACTERS: Final = 32
_FIRST_ENTRY_LINE: Final = 2  # After the version and the number of entries.


def format_checkpoint(entries: Iterable[tuple[object, ...]]) -> str:
    return format_lines([" ".join(map(str, entry)) for entry in entries])


def format_lines(lines: Sequence[str]) -> str:
    """Like `format_checkpoint`, for entries that are already formatted."""
    return "\n".join(("0", str(len(lines)), *lines, ""))


def with_checksum(text: str) -> str:
    """Return a checkpoint with its checksum. One without entries needs none."""
    parts = text.split("\n", 3)
    if len(parts) < 4:
        return text
    parts[_FIRST_ENTRY_LINE] += as_white_space(crc32(text.encode()), bits=_CHECKSUM_CHARACTERS)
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
    if len(parts) < 3 or not parts[_FIRST_ENTRY_LINE][-1:].isspace():
        return
    parts[_FIRST_ENTRY_LINE] = parts[_FIRST_ENTRY_LINE][:-_CHECKSUM_CHARACTERS]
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
    # Accept only Kafka's line breaks. One flipped bit can produce a character that `splitlines`
    # splits at, or that `int` ignores. The checksum would then be read from the wrong place.
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    lines = text.removesuffix("\n").split("\n")
    has_version_0 = len(lines) >= 2 and lines[0] == "0"
    is_complete = has_version_0 and lines[1].strip(" \t") == str(len(lines) - _FIRST_ENTRY_LINE)
    if not is_complete:
        raise ValueError("it is not a complete checkpoint of version 0")
    if not text.endswith("\n") and len(lines) > 2:
        raise ValueError("its last entry is cut off")
    _require_checksum(text)
    return lines[2:]
