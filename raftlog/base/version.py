"""The version of raftlog, and the commit that it was built from.

An installed package has its commit in `commit.txt`. A build writes that file (see build_hooks.py),
and so does `git archive`. In a clone the file has only a placeholder, and the commit is read from
git's files: running git would slow every start, and git may not be installed.

This module imports only the standard library, because a build imports it.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

VERSION: Final = "0.9.0"
COMMIT_FILE: Final = "commit.txt"
SHOWN_DIGITS: Final = 10


def find_commit(package: Path) -> str | None:
    """Return the commit of the folder `raftlog` at this path, or None if it is unknown."""
    commit = _first_line(package / COMMIT_FILE)
    # A package may be installed inside the repository of another project.
    if not _is_hash(commit) and is_source_tree(package.parent):
        commit = _checked_out_commit(package.parent)
    return commit if _is_hash(commit) else None


def is_source_tree(directory: Path) -> bool:
    """True if pip can install raftlog from this directory."""
    return (directory / "pyproject.toml").is_file() and (directory / "cli").is_dir()


def release_text(commit: str | None) -> str:
    """Return a text such as `raftlog 0.3.0 (commit 1d87fa5f03)`."""
    shown = "unknown" if commit is None else commit[:SHOWN_DIGITS]
    return f"raftlog {VERSION} (commit {shown})"


def _checked_out_commit(tree: Path) -> str:
    """Return the commit that HEAD points to, or an empty string. See gitrepository-layout(5)."""
    git_directory = tree / ".git"
    # In a linked worktree or a submodule, `.git` is a file that names the directory.
    link = _first_line(git_directory)
    if link:
        git_directory = tree / link.removeprefix("gitdir: ")

    head = _first_line(git_directory / "HEAD")
    if not head.startswith("ref: "):
        return head
    branch = head.removeprefix("ref: ")

    # Worktrees share their branches. A branch's own file overrides its line in `packed-refs`.
    shared = git_directory / _first_line(git_directory / "commondir")
    return _first_line(shared / branch) or _packed_commit(shared, branch)


def _packed_commit(git_directory: Path, branch: str) -> str:
    for line in _lines(git_directory / "packed-refs"):
        commit, _, name = line.partition(" ")
        if name == branch:
            return commit
    return ""


def _is_hash(text: str) -> bool:
    return re.fullmatch("[0-9a-f]{40,64}", text) is not None


def _first_line(path: Path) -> str:
    return next(iter(_lines(path)), "")


def _lines(path: Path) -> list[str]:
    """Return no lines if the file can't be read: an unknown commit must not stop a node."""
    try:
        return path.read_text(encoding="utf-8").splitlines()
    except OSError, ValueError:
        return []


# Read at the import, so that a running node keeps its commit after a `git pull`.
COMMIT: Final = find_commit(Path(__file__).parents[1])
RELEASE: Final = release_text(COMMIT)
