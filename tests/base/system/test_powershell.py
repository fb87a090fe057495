"""Commands that are printed for PowerShell. If `pwsh` is on the PATH, it runs them."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftlog.base.system.shells import PowerShell
from tests.waiting import WAIT_S

SHELL = PowerShell()
WORDS = {
    r"C:\data\node-1": r"C:\data\node-1",
    "--config.file=a.yml": "--config.file=a.yml",
    "--": "--",
    "-1d": "-1d",
    "0x10": "0x10",
    "-a.b": "'-a.b'",
    "a:1,b:2": "'a:1,b:2'",
    r"C:\Anna Müller": r"'C:\Anna Müller'",
    "@all": "'@all'",
    "x;New-Item y": "'x;New-Item y'",
    "$(hostname)": "'$(hostname)'",
    "it's": "'it''s'",
    "a\u2019;b": "'a\u2019\u2019;b'",
    'say "a"': "'say \"a\"'",
    "": "''",
    "$a\n`\u201d\x1b": '"`$a`n```\u201d$([char]0x001b)"',
    "\U000e0001": '"$([char]0xdb40)$([char]0xdc01)"',
}


def test_words_are_quoted() -> None:
    assert {word: SHELL.quote(word) for word in WORDS} == WORDS


def test_a_quoted_program_gets_the_call_operator() -> None:
    assert (
        SHELL.command(r"C:\My Python\python.exe", "-m", "pip")
        == r"& 'C:\My Python\python.exe' -m pip"
    )
    assert SHELL.command(r"C:\My data") == r"'C:\My data'"


@pytest.mark.skipif(shutil.which("pwsh") is None, reason="needs PowerShell")
def test_powershell_does_what_is_meant(tmp_path: Path) -> None:
    place = tmp_path / "Anna's [1], $data"
    (place / "stray" / "inner").mkdir(parents=True)
    (place / "python").symlink_to(sys.executable)
    (place / "meta.properties").write_text("version=1\ncluster.id=old\n")
    show = (
        "import json, os, sys; print(json.dumps([os.environ.get('A'), os.environ.get('B'), "
        "*sys.argv[1:]]))"
    )
    lines = [
        SHELL.set_variable("A", place),
        SHELL.set_variable("B", "b"),
        SHELL.unset_variable("B"),
        SHELL.command(place / "python", "-c", show, *WORDS),
        SHELL.remove(place / "stray", place / "python", with_content=True),
        SHELL.write_lines(place / "partition.metadata", "version: 0", "topic_id: x"),
        SHELL.set_property("cluster.id", "new", place / "meta.properties"),
    ]
    (tmp_path / "all.ps1").write_text("\n".join(lines), encoding="utf-8-sig")
    done = subprocess.run(
        ["pwsh", "-NoProfile", "-File", "all.ps1"],
        cwd=tmp_path,
        capture_output=True,
        check=True,
        timeout=WAIT_S,
    )
    assert json.loads(done.stdout) == [str(place), None, *WORDS]
    assert {path.name: path.read_text() for path in place.iterdir()} == {
        "meta.properties": "version=1\ncluster.id=new\n",
        "partition.metadata": "version: 0\ntopic_id: x",
    }
