"""PURE. Answers questions that depend on each other, such as "can this type read that one?".

A question holds if all its needs are met. A need is met if one of its candidates holds, and these
are questions again. Types may contain themselves, so each question holds until a need of it fails.
Each is expanded only once, without recursion. That keeps the time in proportion to the number of
questions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftlog.registry.formats.limits import Work

PROBLEMS_MAX: Final = 10
FAILURE_STEPS: Final = 2  # A need that fails has cost a message, and is kept.
PATH_MAX: Final = 500  # Characters in a message.

Question = TypeVar("Question", bound=Hashable)


class Need(NamedTuple):
    """`candidates` are tried in their order, and only as far as necessary.

    A need without any is a problem.

    `place` is added to the path. `problem` is reported if all candidates fail; without it, the
    problems of the first one are.
    """

    place: str = ""
    candidates: Iterable[Any] = ()
    problem: str = ""


class _Answer:
    """What is known about one question."""

    __slots__ = ("failed", "waiting")

    def __init__(self) -> None:
        self.failed: list[_Attempt] = []
        self.waiting: list[_Attempt] = []  # They count on this question.


class _Attempt:
    """The search for a candidate that meets one need."""

    __slots__ = ("first", "owner", "place", "problem", "rest")

    def __init__(self, owner: _Answer, need: Need) -> None:
        self.owner, self.place, self.problem, self.rest = (
            owner,
            need.place[-PATH_MAX - 1 :],
            need.problem[: 4 * PATH_MAX],
            iter(need.candidates),
        )
        self.first: _Answer | None = None


class _Search(Generic[Question]):
    def __init__(self, needs_of: Callable[[Question], Iterable[Need]], work: Work) -> None:
        self._needs_of = needs_of
        self._work = work
        self._answers: dict[Question, _Answer] = {}
        self._new: deque[tuple[Question, _Answer]] = deque()
        self._again: list[_Attempt] = []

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
        """Wait for the next candidate that has not failed.

        Without one, the question fails, and those that counted on it go on.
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


def unmet(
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
