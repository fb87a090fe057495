"""Commands for setuptools that write the commit into wheels and source distributions.

pyproject.toml names them, and only a build imports this module.
"""

from __future__ import annotations

import runpy
from pathlib import Path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist


class BuildWithCommit(build_py):  # type: ignore[misc]
    """Collects the files of a wheel, and adds the commit."""

    def run(self) -> None:
        super().run()
        # An editable installation runs from the source tree, whose commit changes.
        if not self.editable_mode:
            _write_commit(Path(self.build_lib, "raftlog"))


class SourceWithCommit(sdist):  # type: ignore[misc]
    """Collects the files of a source distribution, and adds the commit."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        _write_commit(Path(base_dir, "raftlog"))


def _write_commit(package: Path) -> None:
    # The package that is being built can't be imported.
    version = runpy.run_path(str(Path(__file__).with_name("version.py")))
    path = package / version["COMMIT_FILE"]
    path.unlink(missing_ok=True)  # It may be a hard link to the file in the source tree.
    path.write_text(f"{version['COMMIT'] or 'unknown'}\n", encoding="utf-8")
