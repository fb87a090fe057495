"""What others may read about an exception: its type, its place, and its message without secrets."""

from __future__ import annotations

import os
import sys
import sysconfig
import traceback
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

from .passwords import secret_filter, secrets_in

CAUSES_MAX: Final = 10
OBJECTS_MAX: Final = 300
OBJECTS_DEPTH_MAX: Final = 3  # As in `self.settings.database.password`.
ATTRIBUTES_MAX: Final = 300
_RAFTLOG: Final = __name__.partition(".")[0]
_INSTALLED: Final = sysconfig.get_path("purelib")


def stored_error(error: BaseException, *, has_place: bool = True, chars_max: int = 1000) -> str:
    """Return a text such as `OSError: no route (at billing.py:12 in charge)`."""
    text = "".join(traceback.format_exception_only(error)).strip()
    # A type such as `InvalidPassword` is not the name of a secret.
    kind, colon, message = text.partition(": ")
    if not kind.replace(".", "").isidentifier():
        kind = colon = ""
        message = text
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
    own = [each.f_locals for each in reversed(frames) if not _is_library(each)]
    for attributes in islice(_objects_in([*own, *modules.values()]), OBJECTS_MAX):
        found |= secrets_in(attributes)
    return secret_filter(found)(text)


def _objects_in(scopes: Iterable[Mapping[str, Any]]) -> Iterator[Mapping[str, Any]]:
    """Yield the attributes of the objects in these variables, the nearest first."""
    waiting = deque((each, OBJECTS_DEPTH_MAX) for each in scopes)
    seen = set()
    while waiting:
        variables, depth = waiting.popleft()
        for name, value in list(variables.items()) if depth else ():
            if id(value) not in seen and not str(name).startswith("__"):
                seen.add(id(value))
                if 0 < len(attributes := _attributes_of(value)) <= ATTRIBUTES_MAX:
                    yield attributes
                    waiting.append((attributes, depth - 1))


def _attributes_of(value: Any) -> Mapping[str, Any]:
    """Return what an object has stored. Unlike `getattr`, this runs no property or lazy proxy."""
    kind = type(value)
    if kind in (str, bytes, int, float, list, FunctionType):
        return {}
    if issubclass(kind, ModuleType):
        names = object.__getattribute__(value, "__dict__")
        return {} if _is_installed(names.get("__name__"), names.get("__file__")) else dict(names)
    with suppress(Exception):  # A class may break any rule.
        if issubclass(kind, dict):
            return dict(dict.items(value)) if dict.__len__(value) <= ATTRIBUTES_MAX else {}
        if issubclass(kind, tuple):
            return dict(zip(getattr(kind, "_fields", ()), value, strict=False))
        owner = value if issubclass(kind, type) else kind
        file = getattr(sys.modules.get(owner.__module__), "__file__", None)
        found = {} if _is_installed(owner.__module__, file) else dict(vars(owner))
        state = None if owner is value else object.__getstate__(value)
        for part in state if isinstance(state, tuple) else (state,):  # A second part has slots.
            found |= part or {}
        return found
    return {}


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
    return _is_installed(frame.f_globals.get("__name__"), frame.f_code.co_filename)


def _is_installed(module: object, file: object) -> bool:
    package = str(module).partition(".")[0]
    return (
        str(file).startswith(_INSTALLED)
        or package == _RAFTLOG
        or package in sys.stdlib_module_names
    )
