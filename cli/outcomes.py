"""The results of a command that changes several things, of which some may fail."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.arguments import about as about
from raftlog.clients.connection.errors import ClientError

from .command import CommandSession
from .exits import exit_status
from .terminal.output import print_error, print_json, print_rows, print_text


class Outcome(NamedTuple):
    """The result for one thing: its name, its fields in JSON, and the error if it failed."""

    subject: str
    fields: Mapping[str, Any]
    problem: ClientError | None = None


def report(
    session: CommandSession,
    outcomes: Sequence[Outcome],
    *,
    done: str,
    line: Callable[[Outcome], str] | None = None,
    columns: Sequence[str] | None = None,
    summary: Mapping[str, Any] | None = None,
) -> int:
    """Print what was done, and one error for each failure. Returns the exit status.

    What was done is printed as a table with these `columns`, or line by line with the text of
    `line`. JSON has the `summary`, a list with the name `done`, and a list `failed`, in which each
    item also has its `error`.
    """
    succeeded = [outcome for outcome in outcomes if outcome.problem is None]
    failed = [outcome for outcome in outcomes if outcome.problem is not None]
    if session.as_json:
        problems = [dict(outcome.fields) | {"error": str(outcome.problem)} for outcome in failed]
        print_json(
            {
                **(summary or {}),
                done: [dict(outcome.fields) for outcome in succeeded],
                "failed": problems,
            }
        )
    elif columns is not None:
        if succeeded or not failed:
            print_rows(columns, [outcome.fields for outcome in succeeded])
    else:
        for outcome in succeeded:
            print_text(line(outcome) if line is not None else f"{done} {outcome.subject}")
    for outcome in failed:
        print_error(about(outcome.subject, outcome.problem))
    return exit_status(failed[0].problem) if failed and failed[0].problem is not None else 0


def of_topics(done: Iterable[str], failed: Mapping[str, ClientError]) -> list[Outcome]:
    """Return the outcomes of the topics that were changed, and of those that failed."""
    return [
        Outcome(f"topic {name}", {"topic": name}, failed.get(name)) for name in (*done, *failed)
    ]


def problem_of(
    change: Callable[[], object], kind: type[ClientError] = ClientError
) -> ClientError | None:
    """Make a change, and return its error of this kind, if any.

    `Admin` wraps an error to add its subject. This returns the inner error, because an Outcome has
    its own subject.
    """
    try:
        change()
    except kind as error:
        return error.__cause__ if isinstance(error.__cause__, ClientError) else error
    return None


def of_partitions(
    done: Mapping[TopicPartition, Mapping[str, Any]], failed: Mapping[TopicPartition, ClientError]
) -> list[Outcome]:
    """Return the outcomes of the partitions that succeeded, and of those that failed.

    `done` has further JSON fields for each partition.
    """
    return [
        *(of_partition(key, None, **fields) for key, fields in done.items()),
        *(of_partition(key, error) for key, error in failed.items()),
    ]


def of_partition(partition: TopicPartition, result: ClientError | object, **fields: Any) -> Outcome:
    """Return the outcome for one partition.

    It has failed if `result` is a ClientError. Otherwise its JSON also has `fields`.
    """
    identity = {"topic": partition.topic, "partition": partition.partition}
    if isinstance(result, ClientError):
        return Outcome(str(partition), identity, result)
    return Outcome(str(partition), identity | fields)
