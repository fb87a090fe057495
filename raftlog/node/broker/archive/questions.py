"""Answers the commands' questions that need the store. See `base/protocol/archive_questions.py`.

The store may be slow or hang. So the work runs in the background, and the client polls for the
result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.errors import RaftlogError
from raftlog.base.protocol.archive_questions import ArchiveAnswer
from raftlog.node.broker.archive.archive import Archive

WAIT_MS: Final = 500  # A request waits this long for its answer.
KEPT_MS: Final = 2000  # An answer that nobody has fetched within this time is out of date.

type Work = Callable[[], Awaitable[ArchiveAnswer | Sequence[str]]]
"""Returns an answer, or only its lines. Raises RaftlogError."""


@dataclass(slots=True)
class _Asked:
    answer: ArchiveAnswer = field(default_factory=lambda: ArchiveAnswer(is_pending=True))
    is_done: asyncio.Event = field(default_factory=asyncio.Event)
    done_ms: int = 0  # By the monotonic clock.


class Questions:
    """The running and finished questions. All clients that ask one question share its work."""

    def __init__(self, archive: Archive, background: BackgroundTasks) -> None:
        self._archive = archive
        self._background = background
        self._asked: dict[str, _Asked] = {}

    def begin(self, question: str, work: Work) -> None:
        """Begin the work, unless it is under way or has just ended."""
        asked = self._asked.get(question)
        if asked is None or self._is_outdated(asked):
            asked = self._asked[question] = _Asked()
            self._background.spawn(self._do(question, asked, work), name=question)

    def begin_again(self, question: str, work: Work) -> bool:
        """Begin work that changes something. Return False if earlier work is still under way."""
        asked = self._asked.get(question)
        if asked is not None and not asked.is_done.is_set():
            return False
        self._asked.pop(question, None)
        self.begin(question, work)
        return True

    async def answer(self, question: str) -> ArchiveAnswer:
        """Return the result of a question, or a pending answer if it takes more than `WAIT_MS`."""
        asked = self._asked.get(question)
        if asked is None:
            return ArchiveAnswer(error="the broker knows no result. It may have been restarted")
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_MS / 1000):
                await asked.is_done.wait()
        if asked.is_done.is_set() and self._asked.get(question) is asked:
            del self._asked[question]
        return asked.answer

    def _is_outdated(self, asked: _Asked) -> bool:
        age_ms = self._archive.clock.monotonic_ms() - asked.done_ms
        return asked.is_done.is_set() and age_ms > KEPT_MS

    async def _do(self, question: str, asked: _Asked, work: Work) -> None:
        try:
            result = await work()
            asked.answer = (
                result if isinstance(result, ArchiveAnswer) else ArchiveAnswer(lines=tuple(result))
            )
        except RaftlogError as error:
            asked.answer = ArchiveAnswer(error=str(error))
        except Exception as error:
            asked.answer = ArchiveAnswer(error=self._archive.unexpected.note(question, error))
        asked.done_ms = self._archive.clock.monotonic_ms()
        asked.is_done.set()
