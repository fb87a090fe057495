"""Compressed text, and files that are not text."""

import bz2
import gzip
import io
import lzma
import os
import tarfile
import zipfile

import cramjam
import pytest

from raftlog.base.text.compression import lines_in
from raftlog.base.text.decoding import NotText

TEXT = b"one\ntwo\n" * 10_000


def zipped(*names: str) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in names:
            archive.writestr(name, TEXT)
    return packed.getvalue()


def tar() -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("a.txt"))
    return packed.getvalue()


def read(data: bytes, **options) -> bytes:
    return b"".join(lines_in(io.BufferedReader(io.BytesIO(data)), "orders", **options))


PACKED = {
    "plain": TEXT,
    "gzip": gzip.compress(TEXT),
    "xz": lzma.compress(TEXT),
    "lzma": lzma.compress(TEXT, format=lzma.FORMAT_ALONE),
    "bzip2": bz2.compress(TEXT),
    "zstd": bytes(cramjam.zstd.compress(TEXT)),
    "lz4": bytes(cramjam.lz4.compress(TEXT)),
    "zip": zipped("a.txt", "__MACOSX/._a.txt"),
}


@pytest.mark.parametrize("kind", PACKED)
def test_compressed_text_is_read(kind):
    assert read(PACKED[kind]) == TEXT
    if kind not in ("plain", "lzma", "zip"):
        with pytest.raises(NotText, match="orders can't be decompressed"):
            read(PACKED[kind][:-10])


def test_compressed_text_has_an_encoding():
    assert read(gzip.compress("tea\n".encode("utf-16"))) == b"tea\n"
    assert read(gzip.compress(b"Z\xfcrich\n"), encoding="latin-1") == "Zürich\n".encode()


def test_a_pipe_may_be_compressed():
    reading, writing = os.pipe()
    with os.fdopen(writing, "wb") as sink:
        sink.write(zipped("a.txt"))
    with os.fdopen(reading, "rb") as source:
        assert b"".join(lines_in(source, "the input")) == TEXT


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (zipped("a", "b"), "orders is a ZIP archive with 2 files: unpack it, and give one file"),
        (
            zipped("[Content_Types].xml", "xl/workbook.xml"),
            "orders is an Excel, Word or OpenDocument file: save the table as CSV",
        ),
        (b"PAR1\x15\0", "orders is a Parquet file, not text; `raftlog produce --file` reads it"),
        (tar(), "orders is a tar archive, not text"),
        (gzip.compress(tar()), "orders is compressed with gzip, and its content is a tar archive"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1\0\0", "orders is an old Excel or Word file, not text"),
    ],
    # The data has times in it.
    ids=["files", "spreadsheet", "parquet", "tar", "compressed-tar", "old-spreadsheet"],
)
def test_other_files_are_refused(data, reason):
    with pytest.raises(NotText) as caught:
        read(data)
    assert str(caught.value).startswith(reason)
