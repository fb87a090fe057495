"""Clusters and nodes whose paths have commas, backslashes, quotes or other alphabets."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftlog_cli.main import run

from raftlog.base.config.loading import load
from raftlog.base.config.types import text_of
from raftlog.base.text.lists import join_list, split_paths
from raftlog.base.text.properties import in_ascii, parse_properties
from raftlog.ops.local.files.moved_paths import correct_paths_of_node
from raftlog.ops.local.files.node_files import (
    config_of,
    edit_properties,
    log_directories,
    read_properties,
)
from raftlog.ops.local.up.cluster_files import prepare_cluster
from raftlog.ops.local.up.up_options import UpOptions

NAMES = ("plain", "Smith, Anna", r"C\new\users", 'Ünï 茶 "x", $y %z [a]#!=:;\' ')
NODE = "node.id=1\ncontroller.quorum.voters=1@h:2\nlisteners=PLAINTEXT://h:1,CONTROLLER://h:2\n"


@given(st.lists(st.text('ab ,"\\').map(lambda text: f"/{text}/"), max_size=4))
def test_a_list_of_paths_is_read_as_it_was_written(paths: list[str]) -> None:
    assert split_paths(join_list(paths)) == paths


@pytest.mark.parametrize(
    "text",
    ["/a,/b", " /a , /b ,", "D:\\,E:\\", '"/a","/b"', '/a",/b"', '"/a,/b', '"/a,/b"/c', "", ",, ,"],
)
def test_lists_of_earlier_releases_keep_their_meaning(text: str) -> None:
    assert split_paths(text) == [part.strip() for part in text.split(",") if part.strip()]


def test_a_path_with_a_comma_among_several_disks() -> None:
    settings = load(NODE + 'log.dirs=/a, "/b, c"\ncordoned.log.dirs="/b, c"')
    assert settings.log_dirs == ("/a", "/b, c")
    assert settings.is_cordoned("/b, c")
    assert text_of(settings.log_dirs) == '/a,"/b, c"'
    assert log_directories({"log.dir": "/b, c"}) == [
        Path(load(NODE + "log.dir=/b, c").data_directory)
    ]


def test_files_for_java_have_escapes_for_other_scripts() -> None:
    text = "# Größe\nlog.dirs=/茶/\\\\ü/🙂\n"
    assert in_ascii(text).partition("\n")[2].isascii()
    assert parse_properties(in_ascii(text)) == parse_properties(text)


@pytest.mark.parametrize(("first", "second"), list(zip(NAMES, (*NAMES[1:], NAMES[0]), strict=True)))
@pytest.mark.parametrize("how", [shutil.copytree, shutil.move])
def test_a_cluster_is_cloned_or_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str, second: str, how: object
) -> None:
    monkeypatch.setattr("raftlog.ops.local.up.cluster_files.check_port", lambda *_: None)
    old = tmp_path / first
    new = tmp_path / second
    prepare_cluster(UpOptions(directory=old, nodes=1, secure=True), warn=pytest.fail)
    (old / ".up.first").unlink()
    outside = tmp_path / f"{first}, more"
    edit_properties(
        config_of(old, 1),
        {
            "log.dirs": join_list([old / "node-1" / "data", old / "disk"]),
            "ssl.keystore.location": str(outside),
        },
    )
    assert callable(how)
    how(old, new)
    prepare_cluster(UpOptions(directory=new, nodes=2), warn=pytest.fail)
    one, two = (load(config_of(new, number).read_text(encoding="utf-8")) for number in (1, 2))
    assert one.log_dirs == (str(new / "node-1" / "data"), str(new / "disk"))
    assert two.log_dirs == (str(new / "node-2" / "data"),)
    assert one.ssl_keystore_location == str(outside)
    assert (
        one.ssl_truststore_location
        == read_properties(new / "security" / "app.conf")["ssl.ca.location"]
        == str(new / "security" / "ca.pem")
    )


@pytest.mark.parametrize("name", NAMES[1:])
def test_a_single_node_is_cloned(tmp_path: Path, name: str) -> None:
    old = tmp_path / name / "old"
    new = tmp_path / name / "new"
    assert (
        run(["quorum", "init", "--node-id", "1", "--voters", "1@127.0.0.1:9093", "--dir", str(old)])
        == 0
    )
    shutil.copytree(old, new)
    correct_paths_of_node(new / "server.properties")
    assert log_directories(read_properties(new / "server.properties")) == [new / "data"]
    assert [path.name for path in tmp_path.iterdir()] == [name]


@pytest.mark.parametrize("name", ["two\nlines", "latin-\udcfc"])
def test_a_path_that_no_file_can_name_is_refused(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                "1@127.0.0.1:9093",
                "--dir",
                str(tmp_path / name),
            ]
        )
        == 1
    )
    assert "has a line break, or is not UTF-8" in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


def test_files_of_the_user_do_not_stop_a_moved_node(tmp_path: Path) -> None:
    old = tmp_path / "old"
    new = tmp_path / "new"
    assert (
        run(["quorum", "init", "--node-id", "1", "--voters", "1@127.0.0.1:9093", "--dir", str(old)])
        == 0
    )
    jaas = 'KafkaClient {\n  Module required\n  keyTab="%s/security/a.keytab";\n};\n'
    binary = bytes(range(256))
    (old / "security").mkdir(exist_ok=True)
    (old / "security" / "jaas.conf").write_text(jaas % old)
    (old / "security" / "binary.conf").write_bytes(binary)
    old.rename(new)
    correct_paths_of_node(new / "server.properties")
    assert log_directories(read_properties(new / "server.properties")) == [new / "data"]
    assert (new / "security" / "jaas.conf").read_text() == jaas % new
    assert (new / "security" / "binary.conf").read_bytes() == binary
