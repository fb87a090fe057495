"""Serves a console, and opens it in the browser."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from playwright.sync_api import Browser, Page
from raftlog_cli.commands.console import listening

from raftlog.ops.console.serving import make_server
from tests.waiting import eventually

TIMEOUT_MS: Final = 60_000


@contextmanager
def serving(app: Any) -> Iterator[str]:
    """Yield the address of a console."""
    with listening("127.0.0.1", 0) as listener:
        server = make_server(app)
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://localhost:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


@contextmanager
def opened_page(browser: Browser, address: str, **options: Any) -> Iterator[Page]:
    """Yield a page with its own cookies, whose scripts must not fail, and must not be refused."""
    problems: list[str] = []
    with browser.new_context(base_url=address, **options) as context:
        opened = context.new_page()
        opened.set_default_timeout(TIMEOUT_MS)
        opened.on("pageerror", lambda error: problems.append(str(error)))
        opened.on(
            "console",
            lambda message: (
                problems.append(message.text) if "Content Security Policy" in message.text else None
            ),
        )
        yield opened
    assert not problems


def press(page: Page, key: str) -> None:
    """Press a key once the page hears keys. After a navigation, Chromium drops the first ones."""
    page.evaluate(
        "window.hearsKeys = false;"
        "addEventListener('keydown', () => (window.hearsKeys = true), {capture: true, once: true})"
    )

    def hears_keys() -> bool:
        page.keyboard.press("Shift")
        return bool(page.evaluate("window.hearsKeys"))

    eventually(hears_keys, "the page to hear keys")
    page.keyboard.press(key)
