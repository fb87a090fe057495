"""What `pip install` copies."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from manual.python_names import Reference

import raftlog.types
from raftlog.base import extras
from raftlog.base.errors import ConfigError
from raftlog.base.extras import needed_for
from raftlog.base.version import VERSION
from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.producers import open_producer

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def test_the_tests_of_the_kit_need_only_the_installed_package() -> None:
    # scripts/wheel, scripts/macos and scripts/windows copy that folder alone.
    imports_a_helper = re.compile(r"^\s*(from|import) tests\b", re.MULTILINE)
    files = (ROOT / "tests" / "kit").rglob("*.py")
    assert [path for path in files if imports_a_helper.search(path.read_text("utf-8"))] == []


def test_uv_builds_a_clone_again_after_a_new_commit() -> None:
    assert {"git": {"commit": True}} in PROJECT["tool"]["uv"]["cache-keys"]


def test_the_changelog_has_this_version() -> None:
    changelog = (ROOT / "raftlog" / "docs" / "reference" / "changelog.md").read_text(
        encoding="utf-8"
    )
    assert f"\n## {VERSION}\n" in changelog


def test_a_missing_package_is_named_with_the_way_to_install_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    message = "^this command needs the package confluent-kafka; install it with: .* install "
    with pytest.raises(ConfigError, match=message), needed_for("this command"):
        import confluent_kafka  # noqa: F401


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("", "ImportError: cannot import"),
        (r"raise TypeError('clash\nof versions')", "TypeError: clash)"),
    ],
)
def test_a_package_that_does_not_load_is_named_in_one_line(
    source: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "old_lake.py").write_text(source, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError) as refusal, needed_for("--delta", extra="delta"):
        from old_lake import Table  # noqa: F401
    sys.modules.pop("old_lake", None)
    (line,) = str(refusal.value).splitlines()
    assert line.startswith(f"--delta can't use the installed package old-lake ({reason}")
    assert line.endswith(extras.install_command("delta", "old-lake"))


def test_our_own_error_is_not_blamed_on_a_package() -> None:
    with pytest.raises(ImportError), needed_for("this command"):
        from raftlog.base.version import MISSING  # noqa: F401


@pytest.mark.parametrize("name", extras.VERSIONS_MIN)
def test_a_version_below_the_bound_is_refused(name: str) -> None:
    bound = re.search(rf"'{name}[^'>]*>=([\d.]+)", str(PROJECT["project"]))[1]
    assert extras.VERSIONS_MIN[name] == bound
    module = ModuleType(name)
    for version in (bound, "100.0.0.dev3"):
        module.__version__ = version
        extras.require_version("it", module, extra="tables")
    module.__version__ = "0.9.0"
    with pytest.raises(ConfigError, match=rf"package {name} \(0.9.0 is older than {bound}\)"):
        extras.require_version("it", module, extra="tables")


@pytest.mark.parametrize("client", ["producer", "consumer"])
def test_a_client_says_that_confluent_kafka_is_missing(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    monkeypatch.delitem(
        sys.modules, "raftlog.clients.records.librdkafka_producer.connection_watch", raising=False
    )
    session = Session(bootstrap_servers="127.0.0.1:1")
    openers = {"producer": lambda: open_producer(session, {}), "consumer": session.consumer}
    with pytest.raises(
        ConfigError,
        match=r"^(sending|reading) records needs the package confluent-kafka; install it with: ",
    ):
        openers[client]()


def test_programs_can_import_every_type_that_admin_takes_or_returns() -> None:
    reference = Reference(("raftlog.",), described=set())
    list(reference.with_their_types([raftlog.Admin]))
    classes = {
        kind.__name__: kind
        for kind in reference.described
        if kind is not raftlog.Admin and not issubclass(kind, Exception)
    }
    # The handler of `work` gets a JobRecord.
    assert set(raftlog.types.__all__) == {*classes, *reference.aliases, "JobRecord"}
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


def advice(extra: str, package: str = "confluent-kafka") -> list[str]:
    return shlex.split(extras.install_command(extra, package))


def install_from(origin: dict[str, Any], monkeypatch: pytest.MonkeyPatch, place: Path) -> None:
    """Pretend that raftlog is installed in `place`, with this `direct_url.json`."""
    monkeypatch.setattr(extras, "__file__", str(place / "raftlog" / "base" / "extras.py"))
    read_text = metadata.PathDistribution.read_text

    def read_with_origin(distribution: metadata.PathDistribution, name: str) -> str | None:
        return json.dumps(origin) if name == "direct_url.json" else read_text(distribution, name)

    monkeypatch.setattr(metadata.PathDistribution, "read_text", read_with_origin)


FROM_GIT = {"url": "https://git.example/raftlog", "vcs_info": {"vcs": "git", "commit_id": "abc"}}


def test_a_source_tree_gets_its_extra_in_place() -> None:
    assert advice("registry")[-2:] == ["--editable", f"{ROOT}[registry]"]


def test_an_extra_comes_from_the_installed_commit(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_from(FROM_GIT, monkeypatch, tmp_path)
    assert sys.executable in advice("all")
    assert advice("all")[-1] == "raftlog[all] @ git+https://git.example/raftlog@abc"


def test_an_extra_comes_from_the_wheel_until_it_is_deleted(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    wheel = tmp_path / "raftlog.whl"
    wheel.touch()
    install_from({"url": wheel.as_uri(), "archive_info": {}}, monkeypatch, tmp_path)
    assert advice("all")[-1] == f"raftlog[all] @ {wheel.as_uri()}"

    wheel.unlink()
    assert advice("all")[-2:] == ["install", "confluent-kafka"]
    assert {"jinja2", "uvicorn"} <= {word.partition(">")[0] for word in advice("console")}


def test_an_extra_does_not_come_from_a_clone_that_has_moved_on(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_from({"url": ROOT.as_uri(), "dir_info": {}}, monkeypatch, tmp_path)
    monkeypatch.setattr(extras, "find_commit", lambda _: "1" * 40)
    monkeypatch.setattr(extras, "COMMIT", "1" * 40)
    assert advice("all")[-1] == f"raftlog[all] @ {ROOT.as_uri()}"

    monkeypatch.setattr(extras, "COMMIT", "0" * 40)
    assert advice("all")[-1] == "confluent-kafka"


def test_an_extra_does_not_come_from_a_directory_of_an_unknown_commit(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_from({"url": ROOT.as_uri(), "dir_info": {}}, monkeypatch, tmp_path)
    monkeypatch.setattr(extras, "find_commit", lambda _: None)
    monkeypatch.setattr(extras, "COMMIT", None)
    assert advice("all")[-1] == "confluent-kafka"


def test_under_uvx_nothing_is_installed_into_the_cache(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_from(FROM_GIT, monkeypatch, tmp_path)
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "archive-v0" / "tool"))
    requirement = "raftlog[all,tables] @ git+https://git.example/raftlog@abc"
    assert advice("tables") == ["uvx", "--from", requirement, "raftlog", "COMMAND"]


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


@pytest.mark.parametrize(
    "origin", [{}, [], {**FROM_GIT, "vcs_info": {}}], ids=["no url", "a list", "no commit"]
)
def test_a_damaged_origin_leaves_the_package(
    origin: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_from(origin, monkeypatch, tmp_path)
    assert advice("all")[-1] == "confluent-kafka"


def test_an_origin_that_this_user_may_not_read_leaves_the_package(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    clone = tmp_path / "clone"
    install_from({"url": clone.as_uri(), "dir_info": {}}, monkeypatch, tmp_path)
    stat = Path.stat

    def refuse_the_clone(path: Path, **options: Any) -> Any:
        if path == clone:
            raise PermissionError(13, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", refuse_the_clone)
    assert advice("all")[-1] == "confluent-kafka"
