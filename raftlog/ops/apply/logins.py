"""Keeps the passwords of new users in a folder, as client files. All methods raise ClientError.

The cluster never tells a password again, so it is on disk first. Until the cluster has the user,
the password is also in a pending file. Only that file lets a later run use the password again: a
client file alone may belong to another cluster, or to a user that was deleted for a reason.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from raftlog.base.text.decoding import NotText, read_text
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_errors
from raftlog.clients.connection.files import replace_file
from raftlog.clients.connection.session import Session
from raftlog.ops.local.security.client_files import FileLogin
from raftlog.ops.local.security.login_files import PASSWORD_BYTES, login_text

SUFFIXES: Final = (".properties", ".conf")  # For Java and raftlog, and for librdkafka.
IGNORE_FILE: Final = ".gitignore"


class LoginFolder:
    """The client files of the users that `apply` creates in one cluster."""

    def __init__(self, folder: Path, *, cluster_id: str) -> None:
        self.folder = folder
        self.created: dict[str, Path] = {}  # The client file of each user that this run has made.
        self._cluster_id = cluster_id

    def files_of(self, user: str) -> list[Path]:
        return [self.folder / f"{quote(user, safe='')}{suffix}" for suffix in SUFFIXES]

    def check(self, user: str) -> None:
        """Raise ClientError if the files of a new user would replace others."""
        if os.path.exists(self.folder) and not os.path.isdir(self.folder):
            raise ClientError(f"{self.folder} is not a folder, so it can't hold logins")
        taken = [str(path) for path in self.files_of(user) if os.path.lexists(path)]
        if taken and not self.is_pending(user):
            raise ClientError(
                f"the cluster has no user {user}, but its login would replace "
                f"{' and '.join(taken)}. If the user is meant to be gone, delete its section. "
                "To create it again, delete its old client files, or choose another folder for them"
            )

    def write(self, session: Session, user: str, mechanism: str) -> str:
        """Write the files of a new user, and return its password."""
        self.check(user)
        pending = self._pending(user)
        self._hide_from_git([pending, *self.files_of(user)])
        with file_errors(pending, NotText):
            password = read_text(pending).strip() if pending.exists() else ""
        if not password:
            password = secrets.token_urlsafe(PASSWORD_BYTES)
            replace_file(pending, password)
        for path in self.files_of(user):
            with suppress(InvalidArgument):  # A .conf file can't hold every name.
                replace_file(path, login_text(session, path, FileLogin(user, password, mechanism)))
        return password

    def is_pending(self, user: str) -> bool:
        """True if a run has written the user's files, and has not seen the cluster accept them."""
        return os.path.exists(self._pending(user))

    def finish(self, user: str) -> None:
        """Note that the cluster has this user, so that no later run uses the password again."""
        if self.is_pending(user):
            with file_errors(self._pending(user)):
                self._pending(user).unlink()

    def _pending(self, user: str) -> Path:
        return self.folder / quote(f".{user}.{self._cluster_id}.pending", safe="")

    def _hide_from_git(self, paths: Iterable[Path]) -> None:
        """Name each file, because the folder may have others that belong in git."""
        ignore = self.folder / IGNORE_FILE
        with file_errors(ignore, NotText):
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            lines = read_text(ignore).splitlines() if ignore.exists() else []
        # The `*` covers the temporary file that a crash may leave.
        if missing := [line for path in paths if (line := f"/{path.name}*") not in lines]:
            text = "".join(f"{line}\n" for line in (*lines, *missing))
            replace_file(ignore, text, keeps_access=True)
