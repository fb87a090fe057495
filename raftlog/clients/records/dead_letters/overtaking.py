"""Says which records have overtaken the dead letters of ordered workers."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.letter_headers import Header, job_headers
from raftlog.base.text.display import counted, printable
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.queries.groups import commits_of, is_ordered
from raftlog.clients.admin.queries.offsets import known_bounds
from raftlog.clients.admin.retry_topics import retry_prefix
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .letters import OpenLetters
from .names import HEADER

OUT_OF_ORDER: Final = (
    "A retry runs dead letters out of order, so old records can overwrite newer state."
)
REPLAY: Final = (
    "To keep the order: stop the workers, go back to each partition's first letter with "
    "reset-offsets, dismiss the letters, and start the workers. All later records run again. "
    "This needs the originals to be still in their topic."
)


def refuse_overtaken(brokers: Brokers, letters: OpenLetters, *, consent: str) -> None:
    """Raise ClientError if a retry would break the order. `consent` says how to retry anyway."""
    if not (lines := retry_risks(brokers, letters)):
        return
    risk, *commands = lines
    text = f"nothing was retried. {risk} To retry out of order, {consent}"
    if commands:  # They come last, because the console shortens a long message.
        text += f". These commands keep the order: {', '.join(f'`{each}`' for each in commands)}"
    raise ClientError(text)


def retry_risks(brokers: Brokers, letters: OpenLetters) -> list[str]:
    """Return the risk of a retry for an ordered group, and then the commands that avoid it.

    There is no risk if no record follows the originals of the letters. Raises ClientError.
    """
    group = letters.group
    commits = {}
    with suppress(ClientError):  # Some brokers refuse this for a share group.
        commits = commits_of(brokers, group)
    if not is_ordered(commits):
        return []
    firsts: dict[TopicPartition, int] = {}
    for letter in letters:
        with suppress(KeyError, ValueError):  # Another program may have written the letter.
            key, offset = _origin(group, letter.headers)
            if key in commits:
                firsts[key] = min(offset, firsts.get(key, offset))
    if not firsts:
        return []
    # The records that the group has yet to handle would run beside the retried ones.
    starts, ends = known_bounds(brokers, list(firsts))
    later_count = sum(
        max(0, max(commits[key].offset, ends.get(key, 0)) - offset - 1)
        for key, offset in firsts.items()
    )
    if not later_count:
        return []
    risk = (
        f"Group {group} handles records in order, and its topics have "
        f"{counted(later_count, 'later offset')} after its dead letters. {OUT_OF_ORDER}"
    )
    if any(offset < starts.get(key, 0) for key, offset in firsts.items()):
        advice = (
            "Some originals are deleted, so a replay would miss them. Retry only if the handler "
            "ignores a record that is older than its state."
        )
        return [printable(f"{risk} {advice}")]
    lines = [f"{risk} {REPLAY}"]
    for key, offset in sorted(firsts.items()):
        if offset < commits[key].offset:  # Otherwise, the reset would skip records.
            place = ("--topic", f"{key.topic}:{key.partition}", "--to-offset", offset)
            options = with_options([group], *place, "--execute")
            lines.append(shell_command("raftlog", "groups", "reset-offsets", *options))
    lines.append(shell_command("raftlog", "groups", "dismiss-dead-letters", names=[group]))
    return [printable(line) for line in lines]


def _origin(group: str, headers: Iterable[Header]) -> tuple[TopicPartition, int]:
    """Return where a letter's job was before any retry. Raises KeyError and ValueError."""
    values = {name: value or b"" for name, value in headers}
    topic = values[f"{HEADER}topic"].decode()
    if topic.startswith(retry_prefix(group)):
        return _origin(group, job_headers(values.items()))
    return TopicPartition(topic, int(values[f"{HEADER}partition"])), int(values[f"{HEADER}offset"])
