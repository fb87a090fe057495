"""Commands for setuptools that write the commit into wheels and source distributions.

pyproject.toml names them, and only a build imports this module.
"""

from __future__ import annotations

import runpy
import shutil
from pathlib import Path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist


class BuildWithCommit(build_py):  # type: ignore[misc]
    """Collects the files of a wheel, and adds the commit."""

    def run(self) -> None:
        self._remove_earlier_build()
        super().run()
        # An editable installation runs from the source tree, whose commit changes.
        if not self.editable_mode:
            _write_commit(Path(self.build_lib, "raftlog"))

    def _remove_earlier_build(self) -> None:
        """Remove the files of other commits, which `pip install .` leaves in the folder `build`.

        setuptools would put them into the wheel: those that the source lacks, and those that are
        newer than their source.
        """
        for package, source in self.package_dir.items():
            built = Path(self.build_lib, package)
            if built.is_dir() and not built.samefile(source):
                shutil.rmtree(built)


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
