"""The checks that all public methods of `Admin` make before they do anything.

The annotations of a method decide which of its arguments are checked.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import operator
from collections.abc import Callable
from typing import Any, Final

from raftlog.clients.connection.errors import InvalidArgument

CALLBACKS: Final = ("OnError", "OnProgress", "Callable")
INTEGER_BITS_MAX: Final = 10_000  # Python refuses to print much larger numbers, even in an error.


def with_checks(method: Callable[..., Any], prepare: Callable[[Any], None]) -> Callable[..., Any]:
    """Wrap a method so that it raises InvalidArgument for an invalid flag or callback.

    A flag must be a bool, because `unclean="false"` would otherwise count as true. A callback must
    be callable, because it would otherwise fail only after the change is made.
    Each call first passes its `self` to `prepare`.
    """
    flags = {name for name, annotation in method.__annotations__.items() if annotation == "bool"}
    callbacks = {
        name
        for name, annotation in method.__annotations__.items()
        if annotation.startswith(CALLBACKS)
    }

    @functools.wraps(method)
    def call(*args: Any, **keywords: Any) -> Any:
        prepare(args[0])
        if not keywords:
            return method(*map(plain_integer, args))
        for name, value in keywords.items():
            if name in flags and not isinstance(value, bool):
                raise InvalidArgument(f"{name} must be True or False, not {type(value).__name__}")
            if name in callbacks and not (value is None or callable(value)):
                raise InvalidArgument(f"{name} must be a function, not {type(value).__name__}")
        return method(
            *map(plain_integer, args),
            **{name: plain_integer(value) for name, value in keywords.items()},
        )

    @functools.wraps(method)
    async def awaited_call(*args: Any, **keywords: Any) -> Any:
        return await call(*args, **keywords)

    # Mocks and frameworks ask whether a method is a coroutine function.
    return awaited_call if inspect.iscoroutinefunction(method) else call


def plain_integer(value: object) -> object:
    """Return an integer of another type, such as numpy's, as an int.

    Any other value stays as it is.
    """
    if not hasattr(value, "__index__"):
        return value
    if not isinstance(value, int):
        with contextlib.suppress(TypeError):  # An array has this method, too.
            value = operator.index(value)
    if isinstance(value, int) and value.bit_length() > INTEGER_BITS_MAX:
        raise InvalidArgument(f"a number of {value.bit_length():,} bits is too large")
    return value


def seconds_of(value: object, what: str, *, minimum: float, maximum: float) -> float:
    """Return a number of seconds if it is within the limits."""
    value = plain_integer(value)
    if (
        isinstance(value, bool)
        or not isinstance(value, int | float)
        or not minimum <= value <= maximum
    ):
        raise InvalidArgument(
            f"{what} must be a number of seconds from {minimum:,} to {maximum:,}, not {value!r}"
        )
    return value
