"""PURE. The fix for a node that can't start because its disk is full."""

from __future__ import annotations

from collections.abc import Sequence

from raftlog.config.topic import keeps_every_key
from raftlog.text.shell import shell_command, with_options

from ..facts import Directory, Facts
from ..findings import Fix


def fixes_while_stopped(facts: Facts, disk: Sequence[Directory], topic: str) -> tuple[Fix, ...]:
    """Return the commands that need no running node, if `doctor DIR` has read this disk."""
    if any(directory.host for directory in disk):  # These brokers have answered, so they run.
        return ()
    place = next((directory for directory in disk if directory.largest == topic), disk[0])
    is_refused = keeps_every_key(lambda name: facts.topic_setting(topic, name))
    command = shell_command(
        "raftlog", "disk", "free", *with_options([place.path, "TOPIC" if is_refused else topic])
    )
    return (
        Fix(
            command,
            (
                "if the node has stopped: shows which old records it can delete. "
                "The other commands need a running node"
            ),
        ),
    )
