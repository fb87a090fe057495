"""The interactive shell of `raftlog sql`. It continues after errors and Ctrl-C."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftlog.base.system.line_editing import editing_lines
from raftlog.base.system.terminal import END_OF_INPUT_KEYS
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.profiles import NoHome, profiles_file
from raftlog.pipelines.tables.sql.completion import WORD_BREAKS, Completer
from raftlog.pipelines.tables.sql.text import split_statements

from ...terminal.output import print_error, print_text
from ...terminal.signals import forget_ctrl_c

PROMPT: Final = "sql> "
NEXT_PROMPT: Final = "...> "
HISTORY_FILE: Final = "sql_history"  # It is beside the profiles.
EXIT_WORDS: Final = ("exit", "quit", ".exit", ".quit", "\\q")
HELP_WORDS: Final = ("help", ".help", "\\?")
TABLES_WORDS: Final = (".tables", "\\dt", "\\d")
# The first characters of the commands of other SQL shells. Such commands have no semicolon.
COMMAND_SIGNS: Final = (".", "\\")
HELP: Final = (
    "End each statement with a semicolon. SHOW TABLES lists the topics, and Tab completes names. "
    f"{END_OF_INPUT_KEYS} or `exit` ends."
)


class Shell:
    def __init__(self, run_statement: Callable[[str], None], completer: Completer) -> None:
        self._run_statement = run_statement
        self._completer = completer
        self._unfinished = ""  # The lines of a statement that has no semicolon yet.

    def run(self) -> None:
        """Read and run statements until the end of the input.

        Raises KeyboardInterrupt for SIGTERM, and if the terminal is closed.
        """
        print_text(HELP, file=sys.stderr)
        with editing_lines(_history_file(), self._complete, word_breaks=WORD_BREAKS):
            while True:
                try:
                    line = self._read_line()
                    # readline drops a KeyboardInterrupt during a completion.
                    if not forget_ctrl_c():
                        raise KeyboardInterrupt
                    if not self._handle(line):
                        return
                except EOFError:
                    print_text("", file=sys.stderr)
                    return
                except KeyboardInterrupt:
                    if not forget_ctrl_c():
                        raise
                    self._unfinished = ""
                    print_text("", file=sys.stderr)
                except (ClientError, UnicodeDecodeError) as error:
                    self._unfinished = ""
                    print_error(str(error))

    def _read_line(self) -> str:
        prompt = NEXT_PROMPT if self._unfinished else PROMPT
        if sys.stdout.isatty():
            return input(prompt)
        print(prompt, end="", file=sys.stderr, flush=True)  # The output is a file of results.
        return input()

    def _handle(self, line: str) -> bool:
        """Run the statements that a line completes.

        Return False if it ends the shell. Raises ClientError.
        """
        word = "" if self._unfinished else line.strip().removesuffix(";").lower()
        if word in EXIT_WORDS:
            return False
        if word in HELP_WORDS:
            print_text(HELP, file=sys.stderr)
            return True
        if word in TABLES_WORDS:
            line = "show tables;"
        elif word.startswith(COMMAND_SIGNS):
            raise ClientError(
                f"{word.split()[0]} is no command; SHOW TABLES lists the topics, "
                "and DESCRIBE their columns"
            )
        statements, self._unfinished = split_statements(f"{self._unfinished}{line}\n")
        for statement in statements:
            self._completer.note(statement)
            self._run_statement(statement)
            sys.stdout.flush()
        return True

    def _complete(self, word: str, before: str, after: str) -> Sequence[str]:
        return self._completer.matches(word, before=self._unfinished + before, after=after)


def _history_file() -> Path | None:
    try:
        return profiles_file().with_name(HISTORY_FILE)
    except NoHome:
        return None
