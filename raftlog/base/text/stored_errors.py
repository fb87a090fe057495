"""What others may read about an exception: its type, its place, and its message without secrets."""

from __future__ import annotations

import os
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Final

from .passwords import secret_filter, secrets_in

CAUSES_MAX: Final = 10
_RAFTLOG: Final = __name__.partition(".")[0]
_INSTALLED: Final = sysconfig.get_path("purelib")


def stored_error(error: BaseException, *, has_place: bool = True, chars_max: int = 1000) -> str:
    """Return a text such as `OSError: no route (at billing.py:12 in charge)`."""
    text = "".join(traceback.format_exception_only(error)).strip()
    # A type such as `InvalidPassword` is not the name of a secret.
    kind, colon, message = text.partition(": ")
    if not kind.replace(".", "").isidentifier():
        kind, colon, message = "", "", text
    text = kind + colon + without_secrets_of(error, message)
    place = _place_of(error)[: chars_max // 2] if has_place else ""
    # A file name may have surrogates, which are not valid in UTF-8.
    return (text[: chars_max - len(place)] + place).encode(errors="replace").decode()


def without_secrets_of(error: BaseException, text: str) -> str:
    """Do what `without_secrets` does, and also hide the secret variables of the failed code."""
    # The variables of Django's settings are global too, but in a module that calls nothing.
    settings = sys.modules.get(os.environ.get("DJANGO_SETTINGS_MODULE", ""))
    found = secrets_in(vars(settings)) if settings else set()
    frames = list(_frames_of(error))
    modules = {id(each.f_globals): each.f_globals for each in frames if not _is_library(each)}
    for variables in (*modules.values(), *(each.f_locals for each in frames)):
        found |= secrets_in(variables)
    return secret_filter(found)(text)


def _frames_of(error: BaseException | None) -> Iterator[FrameType]:
    for _ in range(CAUSES_MAX):
        if error is None:
            return
        yield from (frame for frame, _ in traceback.walk_tb(error.__traceback__))
        error = error.__cause__ or error.__context__


def _place_of(error: BaseException) -> str:
    """Name the last line of the user's own code, or else the line that has raised the error."""
    calls = list(traceback.walk_tb(error.__traceback__))
    if not calls:
        return ""
    frame, line = ([call for call in calls if not _is_library(call[0])] or calls)[-1]
    return f" (at {os.path.basename(frame.f_code.co_filename)}:{line} in {frame.f_code.co_name})"


def _is_library(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_installed = frame.f_code.co_filename.startswith(_INSTALLED)
    return is_installed or package == _RAFTLOG or package in sys.stdlib_module_names
