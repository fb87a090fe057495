"""Which compiled modules a node uses, and what happens if they can't be built.

`scripts/compiled` runs tests on a real build.
"""

from __future__ import annotations

import ast
import contextlib
import importlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
from functools import partial
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import module_from_spec
from typing import Any

import pytest

from raftlog import compile as compiling
from raftlog.base import compiled
from raftlog.base.protocol import record_fields
from raftlog.base.system import memory, processes
from raftlog.ops.local.up.background_build import BackgroundBuild
from tests.waiting import eventually


@pytest.fixture
def home(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> pathlib.Path:
    """The directory of the builds. The only module to compile is one that is never imported."""
    monkeypatch.setenv(compiled.VARIABLE, str(tmp_path / "home"))
    monkeypatch.setattr(compiled, "MODULES", ("raftlog.hot",))
    monkeypatch.setattr(compiled, "SMALL_MODULES", ("raftlog.hottest",))
    monkeypatch.setattr(compiled, "SHARED_LIBRARY", "shared")
    monkeypatch.setattr(compiling, "missing_tools", lambda: None)
    monkeypatch.setattr(compiled, "module_from_spec", lambda spec: None)
    monkeypatch.setattr(
        sys,
        "meta_path",
        [finder for finder in sys.meta_path if not isinstance(finder, compiled._Finder)],
    )
    return tmp_path / "home"


def pretend_build(
    directory: pathlib.Path, names: tuple[str, ...] = ("raftlog/hot", "shared")
) -> None:
    (directory / "raftlog").mkdir(parents=True)
    for name in names:
        (directory / f"{name}{EXTENSION_SUFFIXES[0]}").write_text(name)
    (directory / compiled.CHECKSUMS).write_bytes(compiled.checksums(directory))


def test_only_a_complete_build_of_this_source_is_used(home: pathlib.Path) -> None:
    assert not compiled.use()
    pretend_build(home / f"raftlog-{'0' * 20}")
    assert not compiled.use()
    current = home / compiled.build_name()
    pretend_build(current, ("raftlog/hot",))
    assert not compiled.use()
    assert not compiled.is_used()
    shutil.rmtree(current)
    pretend_build(current)
    assert compiled.use()
    assert compiled.is_used()
    spec = sys.meta_path[0].find_spec("raftlog.hot", None)
    assert spec is not None
    assert spec.origin == str(current / "raftlog" / f"hot{EXTENSION_SUFFIXES[0]}")
    assert sys.meta_path[0].find_spec("raftlog.cold", None) is None


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda path: path.write_text("sh"), id="overwritten-file"),
        pytest.param(pathlib.Path.unlink, id="removed-file"),
        pytest.param(lambda path: shutil.rmtree(path.parent / "raftlog"), id="removed-package"),
    ],
)
def test_a_damaged_build_is_not_used_and_is_built_again(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch, damage: Any
) -> None:
    pretend_build(home / (name := compiled.build_name()))
    damage(home / name / f"shared{EXTENSION_SUFFIXES[0]}")
    assert compiled.is_expected()
    assert not compiled.use()
    monkeypatch.setattr(compiling, "find_spec", lambda name: name)
    monkeypatch.setattr(
        compiling,
        "_build_copy",
        lambda _package, work, _is_small: pretend_build(work / name) or work / name,
    )
    compiling.build(home)
    assert compiled.use()


def test_a_directory_that_can_not_be_used_is_a_reason_to_warn_only_if_it_was_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(compiled, "MODULES", ("raftlog.hot",))
    monkeypatch.setenv(compiled.VARIABLE, "x" * 300)
    assert compiled.is_expected()
    assert not compiled.use()
    monkeypatch.delenv(compiled.VARIABLE)
    monkeypatch.setattr(compiled, "PACKAGE", pathlib.Path("x" * 300))
    assert not compiled.is_expected()
    assert not compiled.use()


@pytest.mark.skipif(sys.platform == "win32", reason="a symbolic link needs a privilege")
def test_a_node_runs_the_source_if_a_file_of_it_can_not_be_read(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_build(home / compiled.build_name(home.parent))
    (home.parent / ".#ids.py").symlink_to("nowhere")  # The lock of an editor.
    monkeypatch.setattr(compiled, "build_name", partial(compiled.build_name, home.parent))
    assert not compiled.use()


def test_a_missing_compiler_is_named(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CC", "no-such-compiler -O2")
    with pytest.raises(compiling.CompileError, match="needs a C compiler"):
        compiling.build(tmp_path)


def test_in_another_source_tree_the_command_is_for_the_installed_package(
    tmp_path: pathlib.Path,
) -> None:
    (tmp_path / "raftlog").mkdir()
    shutil.copy(compiling.__file__, tmp_path / "raftlog")
    (tmp_path / "raftlog" / "__init__.py").write_text(f"__path__.append({str(compiled.PACKAGE)!r})")
    base = tmp_path / "raftlog" / "base"
    base.mkdir()
    (base / "__init__.py").write_text(f"__path__.append({str(compiled.PACKAGE / 'base')!r})")
    # It can't remove anything.
    (base / "compiled.py").write_text("import pathlib; PACKAGE = pathlib.Path(__file__).parents[1]")
    pretend_build(old := tmp_path / "home" / f"raftlog-{'0' * 20}")
    variables = {**os.environ, compiled.VARIABLE: str(old.parent)}
    subprocess.run(
        [sys.executable, "-m", "raftlog.compile", "--remove"],
        cwd=tmp_path,
        env=variables,
        check=True,
    )
    assert not old.exists()


@pytest.mark.parametrize("case", ["fits", "damaged", "foreign", "switched off"])
def test_the_build_of_a_wheel_is_used_only_if_it_can_be_loaded(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    monkeypatch.setattr(compiled, "PACKAGE", home.with_name("package"))
    if case != "switched off":
        monkeypatch.delenv(compiled.VARIABLE)
    pretend_build(build := compiled.shipped_build(compiled.PACKAGE))
    if case == "foreign":  # The system can't load the pretended binaries.
        monkeypatch.setattr(compiled, "module_from_spec", module_from_spec)
    if case == "damaged":
        (build / f"shared{EXTENSION_SUFFIXES[0]}").write_text("sh")
    monkeypatch.setattr(sys, "version", "another patch release")
    assert compiled.is_expected()
    assert compiled.use() == (case == "fits")
    assert compiled.used_build() == (build if case == "fits" else None)


def test_a_build_that_the_system_can_not_load_is_not_used(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_build(home / compiled.build_name())
    monkeypatch.setattr(compiled, "module_from_spec", module_from_spec)
    assert not compiled.use()


def test_source_and_binaries_are_never_mixed(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_build(home / compiled.build_name())
    monkeypatch.setitem(sys.modules, "raftlog.hot", sys)
    assert not compiled.use()


def test_each_change_of_the_source_or_of_python_needs_another_build(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "inner").mkdir()
    names = [compiled.build_name(tmp_path)]
    for text in ("LIMIT = 1", "LIMIT = 2"):
        (tmp_path / "inner" / "constants.py").write_text(text)
        names.append(compiled.build_name(tmp_path))
    monkeypatch.setattr(sys, "version", "3.99")
    assert len({*names, compiled.build_name(tmp_path)}) == 4


def test_the_copy_of_the_source_in_a_build_does_not_count(tmp_path: pathlib.Path) -> None:
    before = compiled.build_name(tmp_path)
    (copy := tmp_path / compiled.DEFAULT_HOME / "building-killed" / "raftlog").mkdir(parents=True)
    (copy / "ids.py").touch()
    assert compiled.build_name(tmp_path) == before


def test_a_build_removes_what_a_killed_one_has_left_but_not_a_running_one(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("building-killed", "building-running"):
        pretend_build(home / name)
    os.utime(home / "building-killed", (0, 0))
    monkeypatch.setattr(compiling, "find_spec", lambda name: name)
    monkeypatch.setattr(
        compiling,
        "_build_copy",
        lambda _package, work, _is_small: pretend_build(work / "new") or work / "new",
    )
    compiling.build(home)
    assert sorted(path.name for path in home.iterdir()) == ["building-running", "new"]


@pytest.mark.parametrize(
    "command",
    [
        "raftlog_cli start -c FILE",
        "raftlog_cli --json start -c FILE",
        "raftlog.node.server -c FILE",
        "raftlog.node.server.supervised FILE LOG",
    ],
)
def test_each_process_of_a_node_looks_for_a_build_before_it_imports_the_source(
    command: str, tmp_path: pathlib.Path
) -> None:
    program = """
import os, runpy, sys
from raftlog.base import compiled
compiled.use = lambda: os._exit(43 if sys.modules.keys() & set(compiled.MODULES) else 42)
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""
    assert (
        subprocess.run(
            [sys.executable, "-c", program, *command.split()],
            cwd=tmp_path,
            capture_output=True,
            check=False,
        ).returncode
        == 42
    )


def test_readers_take_only_an_intact_build_of_their_modules_source(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compiled, "_load_binary_of", lambda _module, build: build)
    assert compiled.standalone() is record_fields
    source = pathlib.Path(record_fields.__file__).read_bytes()
    builds = [home / f"raftlog-{number:020}" for number in range(4)]
    for build in builds:
        pretend_build(build)
    (builds[1] / compiled.STANDALONE_SOURCE).write_bytes(source + b"#")
    (builds[2] / compiled.STANDALONE_SOURCE).write_bytes(source)
    (builds[2] / f"shared{EXTENSION_SUFFIXES[0]}").write_text("sh")
    assert compiled.standalone() is record_fields
    (builds[3] / compiled.STANDALONE_SOURCE).write_bytes(source)
    assert compiled.standalone() == builds[3]


def test_readers_load_no_other_binary_and_outlast_the_removal_of_their_build(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = home / f"raftlog-{'0' * 20}"
    pretend_build(build, ("raftlog/hot", "raftlog/formerly_hot", "shared"))
    shutil.copyfile(record_fields.__file__, build / compiled.STANDALONE_SOURCE)
    loaded = []

    def load(spec):
        loaded.append(spec.name)
        shutil.rmtree(build)

    monkeypatch.setattr(compiled, "module_from_spec", load)
    assert compiled.standalone() is record_fields
    assert loaded == ["shared"]


def test_the_module_of_the_readers_imports_nothing_from_raftlog() -> None:
    """Otherwise its binary could rely on source that has changed, or on one that is not loaded."""
    assert record_fields.__name__ == compiled.STANDALONE_MODULE
    tree = ast.parse(pathlib.Path(record_fields.__file__).read_bytes())
    imports = [each for each in ast.walk(tree) if isinstance(each, ast.Import | ast.ImportFrom)]
    assert [each.module for each in imports] == ["__future__", "typing"]


def test_a_failed_build_gives_one_line_and_leaves_nothing(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(compiling, "find_spec", lambda name: name)
    monkeypatch.setattr(
        compiling, "_SETUP", "print('running'); raise SystemExit('error: command cc failed')"
    )
    monkeypatch.setattr(sys, "argv", ["compile"])
    assert compiling.main() == 1
    assert capsys.readouterr().err == "error: compiling failed: error: command cc failed\n"
    assert not any(home.iterdir())


def test_only_builds_are_removed(home: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_build(home / f"raftlog-{'0' * 20}")
    pretend_build(home / "building-killed")
    (home / "raftlog-data").mkdir()
    monkeypatch.setattr(sys, "argv", ["compile", "--remove"])
    assert compiling.main() == 0
    assert [path.name for path in home.iterdir()] == ["raftlog-data"]


def test_compiled_classes_allow_the_subclasses_that_they_have() -> None:
    """Otherwise a compiled node can't make objects of these subclasses."""
    paths = {compiled.PACKAGE.parent / f"{name.replace('.', '/')}.py" for name in compiled.MODULES}
    closed = {
        each.name
        for path in paths
        for each in ast.parse(path.read_bytes()).body
        if isinstance(each, ast.ClassDef)
        and "allow_interpreted_subclasses=True"
        not in "".join(map(ast.unparse, each.decorator_list))
        and not {"Protocol", "RaftlogError"} & set(map(ast.unparse, each.bases))
    }
    for path in set(compiled.PACKAGE.rglob("*.py")) - paths:
        for line in path.read_text(encoding="utf-8").splitlines():
            if line.startswith("class "):
                bases = line.partition("(")[2].partition(")")[0].split(", ")
                # Several modules have classes of the same name, so look up which one is meant.
                for name in closed.intersection(base.partition("[")[0] for base in bases):
                    parts = path.relative_to(compiled.PACKAGE.parent).with_suffix("").parts
                    module = importlib.import_module(".".join(parts).removesuffix(".__init__"))
                    origin = getattr(module, name).__module__
                    assert origin not in compiled.MODULES, f"{path}: {line}"


def test_compiled_code_does_not_wait_while_it_handles_an_exception() -> None:
    """mypyc leaves that exception in the thread's state, where all other tasks would see it."""
    waits = (ast.Await, ast.AsyncWith, ast.AsyncFor)
    found = []
    for name in compiled.MODULES:
        path = compiled.PACKAGE.parent / f"{name.replace('.', '/')}.py"
        for statement in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(statement, ast.Try):
                for block in (*statement.handlers, *statement.finalbody):
                    lines = [each.lineno for each in ast.walk(block) if isinstance(each, waits)]
                    found += [f"{name}:{line}" for line in lines]
    assert not found


def test_a_binary_that_is_too_large_to_read_is_damaged(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def checksums(build: pathlib.Path) -> bytes:
        raise MemoryError

    pretend_build(home / "build")
    monkeypatch.setattr(compiled, "checksums", checksums)
    assert not compiled.is_whole(home / "build")


@pytest.mark.parametrize("arguments", [[], ["--remove"]])
def test_the_command_says_that_nodes_use_the_build_of_a_wheel(
    home: pathlib.Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
) -> None:
    monkeypatch.setattr(compiled, "PACKAGE", home.with_name("package"))
    monkeypatch.delenv(compiled.VARIABLE)
    monkeypatch.setattr(compiling, "missing_tools", lambda: "there is no compiler")
    pretend_build(compiled.shipped_build(compiled.PACKAGE))
    monkeypatch.setattr(sys, "argv", ["compile", *arguments])
    assert compiling.main() == 0
    assert "use the compiled modules of the installed wheel" in capsys.readouterr().out


def pretend_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    def build_copy(_package: pathlib.Path, work: pathlib.Path, is_small: bool) -> pathlib.Path:
        built = work / compiled.build_name()
        if is_small:
            pretend_build(compiled.small(built), ("raftlog/hottest", "shared"))
            return compiled.small(built)
        pretend_build(built)
        return built

    monkeypatch.setattr(compiling, "find_spec", lambda name: name)
    monkeypatch.setattr(compiling, "_build_copy", build_copy)


def test_the_small_build_is_used_until_there_is_a_full_one(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_compiler(monkeypatch)
    assert compiled.running_code() == "source"
    small = compiling.build(home, is_small=True)
    assert compiled.use()
    assert compiled.running_code() == "partly compiled"
    full = compiling.build(home)
    assert compiled.builds(home) == [full, small]
    assert compiled.use()
    assert compiled.running_code() == "compiled"
    (full / f"shared{EXTENSION_SUFFIXES[0]}").write_text("sh")
    assert compiled.find_build() == small


def test_the_small_build_of_a_wheel_does_not_replace_the_full_one(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_compiler(monkeypatch)
    monkeypatch.setattr(compiled, "PACKAGE", home.with_name("package"))
    monkeypatch.delenv(compiled.VARIABLE)
    compiling.ship_small_build(compiled.PACKAGE)
    assert compiled.find_build() == compiled.small(compiled.shipped_build(compiled.PACKAGE))
    monkeypatch.setattr(sys, "argv", ["compile"])
    assert compiling.main() == 0
    assert compiled.find_build() == compiled.home() / compiled.build_name()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows itself keeps the binaries in use")
def test_a_build_removes_only_the_outdated_builds_that_no_node_uses(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_compiler(monkeypatch)
    built = []
    for number in range(3):
        monkeypatch.setattr(compiled, "build_name", lambda name=f"raftlog-{number:020}": name)
        built.append(compiling.build(home, is_small=True))
        if number == 0:
            assert compiled.use()
    assert compiled.builds(home) == [built[0], built[2]]


def test_the_variable_turns_compiled_code_off_without_a_warning(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compiled, "PACKAGE", home.with_name("package"))
    pretend_build(compiled.shipped_build(compiled.PACKAGE))
    monkeypatch.setenv(compiled.VARIABLE, "no")
    assert not compiled.is_expected()
    assert not compiled.use()


@pytest.mark.parametrize("has_memory", [True, False])
def test_a_build_in_the_background_needs_memory(
    home: pathlib.Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    has_memory: bool,
) -> None:
    pretend_compiler(monkeypatch)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(processes, "yield_to_all_others", lambda: None)
    monkeypatch.setattr(memory, "available_bytes", lambda: 2**30 - (not has_memory))
    monkeypatch.setattr(sys, "argv", ["compile", "--background"])
    assert compiling.main() == 0
    assert bool(compiled.builds(home)) == has_memory
    assert ("next start" if has_memory else "less than 1 GiB") in capsys.readouterr().out


def test_available_memory_is_the_least_of_the_machine_and_the_cgroups(
    tmp_path: pathlib.Path,
) -> None:
    def write(name: str, text: str) -> None:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    write("proc/meminfo", "MemFree:  1 kB\nMemAvailable:   900 kB\n")
    write("proc/self/cgroup", "4:memory:/old\n0::/slice/unit\n")
    write("sys/fs/cgroup/slice/unit/memory.max", "max\n")
    assert memory.available_bytes(tmp_path) == 900 * 1024
    write("sys/fs/cgroup/slice/memory.max", "5000\n")
    write("sys/fs/cgroup/slice/memory.stat", "anon_thp 7\nanon 1000\nfile 3000\n")
    assert memory.available_bytes(tmp_path) == 4000
    write("sys/fs/cgroup/memory/old/memory.limit_in_bytes", "3000\n")
    write("sys/fs/cgroup/memory/old/memory.stat", "total_rss 500\n")
    assert memory.available_bytes(tmp_path) == 2500


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="it reads the priority on Linux")
def test_a_build_in_the_background_yields_and_ends_with_all_its_processes(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import psutil

    # This stands in for mypyc, and has a child like its compiler.
    (tmp_path / "mypyc").mkdir()
    (tmp_path / "mypyc" / "__init__.py").write_text("import os; os.system('exec sleep 600')")
    (tmp_path / "setuptools.py").touch()
    (tmp_path / "sitecustomize.py").write_text(
        "from raftlog.base.system import memory; memory.available_bytes = lambda: 2**40"
    )
    if problem := compiling.missing_tools():
        pytest.skip(problem)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv(compiled.VARIABLE, str(tmp_path / "home"))
    build = BackgroundBuild()
    try:
        process = psutil.Process(build._process.pid)
        eventually(lambda: "sleep" in [each.name() for each in process.children(recursive=True)])
        descendants = process.children(recursive=True)
        assert {each.nice() for each in descendants} == {19}
    finally:
        build.close()
    eventually(lambda: not process.is_running())
    assert not any((tmp_path / "home").iterdir())

    def has_ended(each: psutil.Process) -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):
            return each.status() == psutil.STATUS_ZOMBIE
        return True

    eventually(lambda: all(map(has_ended, descendants)))
