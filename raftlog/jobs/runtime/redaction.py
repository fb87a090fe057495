"""Removes the secrets of a job from text, before it goes into a log or a status."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import quote, unquote

from raftlog.client.errors import InvalidArgument
from raftlog.client.session import Session
from raftlog.pipeline.links import Destination
from raftlog.text.passwords import HIDDEN, secrets_of, without_passwords

from .job_file import VARIABLE, Job, with_variables

# A shorter secret is hidden only as a whole word, or it would be found in most lines.
ANYWHERE_CHARS_MIN: Final = 4
# A shorter password in a client file is often also a name, which advice needs.
PASSWORD_CHARS_MIN: Final = 8
QUERY_CHARS_MAX: Final = 20_000
QUOTED: Final = re.compile(r"(?<!\w)'.*?'(?!\w)")  # An apostrophe within a word is no quote.
# The parts of SQL that can hold any text. One that is not closed reaches to the end. Comments can
# be nested, so one that contains the start of another reaches to the end too.
SQL_TEXT: Final = re.compile(
    r"""(?P<name>"[^"]*")
    | (?P<comment>--[^\r\n]* | /\*(?:(?!/\*).)*?\*/ | /\*.*)
    | \b[eE]'(?:[^'\\]|\\.|''|'\s*\n\s*')*+'?
    | '(?:[^']|'')*+'?
    | (?<![\w$])(?P<tag>\$\w*\$).*?(?:(?P=tag)|\Z)""",
    re.VERBOSE | re.DOTALL,
)


class Redaction:
    """Shows the values of a job's variables as `${NAME}`, and the passwords in URLs as `***`.

    It also hides the passwords in the client files of `sessions`, before and after a rotation.
    """

    def __init__(self, job: Job, sessions: Sequence[Session] = ()) -> None:
        self._sessions = sessions
        self._job = job
        shown: dict[str, str] = {}
        for text in job.texts():
            with suppress(InvalidArgument):
                text_in_use = with_variables(text)
                for url in re.findall(r"://\S+", text_in_use):
                    shown |= dict.fromkeys(secrets_of(url), HIDDEN)
            for found in VARIABLE.finditer(text):
                if not found[1]:
                    shown[os.environ.get(found[2], "")] = found[0]
        # Libraries quote and escape what they print, and a log is read line by line.
        forms = {
            form.strip(): name
            for secret, name in shown.items()
            for form in (
                *secret.splitlines(),
                quote(secret, safe="", errors="replace"),
                unquote(secret),
                repr(secret)[1:-1],
            )
            if form.strip()
        }
        secrets = sorted(forms, key=len, reverse=True)  # One secret may be a part of another.
        self._names = [forms[secret] for secret in secrets]
        self._pattern = re.compile("|".join(map(_group_of, secrets)), re.IGNORECASE)

    def __call__(self, text: str) -> str:
        if self._names:
            text = self._pattern.sub(lambda found: self._names[(found.lastindex or 1) - 1], text)
        passwords = (secret for session in self._sessions for secret in session.secrets)
        for password in sorted(passwords, key=len, reverse=True):
            if len(password) >= PASSWORD_CHARS_MIN:
                text = text.replace(password, HIDDEN)
        return without_passwords(text)

    def target(self, destination: Destination) -> str | None:
        """Return a sink's place as the job's file has it, or None if it has no variable."""
        given = self._job.values.get(destination.format)
        if not isinstance(given, list) or not VARIABLE.search(given[-1]):
            return None
        if destination.format == "postgres":  # Its address is known to have no password.
            return self(destination.place)
        return without_passwords(given[-1], given[-1])

    def query(self, text: str) -> str:
        """Also hide all strings and comments, because any of them may be a key or a salt."""
        bare = SQL_TEXT.sub(
            lambda found: found["name"] or (" " if found["comment"] else f"'{HIDDEN}'"), text
        )
        return self(bare).strip()[:QUERY_CHARS_MAX]


def without_strings(text: str, *, query: str) -> str:
    """Hide the strings of a query where a text, such as an error of DuckDB, quotes them."""
    for found in SQL_TEXT.finditer(query):
        if found[0].startswith("'") and len(found[0].strip("'")) >= ANYWHERE_CHARS_MIN:
            text = text.replace(found[0], f"'{HIDDEN}'")
            # A quoted value may contain the string, as the result of `'salt' || id` does.
            for value in QUOTED.findall(text):
                text = text.replace(value, value.replace(found[0].strip("'"), HIDDEN))
    return text


def _group_of(secret: str) -> str:
    group = f"({re.escape(secret)})"
    return group if len(secret) >= ANYWHERE_CHARS_MIN else rf"(?<!\w){group}(?!\w)"
