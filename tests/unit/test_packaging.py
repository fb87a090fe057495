"""What `pip install` copies."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from manual.python_names import Reference

import raftlog.types
from raftlog import extras
from raftlog.client.session import Session
from raftlog.errors import ConfigError
from raftlog.extras import needed_for

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def test_every_package_is_installed() -> None:
    settings = PROJECT["tool"]["setuptools"]
    found = {
        ".".join((name, *path.parent.relative_to(ROOT / directory).parts))
        for name, directory in settings["package-dir"].items()
        for path in (ROOT / directory).rglob("*.py")
    }
    assert set(settings["packages"]) == found


def test_the_changelog_has_this_version() -> None:
    assert f"\n## {PROJECT['project']['version']}\n" in (
        ROOT / "raftlog" / "docs/changelog.md"
    ).read_text(encoding="utf-8")


def test_a_missing_package_is_named_with_the_way_to_install_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    message = "^this command needs the package confluent-kafka; install it with: .* install "
    with pytest.raises(ConfigError, match=message), needed_for("this command"):
        import confluent_kafka  # noqa: F401


@pytest.mark.parametrize("client", ["producer", "consumer"])
def test_a_client_says_that_confluent_kafka_is_missing(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    with pytest.raises(
        ConfigError,
        match=r"^(sending|reading) records needs the package confluent-kafka; install it with: ",
    ):
        getattr(Session(bootstrap_servers="127.0.0.1:1"), client)()


def test_programs_can_import_every_type_that_admin_takes_or_returns() -> None:
    reference = Reference(("raftlog.",), described=set())
    list(reference.with_their_types([raftlog.Admin]))
    classes = {
        kind.__name__: kind
        for kind in reference.described
        if kind is not raftlog.Admin and not issubclass(kind, Exception)
    }
    assert set(raftlog.types.__all__) == {*classes, *reference.aliases}
    assert {name: getattr(raftlog.types, name) for name in classes} == classes


def test_completion_offers_the_public_names() -> None:
    assert set(raftlog.__all__) <= set(dir(raftlog))


@pytest.mark.parametrize("module", extras.MODULES["registry"])
def test_the_registry_misses_a_package_at_its_start(
    module: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    extras.require("--registry", extra="registry")
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(ConfigError, match=r"^--registry needs the package "):
        extras.require("--registry", extra="registry")


def test_the_command_installs_from_the_source_tree_or_names_the_packages(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert shlex.split(extras.install_command("registry", "avro"))[-2:] == [
        "--editable",
        f"{ROOT}[registry]",
    ]
    monkeypatch.setattr(
        extras, "__file__", str(tmp_path / "site-packages" / "raftlog" / "extras.py")
    )
    words = shlex.split(extras.install_command("all", "avro"))
    assert sys.executable in words
    assert not any(word.startswith("raftlog") for word in words)
    assert {"uvloop", "jinja2", "cryptography"} <= {word.partition(">")[0] for word in words}


def test_nothing_advises_to_install_raftlog_from_an_index() -> None:
    files = [
        ROOT / "README.md",
        *(
            path
            for folder in ("raftlog", "cli")
            for end in ("py", "md", "html")
            for path in (ROOT / folder).rglob(f"*.{end}")
        ),
    ]
    # `raftlog[all] @ git+…` names a repository, not an index.
    advice = re.compile(r"""pip install (-\S+ )*["']?raftlog\b(?!(\[[\w,]+\])? @ git\+)""")
    assert [path for path in files if advice.search(path.read_text(encoding="utf-8"))] == []


def test_the_entry_point_runs_commands_with_the_garbage_collector_on() -> None:
    program = (
        "import atexit, gc, raftlog_cli.__main__ as start; atexit.register(lambda: "
        "print(gc.isenabled())); start.main()"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program, "--version"], capture_output=True, text=True, check=True
    )
    assert ended.stdout.split()[-1] == "True"
