"""Compiles the small C programs of the scripts. They need Linux, and a compiler for C23."""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from raftlog.clients.connection.errors import ClientError


class NoCompiler(ClientError):
    """A program in C can't be built on this machine."""


@functools.cache
def compiled(source: Path, *options: str) -> Path:
    """Compile a file once, and return the path of the result. Raises NoCompiler."""
    compiler = os.environ.get("CC") or "cc"
    if shutil.which(compiler) is None:
        raise NoCompiler(f"{source.name} needs a compiler, and {compiler} is not on the PATH")
    path = Path(tempfile.mkdtemp(prefix="raftlog-compiled-"), source.stem)
    atexit.register(shutil.rmtree, path.parent, ignore_errors=True)
    command = [compiler, "-std=gnu23", "-O2", "-o", path, source, *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        problem = next(
            (line for line in done.stderr.splitlines() if "error" in line), f"{compiler} failed"
        )
        raise NoCompiler(
            f"{source.name} needs Linux and a compiler for C23, "
            f"and can't be compiled here: {problem}"
        )
    return path
