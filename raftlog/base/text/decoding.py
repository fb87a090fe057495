"""Decodes bytes to text: UTF-8 and UTF-16, with and without a byte order mark.

Other bytes are refused, with the line and the reason.

`read_text` and `decode` return a whole file. `lines_of` reads a stream of any length, line by line
as they come.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from io import BufferedIOBase, BytesIO
from itertools import chain
from os import PathLike
from typing import BinaryIO, Final, NamedTuple

from .file_kinds import kind_of
from .grouped import grouped

FIX: Final = "save the file as UTF-8"
CHUNK_BYTES: Final = 64 * 1024
# UTF-16 without a byte order mark and without line ends is recognised from this length.
UNITS_MIN: Final = 8


class NotText(ValueError):
    """A file or a line is not text.

    `str()` names the file, the line, the reason and how to fix it.
    """


class Encoding(NamedTuple):
    """An encoding that was recognised, and the length of the byte order mark."""

    name: str
    mark_bytes: int


UTF_8: Final = Encoding("utf-8", 0)
# UTF-32 comes first, because its byte order mark begins with that of UTF-16.
MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def read_text(path: str | PathLike[str], *, fallback: str | None = None, fix: str = FIX) -> str:
    """Return the text of a file like `decode`. Raises OSError, NotText."""
    with open(path, "rb") as file:
        return decode(file.read(), str(path), fallback=fallback, fix=fix)


def decode(data: bytes, name: str, *, fallback: str | None = None, fix: str = FIX) -> str:
    r"""Return the text, without a byte order mark. All line ends become \n.

    What is neither UTF-8 nor UTF-16 is decoded with `fallback` if there is one, such as "latin-1".
    Raises NotText, which begins with `name` and the line, and ends with `fix`.
    """
    kind = kind_of(data)
    if kind is not None:
        raise NotText(f"{name} is {kind}, not text")
    encoding = encoding_of(data)
    try:
        text = data[encoding.mark_bytes :].decode(encoding.name)
    except UnicodeDecodeError as error:
        if fallback is None or encoding != UTF_8:
            before = error.object[: error.start].decode(encoding.name, errors="replace")
            line = _with_newlines(before).count("\n") + 1
            raise NotText(f"{name}, line {line}: {reason_of(error)}; {fix}") from None
        text = data.decode(fallback)
    text = _with_newlines(text)
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise NotText(
            f"{name}, line {line}: it has a zero byte, so it is not text, "
            f"or it is in another encoding; {fix}"
        )
    return text


def encode_argument(text: str) -> bytes:
    """Return the bytes of an argument of the command line.

    Python keeps those that are not UTF-8 as surrogates.
    """
    return text.encode(errors="surrogateescape")


def encoding_of(start: bytes) -> Encoding:
    """Return the encoding of a text that begins like this.

    Without a byte order mark, `start` must have the first line and one more byte.
    """
    for mark, name in MARKS.items():
        if start.startswith(mark):
            return Encoding(name, len(mark))
    end = start.find(b"\n") + 1
    for name, length in (("utf-16-le", end + 1), ("utf-16-be", end)):
        units = start[:length] if end else start
        if b"\0" in units and _is_certainly(units, name, is_line=end > 0):
            return Encoding(name, 0)
    return UTF_8


def _is_certainly(units: bytes, name: str, *, is_line: bool) -> bool:
    """True if bytes without a byte order mark are text in this variant of UTF-16.

    Most characters must be Latin letters, digits or signs. A line must end with a line feed.
    """
    try:
        text = units.decode(name)
    except UnicodeDecodeError:
        return False
    content = text.removesuffix("\n")
    if is_line and content == text:
        return False
    if not is_line and len(text) < UNITS_MIN:
        return False
    narrow = sum(character < "\u0100" for character in content)
    return narrow * 2 > len(content) and content.replace("\t", "").replace("\r", "").isprintable()


def reason_of(error: UnicodeDecodeError) -> str:
    """Return why bytes are not text, such as "the byte 0xe9 is not UTF-8"."""
    encoding = error.encoding.upper()
    if error.start >= len(error.object) - 1 and encoding != "UTF-8":
        return f"the last character is not complete {encoding}"
    return f"the byte 0x{error.object[error.start]:02x} is not {encoding}"


def _with_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def lines_of(
    source: BinaryIO, *, encoding: str | None = None, chunk_bytes: int = CHUNK_BYTES
) -> Iterator[bytes]:
    r"""Return the lines of a stream in UTF-8, with their line ends, as they arrive.

    The call waits for the first line. The iterator raises NotText.

    `encoding` is the one that the user gave; with None, it is detected. UTF-16 is converted, and a
    byte order mark is left out. Bytes that are neither UTF-8 nor UTF-16 are passed on unchanged:
    use `decode_line` where text is needed. If \r is the only line end, as on old Macs, it becomes
    \n.
    """
    start = source.readline()
    # In UTF-16, another byte may belong to the line end.
    if start.endswith(b"\n") and start[1::2].count(0) * 4 > len(start):
        start += source.read(1)
    found = encoding_of(start)
    if encoding is not None and codecs.lookup(encoding).name != found.name:
        found = Encoding(encoding, 0)
    start = start[found.mark_bytes :]
    if codecs.lookup(found.name).name != "utf-8":
        return lines_of_blocks(_converted(start, source, found.name))
    line, end, rest = start.partition(b"\n")
    if not end:
        return _lines_of_mac(line)
    if rest and rest != b"\n":
        rest += source.readline()
    first = [line + end, rest] if rest else [line + end]
    return lines_of_blocks(chain(first, blocks_of(source, chunk_bytes)))


def lines_of_blocks(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Return the lines of blocks of whole lines. `groups_of` returns the blocks again."""
    return grouped(blocks, BytesIO)


def blocks_of(source: BinaryIO, chunk_bytes: int = CHUNK_BYTES) -> Iterator[bytes]:
    """Yield the whole lines that have arrived, as one block, without waiting for more."""
    begun = BytesIO()  # The line that is not complete yet. It may be huge, and is not copied.
    while chunk := _arrived(source, chunk_bytes):
        lines, end, rest = chunk.rpartition(b"\n")
        if end:
            begun.write(lines + end)
            yield begun.getvalue()
            begun = BytesIO()
        begun.write(rest)
    if last := begun.getvalue():
        yield last


def _arrived(source: BinaryIO, size_bytes_max: int) -> bytes:
    read = source.read1 if isinstance(source, BufferedIOBase) else source.read
    return read(size_bytes_max)


def decode_line(line: bytes, place: str, *, fix: str = FIX) -> str:
    """Return the text of a line in UTF-8. Raises NotText, which begins with `place`."""
    try:
        return line.decode()
    except UnicodeDecodeError as error:
        raise NotText(f"{place}: {reason_of(error)}; {fix}") from None


def _lines_of_mac(text: bytes) -> Iterator[bytes]:
    """Yield the lines of a text whose only line ends are carriage returns, as on old Macs."""
    *lines, last = text.split(b"\r")
    yield from (line + b"\n" for line in lines)
    if last:
        yield last


def _converted(start: bytes, source: BinaryIO, encoding: str) -> Iterator[bytes]:
    """Yield blocks of the lines of a stream in another encoding, as UTF-8. Raises NotText."""
    decoder = codecs.getincrementaldecoder(encoding)()
    number = 1
    parts: list[str] = []  # The line that is not complete yet.
    chunk = start
    while True:
        try:
            text = decoder.decode(chunk, final=not chunk)
        except UnicodeDecodeError as error:
            number += error.object[: error.start].decode(encoding, errors="replace").count("\n")
            reason = reason_of(error)
            if error.encoding == "charmap":  # Python's name for most encodings of single bytes.
                reason = (
                    f"the byte 0x{error.object[error.start]:02x} is not {encoding}; give another "
                    "encoding: latin-1 accepts every byte, but may give wrong characters"
                )
            raise NotText(f"line {number}: {reason}") from None
        lines, end, rest = text.rpartition("\n")
        if end:
            yield "".join((*parts, lines, end)).encode()
            parts.clear()
        number += text.count("\n")
        parts.append(rest)
        if not chunk:
            break
        chunk = _arrived(source, CHUNK_BYTES)
    last = "".join(parts).encode()
    if last:
        yield from _lines_of_mac(last) if number == 1 else (last,)
