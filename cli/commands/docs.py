"""`raftlog docs`: the manual, which is installed with the package."""

from __future__ import annotations

import json
import os
import sys
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Final

import typer

import raftlog
from raftlog.client.errors import ClientError

from ..command import CommandSession, command
from ..terminal.output import print_list, print_text, terminal_width

# A page is known by the name of its file alone, so these names are unique in all folders.
MANUAL: Final = Path(raftlog.__file__).with_name("docs")
WIDTH_MAX: Final = 120  # Longer lines are hard to read.
SUGGESTIONS_MAX: Final = 5


def register(app: typer.Typer) -> None:
    examples = ("docs tutorial", "docs configuration | grep retention")
    command(app, "docs", *examples, is_local=True)(docs)


def docs(
    session: CommandSession,
    page: Annotated[
        str | None, typer.Argument(help="The name of a page. Default: list the pages.")
    ] = None,
) -> None:
    """Show the manual: a tutorial, guides and references.

    The references cover commands, settings, metrics and Python names.
    """
    pages = {path.stem: path for path in MANUAL.rglob("*.md")}
    if page is None:
        rows = [
            {"page": name, "title": _title(pages[name].read_text(encoding="utf-8"))}
            for name in sorted(pages)
        ]
        print_list(("page", "title"), rows, as_json=session.as_json)
        return
    # A page shows its links as `../guides/restore.md#steps`, so that form names a page, too.
    name = _current_name(page)
    if name not in pages:
        raise _no_such_page(name, sorted(pages))
    text = pages[name].read_text(encoding="utf-8")
    if not sys.stdout.isatty():
        print_text(text.rstrip())
        return
    from ..terminal.markdown import show_markdown

    # Otherwise `less` prints the codes of the colours.
    os.environ["LESS"] = f"-R {os.environ.get('LESS', '')}"
    show_markdown(text, width=min(terminal_width(), WIDTH_MAX))


def _no_such_page(name: str, names: list[str]) -> ClientError:
    word = name.lower()
    similar = [each for each in names if word in each] or get_close_matches(word, names, cutoff=0.7)
    hint = f" (similar: {', '.join(similar[:SUGGESTIONS_MAX])})" if similar else ""
    return ClientError(f"there is no page {name!r}{hint}; `raftlog docs` lists all pages")


def _title(text: str) -> str:
    return text.partition("\n")[0].lstrip("# ")


def _current_name(link: str) -> str:
    """Return the name of the linked page, or of the page that has replaced it."""
    aliases = json.loads((MANUAL / "aliases.json").read_text(encoding="utf-8"))
    replacements = {_name(old): new for old, new in aliases.items()}
    return _name(replacements.get(_name(link), link))


def _name(link: str) -> str:
    return Path(link.partition("#")[0]).name.removesuffix(".md")
