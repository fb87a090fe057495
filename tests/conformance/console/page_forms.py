"""Reads the forms of a page, for tests without a browser."""

from __future__ import annotations

import html
import re


def hidden_in(page: str, marker: str) -> dict[str, str]:
    """Return the hidden fields of the first form that contains `marker`."""
    forms = [form for form in re.findall(r"<form\b.*?</form>", page, re.S) if marker in form]
    assert forms, page
    found = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', forms[0])
    return {name: html.unescape(value) for name, value in found}
