"""A file of client properties whose login follows the file, so that a password can be rotated."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftlog.base.text.passwords import remember_secrets

from .errors import BadClientFile, ClientError
from .profiles import read_profiles
from .properties import SERVERS, read_client_properties

if TYPE_CHECKING:
    from .login import ClientLogin


type Stamp = tuple[int, ...] | None


class _Loaded(NamedTuple):
    login: ClientLogin
    stamps: Mapping[str, Stamp]  # By path: the file, and the certificates that it names.
    servers: set[str]


class ClientFile:
    """Client properties that are read again when their file changes. Threads may share them.

    If a `profile` has named the file, that profile may later name another one for these `servers`.
    """

    def __init__(self, path: Path, *, profile: str | None, servers: str) -> None:
        self._path = path
        self._profile = profile
        self._servers = servers
        self._loaded: _Loaded | None = None

    def properties(self) -> dict[str, str]:
        """Read the file. Raises BadClientFile."""
        self._follow_profile()
        found = read_client_properties(self._path)
        remember_secrets(found)
        return found

    def login(self) -> ClientLogin:
        """Return the same object until a file changes. Raises BadClientFile if it never had one.

        The last login stays in use while the file is missing or wrong. It may still be valid, and
        a job needs it to report.
        """
        self._follow_profile()
        loaded = self._loaded
        if loaded is None or not self._is_current(loaded):
            try:
                loaded = self._loaded = self._load(loaded)
            except BadClientFile as error:
                if loaded is None:
                    raise
                loaded.login.file_problem = str(error)
        return loaded.login

    def _follow_profile(self) -> None:
        if self._profile is not None:
            with suppress(ClientError):
                found = read_profiles().find(self._profile)
                if found.client_config and found.bootstrap_servers in (None, self._servers):
                    self._path = Path(found.client_config)

    def _is_current(self, loaded: _Loaded) -> bool:
        return os.path.abspath(self._path) in loaded.stamps and all(
            _stamp_of(path) == stamp for path, stamp in loaded.stamps.items()
        )

    def _load(self, last: _Loaded | None) -> _Loaded:
        from raftlog.base.errors import ConfigError

        from .login import ClientLogin

        # Each stamp is taken before its file is read, so that a change in between is noticed.
        stamps = {os.path.abspath(self._path): _stamp_of(self._path)}
        found = self.properties()
        named = (value for name, value in found.items() if name.endswith(".location"))
        stamps |= {os.path.abspath(path): _stamp_of(path) for path in named}
        servers = set(found.get(SERVERS, "").replace(",", " ").split())
        if last is not None and not found:  # An editor may be writing it.
            raise BadClientFile(f"{self._path} is empty")
        # The login for one cluster must not be sent to another.
        if last is not None and last.servers and servers and servers.isdisjoint(last.servers):
            raise BadClientFile(f"{self._path} names other servers now, which needs a new process")
        try:
            login = ClientLogin(found)
        except ConfigError as error:
            raise BadClientFile(f"{self._path}: {error}") from None
        self._path = self._path.absolute()  # The program may change its directory.
        return _Loaded(login, stamps, servers)


def _stamp_of(path: Path | str) -> Stamp:
    """Return what changes with a file. A pipe has no stamp, because it can be read only once."""
    with suppress(OSError, ValueError):
        found = os.stat(path)
        if stat.S_ISREG(found.st_mode):
            return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
    return None
