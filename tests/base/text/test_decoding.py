"""Text in the encodings in which people, Windows and spreadsheets save it."""

import gzip
import io
import os

import pytest

from raftlog.base.text.decoding import NotText, decode, decode_line, lines_of, read_text
from raftlog.clients.records.text.input import lines_from

TEXT = "id;name\n1;Käse\n2;茶\n"
# Each is an encoding, and the mark that the text begins with.
MARKED = [("utf-8", ""), *((name, "\ufeff") for name in ("utf-8", "utf-16-le", "utf-16-be"))]
WIDE = [
    *((name, "") for name in ("utf-16-le", "utf-16-be")),
    *((name, "\ufeff") for name in ("utf-32-le", "utf-32-be")),
]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(("encoding", "mark"), MARKED)
def test_a_whole_file_is_decoded(encoding, mark, end):
    assert decode((mark + TEXT).replace("\n", end).encode(encoding), "a.csv") == TEXT


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(("encoding", "mark"), MARKED)
def test_the_lines_of_a_stream_become_utf_8(encoding, mark, end):
    data = (mark + TEXT).replace("\n", end).encode(encoding)
    for stream in (io.BytesIO(data), io.BufferedReader(io.BytesIO(data), 16)):
        assert [
            line.replace(b"\r\n", b"\n") for line in lines_of(stream)
        ] == TEXT.encode().splitlines(keepends=True)


@pytest.mark.parametrize(("encoding", "mark"), [*MARKED, *WIDE, ("utf-16", ""), ("utf-32", "")])
def test_the_users_encoding_may_have_a_mark(encoding, mark):
    data = (mark + TEXT).encode(encoding)
    assert b"".join(lines_of(io.BytesIO(data), encoding=encoding)) == TEXT.encode()
    assert list(lines_of(io.BytesIO(b"K\xe4se\n"), encoding="latin-1")) == ["Käse\n".encode()]


@pytest.mark.parametrize("text", [TEXT, "1\n2\n", "Käse\n", "茶,tea"], ids=ascii)
@pytest.mark.parametrize(("encoding", "mark"), WIDE)
def test_an_encoding_is_not_guessed(encoding, mark, text):
    data = (mark + text).encode(encoding)
    with pytest.raises(NotText, match=r"^a\.csv, line \d: .*; save the file as UTF-8$"):
        decode(data, "a.csv")
    for content in (data, gzip.compress(data)):
        lines = lines_from(io.BufferedReader(io.BytesIO(content)), None, name="a.csv")
        with pytest.raises(NotText, match=r"^line 1: .* --encoding, such as utf-16-le"):
            next(lines)
        lines = lines_from(io.BufferedReader(io.BytesIO(content)), encoding, name="a.csv")
        assert b"".join(lines) == text.encode()
    assert b"".join(lines_from(io.BytesIO(data), "bytes")) == data


def test_utf_16_without_a_mark_needs_its_byte_order():
    with pytest.raises(NotText, match=r"no byte order mark; give the encoding utf-16-le or"):
        list(lines_of(io.BytesIO(TEXT.encode("utf-16-le")), encoding="UTF16"))


def test_other_bytes_are_refused_with_the_line_and_the_fix(tmp_path):
    path = tmp_path / "a.csv"
    path.write_bytes("id\r\n1\r\n2\r\nKäse\r\n".encode("latin-1"))
    with pytest.raises(
        NotText, match=r"a\.csv, line 4: the byte 0xe4 is not UTF-8; save the file as UTF-8$"
    ):
        read_text(path)
    with pytest.raises(NotText, match=r"^line 3: the byte 0xe4 is not UTF-8; use --encoding$"):
        decode_line("Käse".encode("latin-1"), "line 3", fix="use --encoding")


@pytest.mark.parametrize(
    "data",
    [b"a\nb\0c", "a\nb".encode("utf-16") + b"\0", b"\x1f\x8b\x08\0\0", b"PK\x03\x04abc"],
    ids=["nul-byte", "odd-utf16", "gzip", "zip"],
)
def test_files_that_are_not_text_are_refused(data):
    with pytest.raises(NotText, match=r"^file"):
        decode(data, "file")


BYTES = [
    b"",
    b"\n",
    b"\n\0",
    b"\n\0\n",
    b"a\0b\0c\n\0",
    b"k\0v\n",
    b"ab\n\0\0",
    b"\0\x01\0\x02\n",
    b"1\0",
    b"\xff\x00\n\x80",
    b"a\rb\n\rc",
]


@pytest.mark.parametrize("data", BYTES)
def test_streams_of_other_bytes_stay_as_they_are(data):
    assert b"".join(lines_of(io.BytesIO(data))) == data


def test_lines_are_returned_as_they_come():
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb") as source, os.fdopen(writing, "wb", buffering=0) as sink:
        sink.write(b"k\0v\n")
        lines = lines_of(source)
        assert next(lines) == b"k\0v\n"
        sink.write("\ufeffb\n".encode())
        assert next(lines) == "\ufeffb\n".encode(), (
            "only the first characters are a byte order mark"
        )


def test_a_damaged_stream_names_the_line():
    lines = lines_of(io.BytesIO("a\nb\n".encode("utf-16") + b"\0"))
    with pytest.raises(NotText, match=r"^line 3: the last character is not complete UTF-16-LE$"):
        list(lines)


def test_a_byte_outside_the_given_encoding_has_a_way_out():
    with pytest.raises(NotText, match=r"line 2: the byte 0x81 is not windows-1252; .* latin-1"):
        list(lines_of(io.BytesIO(b"a\n\x81"), encoding="windows-1252"))
    assert len(list(lines_of(io.BytesIO(b"a\n\x81"), encoding="latin-1"))) == 2
