"""`produce` cuts no binary file into lines, and its advice for habits from other tools works."""

from __future__ import annotations

import gzip
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog import Admin, ClientError, RecordFile
from raftlog.base.text.file_kinds import kind_of
from raftlog.testing import Cluster
from tests.in_process import run_here

PNG = b"\x89PNG\r\n\x1a\n"
KCAT = """\
{"topic":"a","partition":3,"offset":0,"tstype":"create","ts":1790000000000,"broker":1,\
"headers":["h","1","h",null],"key":"k","payload":"v"}
{"topic":"a","partition":3,"offset":1,"tstype":"create","ts":1790000000001,"broker":1,\
"key":null,"payload":null}
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def topic(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    cluster.create_topic(tmp_path.name, config={"retention.ms": "-1"})
    return tmp_path.name


@pytest.mark.parametrize(
    "start",
    [PNG, b"\xff\xd8\xff\n", b"GIF89a\n\0", b"\0\0\0 ftypisom", b"%PDF-1.7", gzip.compress(PNG)],
    ids=["png", "jpeg", "gif", "mp4", "pdf", "gzip"],
)
def test_a_binary_file_is_one_record_or_none(
    cluster: Cluster, topic: str, tmp_path: Path, start: bytes
) -> None:
    file = tmp_path / "photo"
    file.write_bytes(start)
    command = ("produce", topic, "--key", "7", "--file", str(file))
    assert "--whole sends it as one record" in run_here(*command, status=1)[1]
    with Admin() as admin, pytest.raises(ClientError, match="read_bytes"):
        admin.produce(topic, RecordFile(file))
    run_here(*command, "--whole")
    (record,) = cluster.records(topic)
    assert (record.key, record.value) == (b"7", file.read_bytes())


@pytest.mark.parametrize(
    "text", ["BMW,3", "MZ,Mozambique", "GIF89a is old", "ID3\t1", "RIFF in WAVE"]
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-32"])
def test_text_may_begin_like_a_signature(text: str, encoding: str) -> None:
    assert kind_of(f"{text}\n{text}\n".encode(encoding)) is None


def test_formats_whose_signatures_are_weak() -> None:
    assert kind_of(b"\xff\xfb\x90\x64\0\0\0\0") == "an MP3 file"
    assert kind_of(b"\0\1\0\0\0\x14\1\0\0\4\0\x40FFTM") == "a font"
    assert kind_of("“NUMPY” is a library".encode("windows-1252")) is None


@pytest.mark.parametrize("option", ["--csv", "-J", "-K:", "--key-field=a", "--encoding=latin-1"])
def test_a_whole_input_has_no_lines(topic: str, option: str) -> None:
    assert "--whole excludes" in run_here("produce", topic, "--whole", option, status=2)[1]


@pytest.mark.parametrize("command", ["produce", "consume", "topics describe"])
@pytest.mark.parametrize("option", ["--topic ", "--topic=", "-t "])
def test_the_topic_is_an_argument(topic: str, command: str, option: str) -> None:
    _, errors = run_here(*f"{command} {option}{topic}".split(), status=2)
    run_here(*errors.partition(": raftlog ")[2].partition(" (see")[0].split())


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
def test_a_tab_as_the_key_separator(cluster: Cluster, topic: str) -> None:
    _, errors = run_here("produce", topic, "-K", r"\t", stdin="k\tv\n", status=1)
    word = errors.partition("give -K ")[2].split()[0]
    separator = subprocess.check_output(["bash", "-c", f"printf %s {word}"], text=True)
    run_here("produce", topic, "-K", separator, stdin="k\tv\n")
    assert [(each.key, each.value) for each in cluster.records(topic)] == [(b"k", b"v")]


def test_a_dump_of_kcat(cluster: Cluster, topic: str) -> None:
    assert "dump of kcat" in run_here("produce", topic, stdin=KCAT)[1]
    _, errors = run_here("produce", topic, "--json-lines", stdin=KCAT, status=1)
    if not shutil.which("jq"):
        pytest.skip("needs jq")
    converted = subprocess.check_output(shlex.split(errors.split("`")[1]), input=KCAT, text=True)
    run_here("produce", topic, "--json-lines", stdin=converted)
    first, second = cluster.records(topic)[2:]
    assert (first.key, first.value, list(first.headers)) == (b"k", b"v", [("h", b"1"), ("h", None)])
    assert (second.key, second.value, second.timestamp) == (None, None, 1790000000001)
