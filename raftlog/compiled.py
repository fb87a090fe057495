"""Lets a node use compiled versions of the modules on the request path.

The compiled modules are optional. compile.py builds them.

A node never runs binaries that were built from other source. The binaries are not on Python's
import path, and the name of their directory is a hash of the source and the Python version. Only
a node's process looks there, by calling `use`. Tools and the test kit always run the source.
"""

from __future__ import annotations

import hashlib
import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from typing import TYPE_CHECKING, Final
from zlib import crc32

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr
else:

    def mypyc_attr(**_):
        """Return a decorator that does nothing.

        Only mypyc reads the arguments. With this stub, a node runs without `mypy_extensions`.
        """
        return lambda decorated: decorated


PACKAGE: Final = Path(__file__).parent
# The environment variable that names another directory for the builds. It does not begin with
# RAFTLOG_, because nodes read such variables as settings.
VARIABLE: Final = "COMPILED_RAFTLOG"
CHECKSUMS: Final = "checksums"  # A file in each build.
# The modules to compile. A class in one of them needs
# `@mypyc_attr(allow_interpreted_subclasses=True)` if a module outside this list subclasses it.
MODULES: Final = (
    "raftlog.broker.replication.leader.fetch_requests",
    "raftlog.broker.replication.leader.fetch_service",
    "raftlog.broker.replication.joint_appends",
    "raftlog.broker.replication.partitions.partition",
    "raftlog.broker.replication.partitions.purgatory",
    "raftlog.core.log.intake",
    "raftlog.core.log.producers",
    "raftlog.core.replication.leader",
    "raftlog.network.connection",
    "raftlog.network.file_transport",
    "raftlog.network.frame_connection",
    "raftlog.network.latencies",
    "raftlog.protocol.batches",
    "raftlog.protocol.fetch",
    "raftlog.protocol.frames",
    "raftlog.protocol.produce",
    "raftlog.server.apis.produce_fast_path",
    "raftlog.server.apis.produce_returning_clients",
    "raftlog.storage.log.appending",
    "raftlog.storage.segments.indexes",
    "raftlog.storage.log.log_state",
    "raftlog.storage.segments.segment",
    "raftlog.storage.segments.segment_checks",
    "raftlog.storage.segments.segment_files",
    "raftlog.storage.segments.log_segments",
)


class _Finder:
    """Finds the binaries in a directory, before Python looks for the source."""

    def __init__(self, directory: Path) -> None:
        suffix = EXTENSION_SUFFIXES[0]
        self.paths = {
            ".".join(path.relative_to(directory).parts).removesuffix(suffix): path
            for path in directory.rglob(f"*{suffix}")
        }

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        return spec_from_file_location(name, self.paths[name]) if name in self.paths else None


def home() -> Path:
    """Return the directory that has the builds."""
    return Path(os.environ.get(VARIABLE) or PACKAGE / "__pycache__" / "compiled")


def build_name(package: Path = PACKAGE) -> str:
    """Return the name of the build for this Python and this source.

    The hash also covers modules that are not compiled: mypyc relies on their types and constants.
    """
    digest = hashlib.sha256(f"{sys.version} {EXTENSION_SUFFIXES[0]}".encode())
    paths: list[Path] = []
    for directory, subdirectories, names in os.walk(package):
        # A build that is running, or was killed, has a copy of the source there.
        subdirectories[:] = [name for name in subdirectories if name != "__pycache__"]
        paths += [Path(directory, name) for name in names if name.endswith(".py")]
    for path in sorted(paths):
        digest.update(
            path.relative_to(package).as_posix().encode() + b"\0" + path.read_bytes() + b"\0"
        )
    return f"raftlog-{digest.hexdigest()[:20]}"


def builds(directory: Path) -> list[Path]:
    """Return the builds in a directory, also the outdated ones.

    Raises OSError if it exists, but can't be read.
    """
    if not os.path.isdir(directory):
        return []
    return sorted(path for path in directory.iterdir() if path.match("raftlog-" + "[0-9a-f]" * 20))


def checksums(build: Path) -> bytes:
    """Compute the checksums of a build's binaries, in the format of the file CHECKSUMS.

    Raises OSError.
    """
    return b"".join(
        b"%08x %s\n" % (crc32(path.read_bytes()), name.encode())
        for name, path in sorted(_Finder(build).paths.items())
    )


def is_whole(build: Path) -> bool:
    """True if this process can read all binaries of a build, and none is damaged.

    Loading a damaged one would crash the process.
    """
    try:
        if (build / CHECKSUMS).read_bytes() != checksums(build):
            return False
        # A build has a binary for each module, and one more with the code of all modules.
        return _Finder(build).paths.keys() > set(MODULES)
    except OSError:
        return False


def is_expected() -> bool:
    """True if a build exists, even an outdated one, or if VARIABLE names a directory."""
    try:
        return bool(os.environ.get(VARIABLE) or builds(home()))
    except OSError:
        return True


def use() -> bool:
    """Import the compiled modules from now on.

    Return False if there is no intact build of this source, or if one of the modules is already
    imported.
    """
    if not is_expected() or any(name in sys.modules for name in MODULES):
        return False
    try:
        build = home() / build_name()
    except OSError:
        return False
    if is_whole(build):
        sys.meta_path.insert(0, _Finder(build))
    return is_used()


def is_used() -> bool:
    return any(isinstance(finder, _Finder) for finder in sys.meta_path)
