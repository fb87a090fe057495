"""What a simulated program gets: the cluster's address, and a database that survives crashes."""

from __future__ import annotations

import asyncio
import contextvars
import json
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftlog.base.text import exact_json
from raftlog.testing.simulation.virtual_time import OWNER

# The one-way latency of a database call. A share of them is slow, so that faults can overlap them.
FAST_S_MAX: Final = 0.02
SLOW_S_MAX: Final = 1.5
SLOW_SHARE: Final = 0.15


@dataclass(frozen=True, slots=True)
class Event:
    """A record that the simulation writes to a topic, for the program to handle."""

    topic: str
    value: Any
    key: str | None = None
    partition: int = -1
    offset: int = -1

    def __str__(self) -> str:
        return f"{self.value!r} ({self.topic}-{self.partition}, offset {self.offset})"


class Effects:
    """A database that remembers what the program has done. It survives the program's crashes.

    A call takes some milliseconds. If the program crashes meanwhile, the effect may have happened
    or not.
    """

    def __init__(
        self,
        rng: random.Random,
        on_effect: Callable[[Any, str], None],
        is_running: Callable[[str], bool],
    ) -> None:
        self._rng = rng
        self._on_effect = on_effect
        self._is_running = is_running
        self._all: list[Any] = []
        self._calls: Counter[str] = Counter()  # The open calls of each program.

    def append(self, effect: Any) -> None:
        """Record an effect at once. This is for functions that are not async."""
        self._happened(effect, str(OWNER.get()))

    async def add(self, effect: Any) -> None:
        """Record an effect, for example the value of the event that was handled."""
        await self._call(effect, is_unique=False)

    async def add_once(self, effect: Any) -> bool:
        """Record an effect unless it is there already, as INSERT does with a unique key.

        Return whether it is new.
        """
        return await self._call(effect, is_unique=True)

    def __contains__(self, effect: Any) -> bool:
        return effect in self._all

    def __iter__(self) -> Iterator[Any]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    async def _call(self, effect: Any, *, is_unique: bool) -> bool:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[bool] = loop.create_future()
        program = str(OWNER.get())
        self._calls[program] += 1

        def work() -> None:
            if not self._is_running(program) and self._rng.random() < 0.5:
                return  # It has crashed meanwhile, before its transaction was complete.
            is_new = not (is_unique and effect in self._all)
            if is_new:
                self._happened(effect, program)
            loop.call_later(self._latency_s(), finish, is_new)

        def finish(is_new: bool) -> None:
            if not answer.done():  # The program may have cancelled the call.
                answer.set_result(is_new)

        loop.call_later(self._latency_s(), work, context=contextvars.Context())
        try:
            return await answer
        finally:
            self._calls[program] -= 1

    def is_busy(self, program: str) -> bool:
        """True if the program waits for an answer."""
        return self._calls[program] > 0

    def _latency_s(self) -> float:
        return self._rng.uniform(0, SLOW_S_MAX if self._rng.random() < SLOW_SHARE else FAST_S_MAX)

    def _happened(self, effect: Any, program: str) -> None:
        self._all.append(effect)
        self._on_effect(effect, program)


@dataclass(slots=True)
class Run:
    """One run of the simulation. The program gets it at each start, and the checks at the end."""

    seed: int
    bootstrap_servers: str
    """The addresses of the simulated cluster. `localhost:9092` works as well."""
    effects: Effects
    """What the program has done. It survives crashes."""
    effect_of: Callable[[Any], Any]
    """Returns the effect that an event should have."""
    state: dict[str, Any] = field(default_factory=dict)
    """Anything else that survives crashes, for example a fake database of your own."""
    events: list[Event] = field(default_factory=list)
    """The events that were written to the topics, in order."""


def encoded(value: Any) -> bytes:
    """Return the bytes of a record's value or key. Everything but bytes and str becomes JSON."""
    if isinstance(value, bytes):
        return value
    return (value if isinstance(value, str) else json.dumps(value)).encode()


def comparable(value: Any) -> str:
    """Return a string that is the same for equal values, be they bytes, str or JSON in any form."""
    text = encoded(value).decode(errors="replace")
    try:
        return exact_json.canonical(text).decode()
    except ValueError, RecursionError:
        return text
