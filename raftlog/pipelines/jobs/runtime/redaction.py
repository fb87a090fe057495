"""Removes the secrets of a job from text, before it goes into a log or a status."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftlog.base.text.passwords import (
    ANYWHERE_CHARS_MIN,
    HIDDEN,
    secret_variables,
    secrets_of,
    with_names,
    without_passwords,
    without_secrets,
)
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.job_state.links import Destination

from .job_file import VARIABLE, Job, with_variables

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
    """Shows the values of a job's variables as `${NAME}`, and then applies `without_secrets`."""

    def __init__(self, job: Job) -> None:
        self._job = job
        shown: dict[str, str] = {}
        for text in job.texts():
            with suppress(InvalidArgument):
                text_in_use = with_variables(text)
                for url in re.findall(r"://\S+", text_in_use):
                    shown |= dict.fromkeys(secrets_of(url), HIDDEN)
            shown |= _variables_in(text)
        self._names = shown

    def __call__(self, text: str) -> str:
        return without_secrets(self._with_names(text))

    def _with_names(self, text: str) -> str:
        return with_names(text, secret_variables() | self._names)

    def in_place(self, text: str, destination: Destination) -> str:
        """Hide the variables of a sink's place, in that place or in the name of one of its tables.

        Nothing else changes, so that `jobs verify` can fill them in again.
        """
        # A database's address has no password, but its user or its name may be equal to one.
        names = {} if destination.format == "postgres" else secret_variables()
        given = self._job.values.get(destination.format)
        if isinstance(given, list):
            names |= _variables_in(given[-1])
        return with_names(text, names, ignores_case=False)

    def destination(self, real: Destination) -> Destination:
        """Return a destination that is equal to the real one, but has no value of a variable."""
        place = self.in_place(real.place, real)
        if place == real.place:
            return real
        return replace(real, place=place, digest=real.place_id, real_scheme=real.scheme)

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
        # Without strings, what follows a name such as `token` is only more SQL.
        return self._with_names(bare).strip()[:QUERY_CHARS_MAX]


def real_destination(reported: Destination, *, job: str, target: str | None) -> Destination:
    """Fill in the variables of a reported place. Raises InvalidArgument if they have other values.

    Other clients may write a report. Its digest keeps them from choosing where a secret is sent.
    """
    if reported.digest is None:
        return reported
    for text in filter(None, (reported.place, target)):
        with suppress(InvalidArgument):
            filled = with_variables(text)
            for place in (filled, os.path.abspath(filled), without_passwords(filled, filled)):
                if (real := replace(reported, place=place, digest=None)) == reported:
                    return real
    names = ", ".join(dict.fromkeys(found[2] for found in VARIABLE.finditer(reported.place)))
    raise InvalidArgument(
        f"the job {job} writes to {reported.place}; set {names} as for that job, or give its file "
        "with --file jobs.toml"
    )


def without_strings(text: str, *, query: str) -> str:
    """Hide the strings of a query where a text, such as an error of DuckDB, quotes them."""
    for found in SQL_TEXT.finditer(query):
        if found[0].startswith("'") and len(found[0].strip("'")) >= ANYWHERE_CHARS_MIN:
            text = text.replace(found[0], f"'{HIDDEN}'")
            # A quoted value may contain the string, as the result of `'salt' || id` does.
            for value in QUOTED.findall(text):
                text = text.replace(value, value.replace(found[0].strip("'"), HIDDEN))
    return text


def _variables_in(text: str) -> dict[str, str]:
    """Return `${NAME}` by value, also by the form that a value has within an absolute path."""
    names = {}
    for found in VARIABLE.finditer(text):
        if not found[1]:
            value = os.environ.get(found[2], "")
            path = os.path.normpath(value.removeprefix("file://"))
            path = re.sub(r"^(\.\.?([/\\]|$))+", "", path)
            names[value] = found[0]
            if path.strip("/"):
                names[path] = found[0]
    return names
