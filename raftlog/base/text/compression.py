"""Reads the lines of a stream that may be compressed. Other binary files are refused."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any, BinaryIO, Final

from raftlog.base.system.files import can_seek

from .decoding import FIX, NotText, lines_of, lines_of_blocks
from .file_kinds import ARROW, AVRO, BZIP2, GZIP, LZ4, PARQUET, XZ, ZIP, ZSTD, kind_of
from .item_groups import groups_of

READABLE: Final = "gzip, zstd, xz, bzip2, lz4 and zip"
KINDS: Final = (GZIP, ZSTD, XZ, BZIP2, LZ4, ZIP)
START_BYTES: Final = 512  # Longer than each signature.


class Damaged(NotText):
    """Compressed data is wrong, not only cut short. Earlier lines may be wrong too."""


class _OtherKind(NotText):
    """The file has a known format that is neither text nor compressed text."""


def lines_in(
    source: BinaryIO, name: str, *, encoding: str | None = None, fix: str = FIX, advice: str = ""
) -> Iterator[bytes]:
    """Return the lines of a stream that may be compressed, like `lines_of`.

    The iterator raises NotText, also for files of other kinds. Their errors end with `advice`.
    """
    kind = kind_of(source.peek(START_BYTES)) if isinstance(source, io.BufferedReader) else None
    if kind is None:
        return lines_of(source, encoding=encoding, fix=fix)
    return lines_of_blocks(_with_advice(_decompressed(source, name, kind, encoding, fix), advice))


def _with_advice(blocks: Iterator[bytes], advice: str) -> Iterator[bytes]:
    try:
        yield from blocks
    except _OtherKind as error:
        raise NotText(f"{error}; {advice}" if advice else str(error)) from None


def _decompressed(
    source: BinaryIO, name: str, kind: str, encoding: str | None, fix: str
) -> Iterator[bytes]:
    if kind in (PARQUET, AVRO, ARROW):
        raise _OtherKind(
            f"{name} is {kind}, not text; `raftlog produce --file` reads it from a file, "
            "but not from a pipe"
        )
    if kind not in KINDS:
        is_packed = kind.startswith("compressed") or kind.endswith("archive")
        readable = f"; compressed text may be {READABLE}" if is_packed else ""
        raise _OtherKind(f"{name} is {kind}, not text{readable}")
    import lzma
    import zipfile
    import zlib

    import cramjam

    try:
        with _content(source, kind, name) as content, io.BufferedReader(content) as text:
            inner = kind_of(text.peek(START_BYTES))
            if inner is not None:
                raise _OtherKind(
                    f"{name} is {kind}, and its content is {inner}, not text: unpack it first"
                )
            # Decompression waits for a whole chunk, and loses it at an error. So chunks are small.
            lines = lines_of(text, encoding=encoding, fix=fix, chunk_bytes=io.DEFAULT_BUFFER_SIZE)
            yield from groups_of(lines)
    except (
        EOFError,
        OSError,
        zlib.error,
        lzma.LZMAError,
        zipfile.BadZipFile,
        cramjam.DecompressionError,
    ) as error:
        problem = NotText if isinstance(error, EOFError) else Damaged
        raise problem(f"{name} can't be decompressed: {error}") from None


def _content(source: BinaryIO, kind: str, name: str) -> Any:
    """Return the decompressed stream."""
    if kind == GZIP:
        import gzip

        return gzip.GzipFile(fileobj=source)
    if kind == XZ:
        import lzma

        return lzma.open(source)
    if kind == BZIP2:
        import bz2

        return bz2.open(source)
    return _only_member(source, name) if kind == ZIP else _unpacked(source, kind)


def _only_member(source: BinaryIO, name: str) -> Any:
    """Open the only file in a ZIP archive.

    Raises NotText if there are several, or if the archive is a document.
    """
    import zipfile

    archive = zipfile.ZipFile(source if can_seek(source) else _copied(source))
    files = [
        member
        for member in archive.infolist()
        if not (member.is_dir() or member.filename.startswith("__MACOSX/"))
    ]
    names = [member.filename for member in files]
    if "[Content_Types].xml" in names or "mimetype" in names:
        raise _OtherKind(f"{name} is an Excel, Word or OpenDocument file: save the table as CSV")
    if len(files) != 1:
        raise _OtherKind(
            f"{name} is a ZIP archive with {len(files)} files: unpack it, and give one file"
        )
    (file,) = files
    if file.flag_bits & 1:
        raise _OtherKind(f"{name} is a ZIP archive with a password: unpack it first")
    return archive.open(file)


def _unpacked(source: BinaryIO, kind: str) -> Any:
    """Decompress into a temporary file: the content may not fit into memory."""
    import tempfile

    import cramjam

    codec = cramjam.zstd if kind == ZSTD else cramjam.lz4
    unpacked = tempfile.NamedTemporaryFile()  # noqa: SIM115 - the caller closes it
    with _copied(source) as packed:
        codec.decompress_into(cramjam.File(packed.name), cramjam.File(unpacked.name))
    return unpacked


def _copied(source: BinaryIO) -> Any:
    """Copy a stream into a temporary file, and return that file."""
    import shutil
    import tempfile

    copy = tempfile.NamedTemporaryFile()  # noqa: SIM115 - the caller closes it
    shutil.copyfileobj(source, copy)
    copy.flush()
    copy.seek(0)
    return copy
