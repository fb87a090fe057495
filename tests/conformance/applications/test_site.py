"""The manual as a site: Chromium reads and searches it, and needs no other host for that."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

import pytest
from playwright.sync_api import Browser, Page, Route, expect, sync_playwright

from tests.browser import CHROMIUM, QUIET, needs_chromium
from tests.manual_pages import ROOT

TIMEOUT_MS: Final = 60_000
PHONE: Final = {"width": 375, "height": 700}

pytestmark = pytest.mark.long


def build_site(directory: Path, *, root: Path = ROOT) -> subprocess.CompletedProcess[str]:
    # A copy of the tree uses the environment of the original.
    environment = ROOT / os.environ.get("VENV_DIRECTORY", ".venv")
    return subprocess.run(
        [root / "scripts" / "site", directory],
        env={**os.environ, "VENV_DIRECTORY": str(environment)},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("site")
    built = build_site(directory)
    assert built.returncode == 0, built.stderr

    handler = partial(SimpleHTTPRequestHandler, directory=directory)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        yield launched
        launched.close()


@pytest.fixture
def page(address: str, browser: Browser) -> Iterator[Page]:
    """A page whose scripts must not fail, and which must request only files of the site."""
    problems: list[str] = []

    def allow_only_the_site(route: Route) -> None:
        if route.request.url.startswith(address):
            route.continue_()
        else:
            problems.append(f"a request to another host: {route.request.url}")
            route.abort()

    expect.set_options(timeout=TIMEOUT_MS)
    context = browser.new_context(base_url=address)
    context.route("**/*", allow_only_the_site)
    opened = context.new_page()
    opened.set_default_timeout(TIMEOUT_MS)
    opened.on("pageerror", lambda error: problems.append(str(error)))
    yield opened
    # The theme loads its search index late. Closing would make that request fail.
    opened.wait_for_load_state("networkidle")
    context.unroute_all(behavior="wait")
    context.close()
    assert problems == []


@needs_chromium
def test_a_search_leads_to_the_guide(page: Page) -> None:
    page.goto("/")
    search = page.get_by_role("textbox", name="Search")
    search.click()
    expect(page.locator(".md-search-result__meta")).to_have_text("Type to start searching")
    search.press_sequentially("lost quorum")
    page.locator(".md-search-result a[href*='recovering/lost-quorum/']").first.click()
    expect(page.locator(".md-content h1")).to_contain_text("Recover a lost quorum")


@needs_chromium
@pytest.mark.parametrize(
    "path",
    [
        pytest.param("recovering/troubleshooting", marks=pytest.mark.soak),
        "concepts/replication",
        "reference/configuration",
    ],
)
def test_a_page_fits_on_a_phone(page: Page, path: str) -> None:
    page.set_viewport_size(PHONE)
    page.goto(f"/{path}/")
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    assert page.evaluate("[...document.images].every(image => image.naturalWidth > 0)")


@pytest.fixture
def tree(address: str, tmp_path: Path) -> Path:
    """A copy of the source tree whose manual has one page.

    The build for `address` installs the generator, which the copy can't do.
    """
    tree = tmp_path / "tree"
    shutil.copytree(ROOT / "scripts", tree / "scripts")
    shutil.copy(ROOT / "pyproject.toml", tree)
    docs = tree / "raftlog" / "docs"
    docs.mkdir(parents=True)
    (docs / "index.md").write_text("# Manual\n", encoding="utf-8")
    return tree


@pytest.mark.parametrize("target", ["missing.md", "#missing"])
def test_a_broken_link_fails_the_build(target: str, tree: Path, tmp_path: Path) -> None:
    index = tree / "raftlog" / "docs" / "index.md"
    index.write_text(f"# Manual\n\n[A link]({target})\n", encoding="utf-8")
    built = build_site(tmp_path / "site", root=tree)
    assert built.returncode != 0
    assert f"link '{target}'" in built.stderr


def test_the_error_page_works_under_a_path(
    tree: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SITE_URL", "https://example.com/raftlog/")
    built = build_site(tmp_path / "site", root=tree)
    assert built.returncode == 0, built.stderr
    assert 'href="/raftlog/manual.css"' in (tmp_path / "site" / "404.html").read_text(
        encoding="utf-8"
    )


def test_a_directory_with_other_files_is_not_emptied(tmp_path: Path) -> None:
    notes = tmp_path / "notes.txt"
    notes.touch()
    assert "choose an empty directory" in build_site(tmp_path).stderr
    assert notes.exists()


def test_a_path_through_a_missing_directory_is_checked_too(tmp_path: Path) -> None:
    notes = tmp_path / "work" / "notes.txt"
    notes.parent.mkdir()
    notes.touch()
    assert "choose an empty directory" in build_site(tmp_path / "missing" / ".." / "work").stderr
    assert notes.exists()
