"""The manual's list of the SQL that is known to give PostgreSQL's answer."""

from __future__ import annotations

import re

from manual.markdown import table
from raftlog.pipelines.tables.sql.captured.known import FAMILIES, GROUPS, LITERALS, Group

FORMS = {"aggregate": "aggregate or window function", "window": "window function"}


def _listed(texts: list[str] | tuple[str, ...]) -> str:
    return ", ".join(f"`{each}`" for each in texts)


def _row(group: Group) -> tuple[str, str, str]:
    written = [re.sub(r"\{(.*?)\}", r"\1", each.partition(" => ")[0]) for each in group.uses]
    note = "only in UTC" if group.needs_utc else FORMS.get(group.form, "")
    return _listed(written), _listed(group.words), note


def uses() -> str:
    return table(("uses", "`T` stands for", "note"), map(_row, GROUPS))


def words() -> str:
    families = [(f"`{name}`", _listed(types)) for name, types in FAMILIES.items()]
    literals = [(f"`{name}`", f"a literal: {each.meaning}") for name, each in LITERALS.items()]
    return table(("word", "stands for"), [*families, *literals])
