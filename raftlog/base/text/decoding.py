"""Decodes bytes to text: UTF-8, or UTF-16 with a byte order mark.

No encoding is guessed. Other bytes are refused, with the line and the reason.

`read_text` and `decode` return a whole file. `lines_of` reads a stream of any length, line by line
as they come.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from io import BufferedIOBase, BytesIO
from itertools import chain
from os import PathLike
from typing import BinaryIO, Final

from .file_kinds import kind_of
from .item_groups import flattened

FIX: Final = "save the file as UTF-8"
CHUNK_BYTES: Final = 64 * 1024
# A first line in UTF-32, or in UTF-16 without a byte order mark. A single zero byte is not enough
# for a refusal, because the lines of a stream may be binary records.
WIDE_LINE: Final = re.compile(
    rb"\xff\xfe\0\0|\0\0\xfe\xff"  # The marks of UTF-32.
    rb"|\0?(?:[\t\r -~\xa0-\xfe]\0)+\n"  # Only Latin characters of two bytes.
    rb"|(?!\xff\xfe|\xfe\xff).*?(?:[\t\r -~\xa0-\xfe]\0){3}"  # No mark, and three in a row.
)


class NotText(ValueError):
    """A file or a line is not text.

    `str()` names the file, the line, the reason and how to fix it.
    """


def read_text(path: str | PathLike[str], *, fix: str = FIX) -> str:
    """Return the text of a file like `decode`. Raises OSError, NotText."""
    with open(path, "rb") as file:
        return decode(file.read(), str(path), fix=fix)


def decode(data: bytes, name: str, *, fix: str = FIX) -> str:
    r"""Return the text, without a byte order mark. All line ends become \n.

    Raises NotText, which begins with `name` and the line, and ends with `fix`.
    """
    import webencodings  # Most commands read no text.

    kind = kind_of(data)
    if kind is not None:
        raise NotText(f"{name} is {kind}, not text")
    try:
        text, _ = webencodings.decode(data, "utf-8", errors="strict")
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode(error.encoding, errors="replace")
        line = _with_newlines(before).count("\n") + 1
        raise NotText(f"{name}, line {line}: {reason_of(error)}; {fix}") from None
    if "\0" in text:
        line = _with_newlines(text[: text.index("\0")]).count("\n") + 1
        raise NotText(
            f"{name}, line {line}: it has a zero byte, so it is not text, "
            f"or it is in another encoding; {fix}"
        )
    return _with_newlines(text)


def encode_argument(text: str) -> bytes:
    """Return the bytes of an argument of the command line.

    Python keeps those that are not UTF-8 as surrogates.
    """
    return text.encode(errors="surrogateescape")


def encoding_of(start: bytes) -> str:
    """Return the encoding that the byte order mark names, or "utf-8" if there is none."""
    import webencodings

    _, encoding = webencodings.decode(start[: len(codecs.BOM_UTF8)], "utf-8")
    return str(encoding.name)


def reason_of(error: UnicodeDecodeError) -> str:
    """Return why bytes are not text, such as "the byte 0xe9 is not UTF-8"."""
    encoding = error.encoding.upper()
    if error.start >= len(error.object) - 1 and encoding != "UTF-8":
        return f"the last character is not complete {encoding}"
    return f"the byte 0x{error.object[error.start]:02x} is not {encoding}"


def _with_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def lines_of(
    source: BinaryIO, *, encoding: str | None = None, fix: str = FIX, chunk_bytes: int = CHUNK_BYTES
) -> Iterator[bytes]:
    r"""Return the lines of a stream in UTF-8, with their line ends, as they arrive.

    The call waits for the first line. The iterator raises NotText, which may end with `fix`.

    `encoding` is the one that the user gave. A byte order mark is left out. Without an encoding or
    a mark, the bytes are passed on unchanged: use `decode_line` where text is needed. If \r is the
    only line end, as on old Macs, it becomes \n.
    """
    start = source.readline()
    if encoding is None and WIDE_LINE.match(start[:CHUNK_BYTES]):
        return _refused(f"it seems to be UTF-32, or UTF-16 without a byte order mark; {fix}")
    encoding = encoding or encoding_of(start)
    codec = codecs.lookup(encoding).name
    if codec.startswith("utf"):
        start = start.removeprefix("\ufeff".encode(codec))
    if codec != "utf-8":
        return lines_of_blocks(_converted(start, source, encoding))
    if not start.endswith(b"\n"):
        return _lines_of_mac(start)
    return lines_of_blocks(chain([start], blocks_of(source, chunk_bytes)))


def lines_of_blocks(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Return the lines of blocks of whole lines. `groups_of` returns the blocks again."""
    return flattened(blocks, BytesIO)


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


def _refused(reason: str) -> Iterator[bytes]:
    """Return an iterator that raises NotText instead of giving a first line."""
    yield from ()
    raise NotText(f"line 1: {reason}")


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
        except UnicodeError as error:
            if "BOM" in str(error):
                codec = codecs.lookup(encoding).name
                raise NotText(
                    f"line 1: it has no byte order mark; give the encoding {codec}-le or {codec}-be"
                ) from None
            if not isinstance(error, UnicodeDecodeError):
                raise NotText(f"line {number}: {error}") from None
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
