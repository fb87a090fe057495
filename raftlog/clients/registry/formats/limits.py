"""PURE. The limits of size, depth and work for schemas. The manual has them in a table."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

TEXT_BYTES_MAX: Final = 4_000_000
TOTAL_BYTES_MAX: Final = 8_000_000  # With all references.
# Values in JSON, or tokens in Protobuf. Each takes time and memory, however short it is.
PARTS_MAX: Final = 500_000
# Objects and arrays in a new schema of Avro or JSON Schema. Each takes far longer than a number.
CONTAINERS_MAX: Final = 100_000
DEFINITIONS_MAX: Final = 10_000  # Messages and enums in a new Protobuf file.
# The nesting of arrays and objects. A record in a union takes four levels, so 100 records fit.
JSON_DEPTH_MAX: Final = 404
# The nesting of Protobuf message definitions. protoc allows 31.
MESSAGE_DEPTH_MAX: Final = 40
# The full name of a type. Each nested type repeats its namespace or package.
NAME_LENGTH_MAX: Final = 1000
# All full names together. A short name in the text can stand for a long one.
NAMES_BYTES_MAX: Final = 2 * TOTAL_BYTES_MAX
PATTERN_LENGTH_MAX: Final = 20_000
PATTERNS_LENGTH_MAX: Final = 200_000  # All different patterns of a schema together.
PATTERN_DEPTH_MAX: Final = 100
STEPS_BASE: Final = 30_000  # A step is about one pair of types, or 10 to 20 microseconds.
STEPS_MAX: Final = 50_000  # However large the schemas are.
BYTES_PER_STEP: Final = 16
CPU_S_MAX: Final = 0.8  # Ends a check whose steps take much longer than estimated.
STEP_CPU_S_MAX: Final = 60e-6  # The extra CPU time for each of `more_steps`.
CALLS_PER_CLOCK: Final = 64  # `spend` reads the clock once in this many calls.
QUOTED_MAX: Final = 200


class TooLarge(ValueError):
    """A schema exceeds a size limit."""


class Work:
    """The budget of steps and CPU time for one check, which runs in one thread.

    Larger schemas get more steps. `more_steps` is the extra budget for validating a record.
    """

    def __init__(self, task: str, size_bytes: int, *, more_steps: int = 0) -> None:
        self._task = task
        self._steps_max = min(STEPS_BASE + size_bytes // BYTES_PER_STEP, STEPS_MAX) + more_steps
        self._cpu_s_max = CPU_S_MAX + more_steps * STEP_CPU_S_MAX
        self._steps = 0.0
        self._calls = 0
        self._first_cpu_s = 0.0

    def spend(self, steps: float = 1) -> None:
        """Count steps. Raises ValueError if the steps or the CPU time are used up."""
        self._steps += steps
        self._calls += 1
        if self._steps > self._steps_max:
            raise ValueError(
                f"{self._task} takes more than {self._steps_max:,} steps; use fewer alternatives, "
                "or smaller patterns and numbers"
            )
        if self._calls == CALLS_PER_CLOCK:  # Most checks end before this, and never read the clock.
            self._first_cpu_s = time.thread_time()
        elif (
            self._calls % CALLS_PER_CLOCK == 0
            and time.thread_time() - self._first_cpu_s > self._cpu_s_max
        ):
            raise ValueError(f"{self._task} takes more than {self._cpu_s_max:.1f} s of CPU time")


def checked_size(text: str, references: Mapping[str, str]) -> int:
    """Return the bytes of a schema with its references. Raises TooLarge."""
    own, *others = (
        len(one) if one.isascii() else len(one.encode(errors="surrogatepass"))
        for one in (text, *references.values())
    )
    if own > TEXT_BYTES_MAX:
        raise TooLarge(f"the schema has {own:,} bytes; the limit is {TEXT_BYTES_MAX:,}")
    if own + sum(others) > TOTAL_BYTES_MAX:
        raise TooLarge(
            f"the schema and its references have {own + sum(others):,} bytes; "
            f"the limit is {TOTAL_BYTES_MAX:,}"
        )
    return own + sum(others)


@contextmanager
def refusing_deep_nesting() -> Iterator[None]:
    """Raise ValueError instead of RecursionError. Also a decorator."""
    try:
        yield
    except RecursionError:
        raise ValueError("the schema is nested too deeply") from None


class JsonReader:
    """Reads the JSON of one schema and of its references, within the limits."""

    def __init__(self, *, is_new: bool) -> None:
        self._is_new = is_new
        self._parts = self._containers = 0

    def read(self, text: str) -> Any:
        """Parse JSON. NaN and Infinity become strings. Raises ValueError, RecursionError."""
        value = json.loads(text, parse_constant=str)

        # Count the values one nesting level at a time, which needs no recursion.
        level = [value]
        depth = 0
        while level := [one for one in level if isinstance(one, (dict, list))]:
            depth += 1
            self._parts += sum(map(len, level))
            self._containers += len(level)
            if self._is_new and depth > JSON_DEPTH_MAX:
                raise ValueError(
                    "the schema is nested too deeply; "
                    f"the limit is {JSON_DEPTH_MAX} arrays and objects within each other"
                )
            if self._parts > PARTS_MAX:
                raise TooLarge(f"the schema and its references have more than {PARTS_MAX:,} values")
            if self._is_new and self._containers > CONTAINERS_MAX:
                raise TooLarge(
                    f"the schema and its references have more than {CONTAINERS_MAX:,} "
                    "objects and arrays"
                )
            level = [
                inner for one in level for inner in (one.values() if isinstance(one, dict) else one)
            ]
        return value


def quoted(value: object) -> str:
    """Return a part of a schema for an error message, cut off if it is long."""
    text = repr(value[:QUOTED_MAX] if isinstance(value, str) else value)
    return text if len(text) <= QUOTED_MAX else f"{text[:QUOTED_MAX]}…"
