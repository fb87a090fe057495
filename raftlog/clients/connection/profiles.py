"""Profiles: named clusters, stored in the user's configuration directory.

A profile has bootstrap servers and the path of client properties.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from .errors import ClientError, InvalidArgument, file_error
from .files import replace_file

CURRENT: Final = "current"
PROFILES: Final = "profiles"
FILE: Final = "raftlog/profiles.json"


class Profile(NamedTuple):
    """How to reach one cluster. Without servers, the client properties name them."""

    bootstrap_servers: str | None
    client_config: str | None


class Profiles(NamedTuple):
    """All profiles of the user. Commands use the `current` one unless they are given a cluster."""

    by_name: Mapping[str, Profile]
    current: str | None = None

    def find(self, name: str) -> Profile:
        """Return the profile with this name. Raises InvalidArgument if there is none."""
        if name not in self.by_name:
            known = ", ".join(sorted(self.by_name)) or "none"
            raise InvalidArgument(f"no such profile: {name!r}; there are: {known}")
        return self.by_name[name]


class NoHome(ClientError):
    """The user has no home directory, as in some containers."""


def profiles_file() -> Path:
    """Return the path of the user's profiles. Raises NoHome."""
    try:
        return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / FILE
    except RuntimeError:
        raise NoHome(
            "this user has no home directory for profiles: set HOME or XDG_CONFIG_HOME"
        ) from None


def read_profiles() -> Profiles:
    """Return the user's profiles; there are none if the file is missing. Raises ClientError."""
    try:
        path = profiles_file()
        found = json.loads(path.read_text(encoding="utf-8"))
        by_name = {
            name: Profile(fields["bootstrap_servers"], fields["client_config"])
            for name, fields in found[PROFILES].items()
        }
        return Profiles(by_name, found[CURRENT])
    except FileNotFoundError, NoHome:
        return Profiles({})
    except OSError as error:
        raise file_error(path, error) from None
    except ValueError, KeyError, TypeError, AttributeError:
        raise ClientError(
            f"{path} is damaged: correct it, or delete it and add the profiles again"
        ) from None


def write_profiles(profiles: Profiles) -> None:
    """Replace the user's profiles atomically. Raises ClientError."""
    fields = {name: profile._asdict() for name, profile in sorted(profiles.by_name.items())}
    replace_file(
        profiles_file(), json.dumps({CURRENT: profiles.current, PROFILES: fields}, indent=2) + "\n"
    )
