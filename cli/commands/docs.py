"""`raftlog docs`: the manual, which is installed with the package."""

from __future__ import annotations

import os
import re
import sys
import textwrap
from collections.abc import Iterator
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

import raftlog
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError

from ..command import CommandSession, command
from ..terminal.output import print_json, print_list, print_text, terminal_width

# A page is known by the name of its file alone, so these names are unique in all folders.
MANUAL: Final = Path(raftlog.__file__).with_name("docs")
WIDTH_MAX: Final = 120  # Longer lines are hard to read.
SUGGESTIONS_MAX: Final = 5
# Blocks of code match too, so that a comment in one is not taken for a heading.
HEADING_OR_CODE: Final = re.compile(
    r"^(?P<level>#+) (?P<title>.*)|^ *```(?s:.*?)^ *```", re.MULTILINE
)
LINK_OR_COMMENT: Final = re.compile(r"!?\[([^\]]*)\]\([^)]*\)|<!--(?s:.*?)-->")
FOUND_MAX: Final = 12
EXCERPT_CHARS: Final = 90
HISTORY: Final = "changelog"  # A search lists this page last.


class Found(NamedTuple):
    """A section that a search has found."""

    page: str
    section: str
    text: str


def register(app: typer.Typer) -> None:
    examples = ("docs tutorial", "docs retention.ms", "docs configuration | grep retention")
    command(app, "docs", *examples, is_local=True)(docs)


def docs(
    session: CommandSession,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PAGE]...",
            help="The name of a page, or words to search for. Default: list the pages.",
        ),
    ] = None,
) -> None:
    """Show the manual: a tutorial, guides and references.

    The references cover commands, settings, metrics and Python names. If no page has the name, this
    lists the sections that contain it.
    """
    if not words:
        rows = [
            {"page": path.stem, "title": _title(path.read_text(encoding="utf-8"))}
            for path in sorted(MANUAL.rglob("*.md"), key=lambda path: path.stem)
        ]
        print_list(("page", "title"), rows, as_json=session.as_json)
        return
    page = " ".join(words)
    # A page shows its links as `../recovering/restore.md#steps`, so that form names a page, too.
    if _name(page) not in _pages() and (found := search(page)):
        _show_found(found, as_json=session.as_json)
        return
    text = read_page(_name(page))
    if not sys.stdout.isatty():
        print_text(text.rstrip())
        return
    from ..terminal.markdown import show_markdown

    # Otherwise `less` prints the codes of the colours.
    os.environ["LESS"] = f"-R {os.environ.get('LESS', '')}"
    show_markdown(text, width=min(terminal_width(), WIDTH_MAX))


def _show_found(found: list[Found], *, as_json: bool) -> None:
    if as_json:
        print_json([each._asdict() for each in found])
        return
    for each in found[:FOUND_MAX]:
        show_page = shell_command("raftlog", "docs", each.page)
        print_text(f"{show_page}  # {each.section}\n    {each.text}")
    if len(found) > FOUND_MAX:
        print_text(f"and {len(found) - FOUND_MAX} more; --json prints all")


def search(wanted: str) -> list[Found]:
    """Return the sections that contain all words, whatever their case, the most relevant first."""
    words = [re.escape(word) for word in wanted.split()]
    if not words:
        return []
    phrase, *patterns = (re.compile(each, re.IGNORECASE) for each in (" ".join(words), *words))
    ranked = []
    for path in MANUAL.rglob("*.md"):
        for title, body in _sections_of(path.read_text(encoding="utf-8")):
            counts = [len(each.findall(f"{title} {body}")) for each in patterns]
            if all(counts):
                in_body = phrase.search(body)
                rank = (path.stem == HISTORY, not phrase.search(title), not in_body, -min(counts))
                text = _excerpt(body, in_body or patterns[-1].search(body))
                ranked.append((rank, Found(path.stem, title, text)))
    return [found for _, found in sorted(ranked)]


def _sections_of(text: str) -> Iterator[tuple[str, str]]:
    """Yield each heading, and the text up to the next one as one line without link targets."""
    headings = _headings(text)
    ends = [*(each.start() for each in headings[1:]), len(text)]
    for heading, end in zip(headings, ends, strict=True):
        body = LINK_OR_COMMENT.sub(r"\1", text[heading.end() : end])
        yield heading["title"], " ".join(body.split())


def _excerpt(body: str, found: re.Match[str] | None) -> str:
    """Return the words around the match, or the first words."""
    before = 0 if found is None else max(found.start() - EXCERPT_CHARS // 3, 0)
    start = body.rfind(" ", 0, before) + 1
    return ("… " if start else "") + textwrap.shorten(body[start:], EXCERPT_CHARS, placeholder=" …")


def _headings(text: str) -> list[re.Match[str]]:
    return [found for found in HEADING_OR_CODE.finditer(text) if found["level"]]


def _pages() -> dict[str, Path]:
    return {path.stem: path for path in MANUAL.rglob("*.md")}


def read_page(name: str, *, section: str = "") -> str:
    """Return a page, or the section with this anchor. Raises ClientError."""
    pages = _pages()
    if name not in pages:
        raise _no_such_page(name, sorted(pages))
    text = pages[name].read_text(encoding="utf-8")
    return _section(text, section) if section else text


def _section(text: str, anchor: str) -> str:
    """Return a section and its subsections, with the heading levels of a page."""
    headings = _headings(text)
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
