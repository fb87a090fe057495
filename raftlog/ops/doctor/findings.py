"""The result of a diagnosis, and helpers that write its sentences."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.text.display import counted
from raftlog.pipelines.job_state.problems import Level as Level

NAMED_MAX: Final = 3  # More names do not help a reader. JSON has all of them.
ARGUMENTS_MAX: Final = 200  # Topics in one command, or commands in one finding.


@dataclass(frozen=True, slots=True)
class Fix:
    """A shell command that fixes a finding, or shows more.

    `when` says in which case or where to run it. Replace the words in capitals.
    """

    command: str
    when: str = ""


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong.

    `text` says what, `meaning` says why it matters, and `check` is the name of the check that found
    it.

    `subjects` names all that is affected, such as `orders-0` or `broker 2`. `is_cause` is True if
    it explains other findings.

    Programs should decide by `code` and `figures`, which `raftlog docs problem-codes` lists.
    `since_ms` is when it began, if that is known.
    """

    level: Level
    text: str
    meaning: str
    fixes: tuple[Fix, ...] = ()
    subjects: tuple[str, ...] = ()
    is_cause: bool = False
    check: str = ""
    code: str = ""
    figures: Mapping[str, int | str] = field(default_factory=dict, hash=False)
    since_ms: int | None = None

    def __str__(self) -> str:
        return f"{self.level.upper()} ({self.check}): {self.text}"


@dataclass(frozen=True, slots=True)
class SkippedCheck:
    """A check that could not be made, for example because the user may not see what it needs."""

    check: str
    reason: str


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The findings, the most urgent first, and the checks that could not be made.

    Iteration, `len` and `bool` refer to the findings.

    `notes` are figures that are worth knowing even if nothing is wrong, such as how much the
    archive lacks. `routine_notes` are those of them that every healthy cluster has, such as its
    version. The command prints them only with --json.

    `unknown_subjects` are the jobs and groups, such as `group mail`, for which nothing shows that
    the data arrives. A note explains each.
    """

    findings: tuple[Finding, ...]
    skipped: tuple[SkippedCheck, ...]
    notes: tuple[str, ...] = ()
    routine_notes: tuple[str, ...] = ()
    unknown_subjects: tuple[str, ...] = ()
    # For the metrics: the age of the oldest due job of each group of workers.
    queue_ages_s: Mapping[str, float] = field(
        default_factory=dict, repr=False, compare=False, metadata={"is_internal": True}
    )

    def __iter__(self) -> Iterator[Finding]:
        return iter(self.findings)

    def __len__(self) -> int:
        return len(self.findings)


def listed(names: Iterable[object], noun: str = "") -> str:
    """Return `a`, `a and b` or `a, b, c and 12 more`.

    The noun comes first, in the plural if there are several.
    """
    found = list(map(str, names))
    if len(found) > NAMED_MAX + 1:
        found = [*found[:NAMED_MAX], f"{len(found) - NAMED_MAX:,} more"]
    text = ""
    if found:
        *others, last = found
        text = " and ".join(filter(None, (", ".join(others), last)))
    if not noun:
        return text
    return f"{noun}s {text}" if len(found) > 1 else f"{noun} {text}"


def some(names: Sequence[object], noun: str) -> str:
    """Return `topic a`, or `12 topics (a, b, c and 9 more)`."""
    return (
        f"{noun} {names[0]}"
        if len(names) == 1
        else f"{counted(len(names), noun)} ({listed(names)})"
    )


def verb(count: int, one: str, several: str) -> str:
    return one if count == 1 else several
