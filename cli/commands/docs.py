"""`raftlog docs`: the manual, which is installed with the package."""

from __future__ import annotations

import json
import os
import re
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
# Blocks of code match too, so that a comment in one is not taken for a heading.
HEADING_OR_CODE: Final = re.compile(
    r"^(?P<level>#+) (?P<title>.*)|^ *```(?s:.*?)^ *```", re.MULTILINE
)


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
    if page is None:
        rows = [
            {"page": path.stem, "title": _title(path.read_text(encoding="utf-8"))}
            for path in sorted(MANUAL.rglob("*.md"), key=lambda path: path.stem)
        ]
        print_list(("page", "title"), rows, as_json=session.as_json)
        return
    # A page shows its links as `../recovering/restore.md#steps`, so that form names a page, too.
    text = read_page(_name(page))
    if not sys.stdout.isatty():
        print_text(text.rstrip())
        return
    from ..terminal.markdown import show_markdown

    # Otherwise `less` prints the codes of the colours.
    os.environ["LESS"] = f"-R {os.environ.get('LESS', '')}"
    show_markdown(text, width=min(terminal_width(), WIDTH_MAX))


def read_page(name: str, *, section: str = "") -> str:
    """Return a page, or the section with this anchor. Raises ClientError.

    The name of a page that was merged into another gives the section that it became.
    """
    aliases = json.loads((MANUAL / "aliases.json").read_text(encoding="utf-8"))
    links = {_name(old): new for old, new in aliases.items()}
    links |= {path.stem: str(path.relative_to(MANUAL)) for path in MANUAL.rglob("*.md")}
    if name not in links:
        raise _no_such_page(name, sorted(links))
    file, _, alias_anchor = links[name].partition("#")
    text = (MANUAL / file).read_text(encoding="utf-8")
    anchor = section or alias_anchor
    return _section(text, anchor) if anchor else text


def _section(text: str, anchor: str) -> str:
    """Return a section and its subsections, with the heading levels of a page."""
    headings = [found for found in HEADING_OR_CODE.finditer(text) if found["level"]]
    index = [anchor_of(heading["title"]) for heading in headings].index(anchor)
    first, *later = headings[index:]
    level = len(first["level"])
    end = next((each.start() for each in later if len(each["level"]) <= level), len(text))
    section = text[first.start() : end].rstrip() + "\n"
    return HEADING_OR_CODE.sub(lambda found: found[0].removeprefix("#" * (level - 1)), section)


def anchor_of(title: str) -> str:
    """Return the anchor that GitHub and the site give to a heading."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def _no_such_page(name: str, names: list[str]) -> ClientError:
    word = name.lower()
    similar = [each for each in names if word in each] or get_close_matches(word, names, cutoff=0.7)
    hint = f" (similar: {', '.join(similar[:SUGGESTIONS_MAX])})" if similar else ""
    return ClientError(f"there is no page {name!r}{hint}; `raftlog docs` lists all pages")


def _title(text: str) -> str:
    return text.partition("\n")[0].lstrip("# ")


def _name(link: str) -> str:
    return Path(link.partition("#")[0]).name.removesuffix(".md")
