"""Finds Chromium, for the tests that need a real browser."""

from __future__ import annotations

import os
import shutil
from typing import Final

import pytest

CHROMIUM: Final = (
    os.environ.get("CHROMIUM")
    or shutil.which("chromium")
    or shutil.which("chromium-browser")
    or shutil.which("google-chrome")
)
QUIET: Final = (
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)

needs_chromium = pytest.mark.skipif(
    CHROMIUM is None,
    reason="Chromium is not installed: `apt install chromium`, or give its path in CHROMIUM",
)
