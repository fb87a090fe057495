"""The commit is known in a clone and in all that is built from it."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from raftlog.base import compiled
from raftlog.base.version import VERSION, find_commit, release_text

ROOT = Path(__file__).parents[2]
needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")


def git(tree: Path, *arguments: str | Path) -> str:
    author = ("-c", "user.name=A", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=false")
    command = ["git", *author, *arguments]
    return subprocess.check_output(command, cwd=tree, text=True).strip()


def commit_all(tree: Path) -> str:
    git(tree, "init", "--quiet")
    git(tree, "add", ".")
    git(tree, "commit", "--quiet", "--allow-empty", "--message", "A change")
    return git(tree, "rev-parse", "HEAD")


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A source tree without git, and with only the files that decide on the commit."""
    tree = tmp_path / "tree"
    (tree / "raftlog").mkdir(parents=True)
    (tree / "cli").mkdir()
    (tree / "cli" / "__init__.py").touch()
    shutil.copy(ROOT / "pyproject.toml", tree)
    shutil.copy(ROOT / "raftlog" / ".gitattributes", tree / "raftlog")
    (tree / "raftlog" / "commit.txt").write_text("$Format:%H$\n", encoding="utf-8")
    return tree


@needs_git
@pytest.mark.parametrize(
    "command",
    [("status",), ("pack-refs", "--all"), ("checkout", "--quiet", "--detach")],
    ids=["on a branch", "packed branch", "detached head"],
)
def test_the_commit_of_a_clone(tree: Path, command: tuple[str, ...]) -> None:
    commit = commit_all(tree)
    git(tree, *command)
    assert find_commit(tree / "raftlog") == commit


@needs_git
def test_a_new_commit_overrides_the_packed_one(tree: Path) -> None:
    commit_all(tree)
    git(tree, "pack-refs", "--all")
    commit = commit_all(tree)
    assert find_commit(tree / "raftlog") == commit


@needs_git
def test_a_linked_worktree_has_its_own_commit(tree: Path, tmp_path: Path) -> None:
    commit = commit_all(tree)
    git(tree, "worktree", "add", "--quiet", tmp_path / "linked")
    commit_all(tree)
    assert find_commit(tmp_path / "linked" / "raftlog") == commit


@needs_git
def test_an_export_of_git_has_the_commit(tree: Path, tmp_path: Path) -> None:
    commit = commit_all(tree)
    git(tree, "archive", "--output", tmp_path / "export.zip", "HEAD")
    shutil.unpack_archive(tmp_path / "export.zip", tmp_path / "export")
    assert find_commit(tmp_path / "export" / "raftlog") == commit


@needs_git
def test_the_commit_of_another_project_is_not_taken(tree: Path) -> None:
    shutil.rmtree(tree / "cli")
    commit_all(tree)
    assert find_commit(tree / "raftlog") is None


@pytest.mark.parametrize(
    "content", [b"", b"\xff\xfe", b"gitdir: gone\n", b"\0"], ids=["empty", "binary", "gone", "NUL"]
)
def test_damaged_files_of_git_leave_the_commit_unknown(tree: Path, content: bytes) -> None:
    (tree / ".git").write_bytes(content)
    assert release_text(find_commit(tree / "raftlog")) == f"raftlog {VERSION} (commit unknown)"


def build(kind: str, source: Path, output: Path, tools: Path) -> None:
    """Call the build backend as pip does, with nothing else to import. So it can't compile."""
    program = (
        f"import sys; sys.path[:0] = ['.', {str(tools)!r}]; "
        f"from raftlog import build_hooks; build_hooks.build_{kind}({str(output)!r})"
    )
    subprocess.run([sys.executable, "-I", "-S", "-c", program], cwd=source, check=True)


def build_wheel(source: Path, output: Path, tools: Path) -> Path:
    """Build a wheel, unpack it, and return its folder `raftlog`."""
    build("wheel", source, output, tools)
    with zipfile.ZipFile(output / f"raftlog-{VERSION}-py3-none-any.whl") as wheel:
        wheel.extractall(output)
    return output / "raftlog"


@needs_git
@pytest.mark.long
def test_wheels_and_source_distributions_have_the_commit(tree: Path, tmp_path: Path) -> None:
    tools = tmp_path / "tools"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target"]
    subprocess.run([*pip, tools, "setuptools>=77"], check=True)
    # A few modules are enough here. scripts/wheel builds the whole package.
    for module in (ROOT / "raftlog").glob("*.py"):
        shutil.copy(module, tree / "raftlog")
    shutil.copytree(ROOT / "raftlog" / "base", tree / "raftlog" / "base")  # The backend imports it.
    for name in ("README.md", "LICENSE"):
        shutil.copy(ROOT / name, tree)
    shutil.copy(ROOT / ".gitignore", tree)
    assert find_commit(build_wheel(tree, tmp_path / "without git", tools)) is None

    commit = commit_all(tree)
    earlier_build = tree / "build" / "lib"
    (earlier_build / "raftlog" / "removed.py").touch()
    (earlier_build / "raftlog_cli" / "removed.py").touch()
    (earlier_build / "raftlog" / "base" / "ids.py").write_text("# Newer than its source.\n")
    compiling = tree / "raftlog" / compiled.DEFAULT_HOME / "building-now" / "raftlog"
    compiling.mkdir(parents=True)
    (compiling / "removed.py").touch()
    package = build_wheel(tree, tmp_path / "from a clone", tools)
    assert find_commit(package) == commit
    assert list(package.parent.rglob("removed.py")) == []
    assert (package / "base" / "ids.py").read_bytes() == (
        tree / "raftlog" / "base" / "ids.py"
    ).read_bytes()

    build("sdist", tree, tree / "dist", tools)
    assert git(tree, "status", "--porcelain") == ""
    shutil.unpack_archive(tree / "dist" / f"raftlog-{VERSION}.tar.gz", tmp_path)
    sdist = tmp_path / f"raftlog-{VERSION}"
    assert find_commit(build_wheel(sdist, tmp_path / "from an sdist", tools)) == commit
