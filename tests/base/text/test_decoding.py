"""Text in the encodings in which people, Windows and spreadsheets save it."""

import io
import os

import pytest

from raftlog.base.text.decoding import NotText, decode, decode_line, lines_of, read_text

TEXT = "id;name\n1;Käse\n2;茶\n"
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_whole_file_is_decoded(encoding, end):
    assert decode(TEXT.replace("\n", end).encode(encoding), "a.csv") == TEXT


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_the_lines_of_a_stream_become_utf_8(encoding, end):
    data = TEXT.replace("\n", end).encode(encoding)
    for stream in (io.BytesIO(data), io.BufferedReader(io.BytesIO(data), 16)):
        assert [
            line.replace(b"\r\n", b"\n") for line in lines_of(stream)
        ] == TEXT.encode().splitlines(keepends=True)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_the_users_encoding_may_have_a_mark(encoding):
    given = "utf-8" if encoding == "utf-8-sig" else encoding
    assert b"".join(lines_of(io.BytesIO(TEXT.encode(encoding)), encoding=given)) == TEXT.encode()
    assert list(lines_of(io.BytesIO(b"K\xe4se\n"), encoding="latin-1")) == ["Käse\n".encode()]


def test_other_bytes_are_refused_with_the_line_and_the_fix(tmp_path):
    path = tmp_path / "a.csv"
    path.write_bytes("id\r\n1\r\n2\r\nKäse\r\n".encode("latin-1"))
    with pytest.raises(
        NotText, match=r"a\.csv, line 4: the byte 0xe4 is not UTF-8; save the file as UTF-8$"
    ):
        read_text(path)
    assert read_text(path, fallback="latin-1") == "id\n1\n2\nKäse\n"
    with pytest.raises(NotText, match=r"^line 3: the byte 0xe4 is not UTF-8; use --encoding$"):
        decode_line("Käse".encode("latin-1"), "line 3", fix="use --encoding")


@pytest.mark.parametrize(
    "data",
    [b"a\nb\0c", "a\nb".encode("utf-16") + b"\0", b"\x1f\x8b\x08\0\0", b"PK\x03\x04abc"],
    ids=["nul-byte", "odd-utf16", "gzip", "zip"],
)
def test_files_that_are_not_text_are_refused_even_with_a_fallback(data):
    with pytest.raises(NotText, match=r"^file"):
        decode(data, "file", fallback="latin-1")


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
    b"a\0\n",
    b"a\0\nb\0\n",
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
