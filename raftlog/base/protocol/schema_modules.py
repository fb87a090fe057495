"""Loads kio's schema modules quickly, with their fields but without generated methods.

Importing one version of an API takes up to 10 ms, which the event loop can't spare. Nearly all of
it goes into the methods that `dataclass` generates, and no instance ever needs them. So the modules
get a `dataclass` that only collects the fields. They stay out of `sys.modules`: a program that uses
kio itself gets the whole classes.
"""

from __future__ import annotations

import builtins
import dataclasses
import functools
import re
from collections.abc import Callable
from importlib.machinery import PathFinder
from importlib.util import find_spec
from types import ModuleType, SimpleNamespace
from typing import Any, Final

_KIO_SCHEMA: Final = re.compile(r"kio\.schema\.\w+\.v\d+\.(request|response|data|header)")


@functools.cache
def schema_module(name: str) -> ModuleType:
    """Return a module whose dataclasses have fields and defaults, but no methods.

    The `__init__.py` of its package is not run.
    """
    package = find_spec(name.rpartition(".")[0])
    spec = (
        None if package is None else PathFinder.find_spec(name, package.submodule_search_locations)
    )
    if spec is None or spec.loader is None:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    module = ModuleType(name)
    vars(module)["__builtins__"] = _BUILTINS
    spec.loader.exec_module(module)
    return module


def fields_only[Schema](declared: type[Schema]) -> type[Schema]:
    """Make a dataclass without methods. The class describes a message, and has no instances."""
    # Without a docstring, `dataclass` makes one from the signature, which is slow.
    declared.__doc__ = declared.__doc__ or declared.__name__
    return dataclasses.dataclass(declared, init=False, repr=False, eq=False, match_args=False)


def _import(name: str, *arguments: Any) -> object:
    """Replace `__import__` inside a schema module, so that it gets the fast `dataclass`."""
    if name == "dataclasses":
        return SimpleNamespace(dataclass=_dataclass, field=dataclasses.field)
    return schema_module(name) if _KIO_SCHEMA.fullmatch(name) else __import__(name, *arguments)


def _dataclass(**_options: bool) -> Callable[[type], type]:
    return fields_only


_BUILTINS: Final = vars(builtins) | {"__import__": _import}
