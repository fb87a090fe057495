"""Files that are not text, recognised by their first bytes."""

from __future__ import annotations

import re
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
PROGRAM: Final = "a compiled program"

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
    b"\x89PNG\r\n\x1a\n": "a PNG image",
    b"\xff\xd8\xff": "a JPEG image",
    b"\x00\x00\x00\x0cjP  \r\n": "a JPEG 2000 image",
    b"\x00\x00\x00\x0cJXL \r\n": "a JPEG XL image",
    b"II*\x00": "a TIFF image",
    b"MM\x00*": "a TIFF image",
    b"8BPS\x00": "a Photoshop image",
    b"OggS\x00": "an Ogg media file",
    b"MThd\x00": "a MIDI file",
    b"\x1a\x45\xdf\xa3": "a Matroska or WebM video",
    b"\x7fELF": PROGRAM,
    b"\xcf\xfa\xed\xfe": PROGRAM,
    b"\xca\xfe\xba\xbe": PROGRAM,
    b"\x00asm\x01": PROGRAM,
    b"\x89HDF\r\n\x1a\n": "an HDF5 file",
    b"\x80\x04\x95": "a Python pickle",
    b"\x80\x05\x95": "a Python pickle",
    b"\xd4\xc3\xb2\xa1\x02\x00": "a packet capture",
    b"PGDMP\x01": "a PostgreSQL dump",
}
# Text could begin with the letters of these signatures, so each also needs a control character.
PATTERNS: Final = {
    rb"GIF8[79]a.{0,6}[\x00-\x08]": "a GIF image",
    rb"BM.{4}\x00{4}..\x00\x00": "a BMP image",
    rb"RIFF.{4}WEBP.{0,8}\x00": "a WebP image",
    rb"RIFF.{4}(WAVE|AVI ).{0,8}\x00": "a WAV or AVI file",
    rb"\x00\x00..ftyp": "an MP4, QuickTime, HEIC or AVIF file",
    rb"ID3[\x02-\x04]\x00": "an MP3 file",
    rb"\xff[\xfb\xf3].{2,30}\x00\x00": "an MP3 file",
    rb"\x93NUMPY.\x00": "a NumPy array",
    rb"(\x00\x01\x00\x00|OTTO)\x00.[\x00-\x02].\x00.{3}[A-Za-z]{2}": "a font",
    rb"fLaC[\x00\x80]\x00": "a FLAC file",
    rb"wOF[F2](\x00\x01|OTTO\x00)": "a font",
    rb"MZ.[\x00\x01].\x00": PROGRAM,
    rb".{8}DUCK.\x00": "a DuckDB database",
}

TAR_SIGNATURE: Final = b"ustar"
TAR_PLACE: Final = slice(257, 262)


def kind_of(start: bytes) -> str | None:
    """Return the kind of a file with these first bytes, or None if it may be text.

    The result completes the sentence "The file is …".
    """
    if start[TAR_PLACE] == TAR_SIGNATURE and b"\0" in start[: TAR_PLACE.start]:
        return "a tar archive"
    for pattern, kind in PATTERNS.items():
        if re.match(pattern, start, re.DOTALL):
            return kind
    return next(
        (kind for signature, kind in SIGNATURES.items() if start.startswith(signature)), None
    )
