"""Files that are not text, recognised by their first bytes."""

from __future__ import annotations

from typing import Final

GZIP: Final = "compressed with gzip"
ZSTD: Final = "compressed with zstd"
XZ: Final = "compressed with xz"
BZIP2: Final = "compressed with bzip2"
LZ4: Final = "compressed with lz4"
ZIP: Final = "a ZIP archive or an Excel or OpenDocument file"
PARQUET: Final = "a Parquet file"
AVRO: Final = "an Avro file"
ARROW: Final = "an Arrow file"

SIGNATURES: Final = {  # Each is long enough that no text begins with it.
    b"\x1f\x8b\x08": GZIP,
    b"\x28\xb5\x2f\xfd": ZSTD,
    b"\xfd7zXZ\x00": XZ,
    b"]\x00\x00\x80\x00": XZ,  # The older format of xz, .lzma.
    b"]\x00\x00\x00\x04": XZ,
    **{
        b"BZh%d%s" % (level, start): BZIP2
        for level in range(1, 10)
        for start in (b"1AY&SY", b"\x17rE8P\x90")
    },
    b"\x04\x22\x4d\x18": LZ4,
    b"PK\x03\x04": ZIP,
    b"PK\x05\x06": ZIP,
    b"\x02\x21\x4c\x18": "compressed with an old version of lz4",
    b"\x1f\x9d\x90": "compressed with compress",
    b"\xff\x06\x00\x00sNaPpY": "compressed with snappy",
    b"\x82SNAPPY\x00": "compressed with snappy",
    b"\x89LZO\x00\r\n\x1a\n": "compressed with lzop",
    b"LZIP\x01": "compressed with lzip",
    b"7z\xbc\xaf\x27\x1c": "a 7-Zip archive",
    b"Rar!\x1a\x07": "a RAR archive",
    b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1": "an old Excel or Word file",
    b"%PDF-": "a PDF file",
    b"PAR1\x15": PARQUET,
    b"Obj\x01": AVRO,
    b"ORC\x08": "an ORC file",
    b"ARROW1\x00\x00": ARROW,
    b"SQLite format 3\x00": "an SQLite database",
}

TAR_SIGNATURE: Final = b"ustar"
TAR_PLACE: Final = slice(257, 262)


def kind_of(start: bytes) -> str | None:
    """Return the kind of a file with these first bytes, or None if it may be text.

    The result completes the sentence "The file is …".
    """
    if start[TAR_PLACE] == TAR_SIGNATURE and b"\0" in start[: TAR_PLACE.start]:
        return "a tar archive"
    return next(
        (kind for signature, kind in SIGNATURES.items() if start.startswith(signature)), None
    )
