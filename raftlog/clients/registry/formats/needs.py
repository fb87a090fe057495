"""PURE. Answers questions that depend on each other, such as "can this type read that one?".

A question holds if all its needs are met. A need is met if one of its candidates holds, and each
candidate is again a question. For example, a record can read another record if each field can be
read (the needs), and a union can read a type if one of its branches can (the candidates).

Types may be recursive, so a question is assumed to hold until one of its needs fails. The failure
is then passed on to the needs that relied on it. Each question is expanded only once, without
recursion, so the time is proportional to the number of questions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from raftlog.clients.registry.formats.limits import Work

PROBLEMS_MAX: Final = 10
FAILURE_STEPS: Final = 2  # A failed need costs more, because its message is built and kept.
PATH_MAX: Final = 500  # The longest path in a message, in characters.


class Need(NamedTuple):
    """One condition of a question. It is met if one of the `candidates` holds.

    The candidates are tried in order, and only as far as necessary. A need without candidates
    always fails. `place` is appended to the path in messages. `problem` is reported if all
    candidates fail. If it is empty, the problems of the first candidate are reported instead.
    """

    place: str = ""
    candidates: Iterable[Any] = ()
    problem: str = ""


class _Answer:
    """What is known about one question."""

    __slots__ = ("failed", "waiting")

    def __init__(self) -> None:
        self.failed: list[_Attempt] = []
        self.waiting: list[_Attempt] = []  # The attempts that assume that this question holds.


class _Attempt:
    """The search for a candidate that meets one need."""

    __slots__ = ("first", "owner", "place", "problem", "rest")

    def __init__(self, owner: _Answer, need: Need) -> None:
        self.owner = owner
        self.place = need.place[-PATH_MAX - 1 :]
        self.problem = need.problem[: 4 * PATH_MAX]
        self.rest = iter(need.candidates)
        self.first: _Answer | None = None


class _Search[Question: Hashable]:
    def __init__(self, needs_of: Callable[[Question], Iterable[Need]], work: Work) -> None:
        self._needs_of = needs_of
        self._work = work
        self._answers: dict[Question, _Answer] = {}
        self._new: deque[tuple[Question, _Answer]] = deque()  # Questions that are not expanded yet.
        self._again: list[_Attempt] = []  # Attempts whose current candidate has failed.

    def run(self, question: Question) -> _Answer:
        root = self._answer(question)
        while (self._again or self._new) and len(root.failed) < PROBLEMS_MAX:
            if self._again:
                self._advance(self._again.pop())
                continue
            question, answer = self._new.popleft()
            for need in self._needs_of(question):
                self._advance(_Attempt(answer, need))
                if len(answer.failed) >= PROBLEMS_MAX:
                    break
        return root

    def _answer(self, question: Question) -> _Answer:
        answer = self._answers.get(question)
        if answer is None:
            answer = self._answers[question] = _Answer()
            self._new.append((question, answer))
        return answer

    def _advance(self, attempt: _Attempt) -> None:
        """Make an attempt rely on its next candidate that has not failed.

        If there is none, the attempt's question fails. The attempts that relied on that question
        are then queued, to try their own next candidates.
        """
        for candidate in attempt.rest:
            self._work.spend()
            answer = self._answer(candidate)
            attempt.first = attempt.first or answer
            if not answer.failed:
                answer.waiting.append(attempt)
                return
        self._work.spend(FAILURE_STEPS)
        attempt.owner.failed.append(attempt)
        self._again += reversed(attempt.owner.waiting)
        attempt.owner.waiting.clear()


def unmet[Question: Hashable](
    question: Question, needs_of: Callable[[Question], Iterable[Need]], work: Work
) -> list[tuple[str, str]]:
    """Return the first reasons why a question does not hold, each as a path and a problem.

    Raises ValueError if `work` is used up.
    """
    root = _Search(needs_of, work).run(question)
    found: dict[tuple[str, str], None] = {}
    for reason in _reasons(root):
        found[reason] = None
        if len(found) == PROBLEMS_MAX:
            break
    return list(found)


def _reasons(root: _Answer) -> Iterator[tuple[str, str]]:
    """Yield the path and the problem of each failed need, the shortest paths first."""
    seen = {root}
    waiting = deque([("", root)])
    while waiting:
        path, answer = waiting.popleft()
        for attempt in answer.failed:
            place = path + attempt.place
            place = place if len(place) <= PATH_MAX else f"…{place[-PATH_MAX:]}"
            if attempt.problem or attempt.first is None:
                yield place, attempt.problem
            elif attempt.first not in seen:
                seen.add(attempt.first)
                waiting.append((place, attempt.first))
