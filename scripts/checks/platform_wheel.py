"""Make a wheel for this platform and Python, by adding the compiled modules to the pure wheel.

Usage: python -P platform_wheel.py PURE_WHEEL DIRECTORY

First install PURE_WHEEL with the extra `compile`, and the package `wheel`. The script prints the
path of the new wheel. If COMPILED_RAFTLOG has a build of the same source, that build is reused.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from raftlog.base import compiled
from raftlog.compile import CompileError, build


def platform_tag() -> str:
    """Return the tag of a wheel that runs only on this platform, with this version of Python."""
    python = f"cp{sys.version_info.major}{sys.version_info.minor}"
    abi = python + getattr(sys, "abiflags", "")
    return f"{python}-{abi}-{sysconfig.get_platform().replace('-', '_').replace('.', '_')}"


def make(pure_wheel: Path, directory: Path) -> Path:
    """Write the wheel into `directory`. Raises CompileError."""
    with tempfile.TemporaryDirectory() as work:
        _run_wheel("unpack", "--dest", work, pure_wheel)
        (root,) = Path(work).iterdir()
        package = root / "raftlog"
        if compiled.build_name(package) != compiled.build_name():
            raise CompileError(f"{pure_wheel} is not the raftlog that this Python has")
        shutil.copytree(build(compiled.home()), compiled.shipped_build(package))

        (description,) = root.glob("*.dist-info/WHEEL")
        text = description.read_text(encoding="utf-8")
        text = text.replace("Root-Is-Purelib: true", "Root-Is-Purelib: false")
        text = text.replace("Tag: py3-none-any", f"Tag: {platform_tag()}")
        description.write_text(text, encoding="utf-8")
        directory.mkdir(parents=True, exist_ok=True)
        _run_wheel("pack", "--dest-dir", directory, root)
        return directory / f"{root.name}-{platform_tag()}.whl"


def _run_wheel(*arguments: str | Path) -> None:
    subprocess.run(
        [sys.executable, "-m", "wheel", *arguments], check=True, stdout=subprocess.DEVNULL
    )


if __name__ == "__main__":
    try:
        print(make(*map(Path, sys.argv[1:])))
    except CompileError as error:
        sys.exit(f"error: {error}")
