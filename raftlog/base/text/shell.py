"""Commands that are printed for people to copy into a shell."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final

from raftlog.base.system.shells import SHELL

type Word = str | int | os.PathLike[str]

KAFKA_START: Final = SHELL.kafka_script("kafka-server-start")


def shell_command(*words: Word, names: Iterable[Word] = ()) -> str:
    """Return a command line from which the user's shell reads exactly these words.

    `names` are the last positional arguments, such as topics and groups. If one of them looks like
    an option, they follow after `--`. Write an option with such a value as one word:
    f"--group={group}".
    """
    last = [str(name) for name in names]
    separator = ["--"] if any(name.startswith("-") for name in last) else []
    return SHELL.command(*map(str, words), *separator, *last)


def with_options(names: Iterable[Word], *options: Word) -> list[Word]:
    """Return positional arguments and options as words for `shell_command`.

    The names come first. If one of them looks like an option, they come last, after `--`.
    """
    words = list(names)
    if any(str(word).startswith("-") for word in words):
        return [*options, "--", *words]
    return [*words, *options]
