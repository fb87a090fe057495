"""The build backend: setuptools, with the commit and the small build of the compiled modules.

pyproject.toml names this module and its commands, and only a build imports it. raftlog's
dependencies are not installed then.

If the small build can't be made, the wheel is pure, and nodes run the source.
"""

from __future__ import annotations

import shutil
import sys
import sysconfig
import tomllib
from pathlib import Path
from typing import Any, Final

from setuptools import build_meta
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

from raftlog.base import compiled
from raftlog.base.version import COMMIT, COMMIT_FILE
from raftlog.compile import CompileError, build, missing_tools, ship_small_build

# Where mypy's own dependencies have wheels. Elsewhere, asking for it could fail the installation.
_HAS_MYPY: Final = (
    "platform_python_implementation == 'CPython' and python_version < '3.16' "
    "and (sys_platform == 'linux' or sys_platform == 'darwin') "
    "and (platform_machine == 'x86_64' or platform_machine == 'aarch64' "
    "or platform_machine == 'arm64')"
)

# The hooks of PEP 517 and PEP 660.
build_editable: Final = build_meta.build_editable
build_sdist: Final = build_meta.build_sdist
build_wheel: Final = build_meta.build_wheel
get_requires_for_build_sdist: Final = build_meta.get_requires_for_build_sdist
prepare_metadata_for_build_editable: Final = build_meta.prepare_metadata_for_build_editable
prepare_metadata_for_build_wheel: Final = build_meta.prepare_metadata_for_build_wheel


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    """Ask for the packages of the extra `compile`, but only if there is a C compiler."""
    is_free_threaded = sysconfig.get_config_var("Py_GIL_DISABLED")
    if compiled.is_turned_off() or missing_tools() or is_free_threaded:
        return []
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    return [f"{each}; {_HAS_MYPY}" for each in project["optional-dependencies"]["compile"]]


get_requires_for_build_editable: Final = get_requires_for_build_wheel


class BuildWithCommit(build_py):  # type: ignore[misc]
    """Collects the files of a wheel, and adds the commit and the small build."""

    def run(self) -> None:
        self._remove_earlier_build()
        super().run()
        # An editable installation runs from the source tree, whose commit changes.
        if not self.editable_mode:
            _write_commit(Path(self.build_lib, "raftlog"))
        if not compiled.is_turned_off():
            self._add_small_build()

    def _add_small_build(self) -> None:
        try:
            if self.editable_mode:
                build(compiled.home(), is_small=True)
            else:
                ship_small_build(Path(self.build_lib, "raftlog"))
        except (CompileError, OSError) as error:
            print(f"warning: nodes will run the source, because {error}", file=sys.stderr)

    def _remove_earlier_build(self) -> None:
        """Remove the files of other commits, which `pip install .` leaves in the folder `build`.

        setuptools would put them into the wheel: those that the source lacks, and those that are
        newer than their source.
        """
        for package, source in self.package_dir.items():
            built = Path(self.build_lib, package)
            if built.is_dir() and not built.samefile(source):
                shutil.rmtree(built)


class TaggedWheel(bdist_wheel):  # type: ignore[misc]
    """Writes a wheel. If it has binaries, its name says for which platform and Python they are."""

    def get_tag(self) -> Any:
        if self.bdist_dir and Path(self.bdist_dir, "raftlog", compiled.SHIPPED).is_dir():
            self.root_is_pure = False
        return super().get_tag()


class SourceWithCommit(sdist):  # type: ignore[misc]
    """Collects the files of a source distribution, and adds the commit."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        _write_commit(Path(base_dir, "raftlog"))


def _write_commit(package: Path) -> None:
    path = package / COMMIT_FILE
    path.unlink(missing_ok=True)  # It may be a hard link to the file in the source tree.
    path.write_text(f"{COMMIT or 'unknown'}\n", encoding="utf-8")
