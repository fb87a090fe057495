"""Lets a node use compiled versions of the modules on the request path.

The compiled modules are optional. The *small build* has only those that read records, and takes
seconds, so an installation from source makes it: see build_hooks.py. The *full build* has all.
compile.py makes both, and a wheel for a platform ships one of them.

A node never runs binaries that were built from other source. The binaries are not on Python's
import path, and the name of their directory is a hash of the source and the Python version. Only
a node's process imports them, by calling `use`. The test kit's nodes always run the source.

Hashing the source would slow the start of a command. So readers take only one module from a build,
which depends on no other, and compare only its source: see `standalone`.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final
from zlib import crc32

from raftlog.base.system.locks import share_until_exit

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr
else:

    def mypyc_attr(**_):
        """Return a decorator that does nothing.

        Only mypyc reads the arguments. With this stub, a node runs without `mypy_extensions`.
        """
        return lambda decorated: decorated


PACKAGE: Final = Path(__file__).parents[1]
# The environment variable that names another directory for the builds. It does not begin with
# RAFTLOG_, because nodes read such variables as settings.
VARIABLE: Final = "COMPILED_RAFTLOG"
OFF: Final = "no"  # With this value of VARIABLE, nothing is compiled, and nodes run the source.
CHECKSUMS: Final = "checksums"  # A file in each build. The nodes that use the build lock it.
SMALL_SUFFIX: Final = "-small"  # Ends the name of a small build.
SHIPPED: Final = "binaries"  # The folder in the package that holds a platform wheel's build.
# In the package. Without the dot, setuptools would take the builds for a part of the source.
DEFAULT_HOME: Final = Path("__pycache__", "compiled.d")
# What a node runs, as `raftlog status` says it.
SOURCE: Final = "source"
PARTLY_COMPILED: Final = "partly compiled"
FULLY_COMPILED: Final = "compiled"
GROUP: Final = "raftlog_compiled"
SHARED_LIBRARY: Final = f"{GROUP}__mypyc"  # The binary with the code of all modules.
STANDALONE_MODULE: Final = "raftlog.base.protocol.record_fields"
STANDALONE_SOURCE: Final = "standalone"  # A file in each build, with the source of that module.
SMALL_MODULES: Final = ("raftlog.base.protocol.record_scan", STANDALONE_MODULE)
# The modules of the full build. A class in one of them needs
# `@mypyc_attr(allow_interpreted_subclasses=True)` if a module outside this list subclasses it.
# They must not `await` in an `except` or `finally` block: other tasks would see the exception.
MODULES: Final = (
    STANDALONE_MODULE,
    "raftlog.base.alarm",
    "raftlog.base.protocol.batches",
    "raftlog.base.protocol.fetch",
    "raftlog.base.protocol.frames",
    "raftlog.base.protocol.headers",
    "raftlog.base.protocol.primitives",
    "raftlog.base.protocol.produce",
    "raftlog.base.protocol.produce_templates",
    "raftlog.base.protocol.record_keys",
    "raftlog.base.protocol.record_scan",
    "raftlog.base.protocol.replica_fetch",
    "raftlog.node.broker.replication.follower.followed_partition",
    "raftlog.node.broker.replication.follower.leader_fetcher",
    "raftlog.node.broker.replication.follower.leader_responses",
    "raftlog.node.broker.replication.joint_appends",
    "raftlog.node.broker.replication.leader.cached_reads",
    "raftlog.node.broker.replication.leader.cold_reads",
    "raftlog.node.broker.replication.leader.disk_syncs",
    "raftlog.node.broker.replication.leader.fetch_requests",
    "raftlog.node.broker.replication.leader.fetch_service",
    "raftlog.node.broker.replication.leader.follower_progress",
    "raftlog.node.broker.replication.leader.in_sync_fetches",
    "raftlog.node.broker.replication.leader.open_fetch",
    "raftlog.node.broker.replication.leader.read_results",
    "raftlog.node.broker.replication.leader.read_rules",
    "raftlog.node.broker.replication.partitions.hosted",
    "raftlog.node.broker.replication.partitions.partition",
    "raftlog.node.broker.replication.partitions.purgatory",
    "raftlog.node.core.log.epochs",
    "raftlog.node.core.log.intake",
    "raftlog.node.core.log.producers",
    "raftlog.node.core.replication.fetch_sessions",
    "raftlog.node.core.replication.follower",
    "raftlog.node.core.replication.leader",
    "raftlog.node.core.replication.throttle",
    "raftlog.node.network.connection",
    "raftlog.node.network.file_transport",
    "raftlog.node.network.frame_connection",
    "raftlog.node.network.latencies",
    "raftlog.node.network.peers",
    "raftlog.node.server.apis.fetch_in_sync",
    "raftlog.node.server.apis.fetch_responses",
    "raftlog.node.server.apis.produce_fast_path",
    "raftlog.node.server.apis.produce_returning_clients",
    "raftlog.node.storage.disk.kernel_syncs",
    "raftlog.node.storage.journal.layout",
    "raftlog.node.storage.journal.tickets",
    "raftlog.node.storage.journal.writer",
    "raftlog.node.storage.log.appending",
    "raftlog.node.storage.log.flushing",
    "raftlog.node.storage.log.log_state",
    "raftlog.node.storage.segments.indexes",
    "raftlog.node.storage.segments.log_segments",
    "raftlog.node.storage.segments.segment",
    "raftlog.node.storage.segments.segment_checks",
    "raftlog.node.storage.segments.segment_files",
)


class _Finder:
    """Finds the binaries in a directory, before Python looks for the source."""

    def __init__(self, directory: Path) -> None:
        suffix = EXTENSION_SUFFIXES[0]
        self.directory = directory
        self.paths = {
            ".".join(path.relative_to(directory).parts).removesuffix(suffix): path
            for path in directory.rglob(f"*{suffix}")
        }

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        return spec_from_file_location(name, self.paths[name]) if name in self.paths else None

    def load(self, name: str) -> ModuleType:
        """Load a binary without importing it. mypyc runs a module's code already in this step."""
        spec = self.find_spec(name)
        assert spec is not None
        return module_from_spec(spec)


def is_turned_off() -> bool:
    return os.environ.get(VARIABLE) == OFF


def home() -> Path:
    """Return the directory that has the builds."""
    return Path(os.environ.get(VARIABLE) or PACKAGE / DEFAULT_HOME)


def build_name(package: Path = PACKAGE) -> str:
    """Return the name of the full build for this Python and this source.

    The hash also covers modules that are not compiled: mypyc relies on their types and constants.
    """
    return _source_hash(package, f"{sys.version} {EXTENSION_SUFFIXES[0]}")


def shipped_build(package: Path) -> Path:
    """Return the directory of a wheel's full build. It is the same for Python's patch releases."""
    return package / SHIPPED / _source_hash(package, EXTENSION_SUFFIXES[0])


def small(build: Path) -> Path:
    """Return the directory of the small build that has the same source as a full one."""
    return build.with_name(build.name + SMALL_SUFFIX)


def is_small(build: Path) -> bool:
    return build.name.endswith(SMALL_SUFFIX)


def modules_of(build: Path) -> tuple[str, ...]:
    return SMALL_MODULES if is_small(build) else MODULES


def _source_hash(package: Path, python: str) -> str:
    digest = hashlib.sha256(python.encode())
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
    pattern = re.compile(f"raftlog-[0-9a-f]{{20}}({SMALL_SUFFIX})?")
    return sorted(path for path in directory.iterdir() if pattern.fullmatch(path.name))


def checksums(build: Path) -> bytes:
    """Compute the checksums of a build's binaries, in the format of the file CHECKSUMS.

    Raises OSError.
    """
    return b"".join(
        b"%08x %s\n" % (crc32(path.read_bytes()), name.encode())
        for name, path in sorted(_Finder(build).paths.items())
    )


def is_whole(build: Path) -> bool:
    """True if this process can read and load the binaries of a build, and none is damaged.

    Loading a damaged one would crash the process.
    """
    try:
        if (build / CHECKSUMS).read_bytes() != checksums(build):
            return False
        # A build has a binary for each module, and one more with the code of all modules.
        return _Finder(build).paths.keys() > set(modules_of(build)) and _can_load(build)
    except OSError, MemoryError, UnicodeError:  # Damage may change the size or name of a file.
        return False


def _can_load(build: Path) -> bool:
    """True if the system can load the binary with the code of all modules.

    It may have been built for a newer C library, or its file system may be mounted with `noexec`.
    """
    try:
        _Finder(build).load(SHARED_LIBRARY)
    except Exception:
        return False
    return True


def is_expected() -> bool:
    """True if a build exists, even an outdated one, or if VARIABLE names a directory."""
    if is_turned_off():
        return False
    try:
        return bool(os.environ.get(VARIABLE) or builds(home()) or builds(PACKAGE / SHIPPED))
    except OSError:
        return True


def expected_in() -> Path:
    """Return the directory that the warning names if an expected build can't be used."""
    is_shipped = not os.environ.get(VARIABLE) and os.path.isdir(PACKAGE / SHIPPED)
    return PACKAGE / SHIPPED if is_shipped else home()


def use() -> bool:
    """Import the compiled modules from now on.

    Return False if there is no intact build of this source, or if one of the modules is already
    imported.
    """
    if not is_expected() or any(name in sys.modules for name in MODULES):
        return False
    try:
        build = find_build()
    except OSError:
        return False
    if build is not None:
        with suppress(OSError):  # Some file systems have no locks.
            share_until_exit(build / CHECKSUMS)
        sys.meta_path.insert(0, _Finder(build))
    return is_used()


def standalone() -> ModuleType:
    """Return STANDALONE_MODULE: from an intact build of its present source, or else as imported."""
    module = import_module(STANDALONE_MODULE)
    if is_turned_off() or is_used():
        return module
    shipped = () if os.environ.get(VARIABLE) else (PACKAGE / SHIPPED,)
    for directory in (home(), *shipped):
        with suppress(Exception):  # A newer build may remove this one at any moment.
            for build in builds(directory):
                if _has_source_of(build, module) and is_whole(build):
                    return _load_binary_of(module, build)
    return module


def _has_source_of(build: Path, module: ModuleType) -> bool:
    try:
        return (build / STANDALONE_SOURCE).read_bytes() == Path(str(module.__file__)).read_bytes()
    except OSError:
        return False


def _load_binary_of(module: ModuleType, build: Path) -> ModuleType:
    """Return the compiled version of an imported module. Later imports still get the source."""
    finder = _Finder(build)
    # The binary of a module imports the shared library, and registers itself.
    sys.modules[SHARED_LIBRARY] = finder.load(SHARED_LIBRARY)
    try:
        return finder.load(module.__name__)
    finally:
        sys.modules[module.__name__] = module


def find_build() -> Path | None:
    """Return a usable build, or None. Raises OSError.

    A full build comes before a small one, and then a build of compile.py before the wheel's.
    """
    full = list(_full_builds())
    return next(filter(is_whole, (*full, *map(small, full))), None)


def _full_builds() -> Iterator[Path]:
    """Yield where a full build of this source may be. The wheel's is ignored if VARIABLE is set."""
    if builds(home()):
        yield home() / build_name()
    if not os.environ.get(VARIABLE) and builds(PACKAGE / SHIPPED):
        yield shipped_build(PACKAGE)


def used_build() -> Path | None:
    """Return the directory of the binaries that this process imports, or None."""
    finders = (finder for finder in sys.meta_path if isinstance(finder, _Finder))
    return next((finder.directory for finder in finders), None)


def is_used() -> bool:
    return used_build() is not None


def running_code() -> str:
    """Return SOURCE, PARTLY_COMPILED or FULLY_COMPILED for this process."""
    build = used_build()
    if build is None:
        return SOURCE
    return PARTLY_COMPILED if is_small(build) else FULLY_COMPILED
