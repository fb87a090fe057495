"""What the user has said about a program: how to start it, and where its results are."""

from __future__ import annotations

import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftlog.base.errors import InvalidTopic
from raftlog.base.ids import TopicName
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.node.core.controller.topics import check_topic_name

BOOTSTRAP: Final = "{bootstrap}"  # It stands for the cluster's addresses in a command.
ONE_WORD: Final = r"^\s*(\S+)\s*$"  # Other lines of a producer are its log.
PORT_MAX: Final = 65535


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """The fields are the keys of a scenario's table `program`, which scenario_keys.py describes."""

    command: tuple[str, ...] = ()
    input: str | None = None
    output: str | None = None
    arrived: tuple[str, ...] = ()
    examples: Path | None = None
    id: str | None = None
    output_id: str | None = None
    printed: Path | None = None
    pattern: str | None = None
    exactly_once: bool = False
    in_order: bool = False
    restarts: bool = False
    base_port: int | None = None

    @property
    def is_producer(self) -> bool:
        return self.input is None

    @property
    def topics(self) -> list[str]:
        return [name for name in (self.input, self.output) if name is not None]

    @property
    def output_field(self) -> str | None:
        """The field of the output that has the id. None stands for the key."""
        return self.output_id or self.id

    def check(self, *, nodes: int) -> None:
        """Raise InvalidArgument unless a run can start this program and find its results."""
        self._check_shape()
        for command in filter(None, (self.command, self.arrived)):
            if shutil.which(command[0]) is None:
                raise InvalidArgument(f"can't run {command[0]!r}: {_why_not_runnable(command[0])}")
        for topic in self.topics:
            try:
                check_topic_name(TopicName(topic))
            except InvalidTopic as error:
                raise InvalidArgument(str(error)) from None
        try:
            re.compile(self.pattern or "")
        except re.error as error:
            raise InvalidArgument(f"--pattern is no regular expression: {error}") from None
        if self.base_port is not None and not 0 < self.base_port <= PORT_MAX + 1 - nodes:
            raise InvalidArgument(f"--base-port must begin {nodes} ports from 1 to {PORT_MAX}")

    def _check_shape(self) -> None:
        if (self.output is None) == (not self.arrived) or (self.arrived and self.is_producer):
            raise InvalidArgument(
                "say where the program's records are: --input and --output if it reads one topic "
                "and writes another, only --output if it is a producer that prints their ids, or "
                "--input and --arrived if it writes elsewhere; see `raftlog docs own-service`"
            )
        if self.input == self.output:
            raise InvalidArgument("--input and --output must be two topics")
        if self.is_producer and not self.command and self.printed is None:
            raise InvalidArgument(
                "give the producer's command after --, or with --printed the file to which it "
                "appends the ids of its records"
            )
        if self.is_producer and self.examples is not None:
            raise InvalidArgument("--examples needs --input")
        if not self.is_producer and (self.printed is not None or self.pattern is not None):
            raise InvalidArgument(
                "--printed and --pattern are for a producer, which has no --input"
            )
        if self.output_id is not None and self.output is None:
            raise InvalidArgument("--output-id needs --output")


def _why_not_runnable(word: str) -> str:
    if os.path.isfile(word) and os.access(word, os.X_OK):
        return f"it is not on the PATH, so write .{os.sep}{word}"
    if os.path.isfile(word):
        return "the file is not executable; put its interpreter, such as python, before it"
    if "=" in word.partition(" ")[0]:
        return "no shell runs the command, so put `env` before its variables"
    if " " in word:
        return "no shell runs the command, so give each word apart"
    return "there is no such program"
