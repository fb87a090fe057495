"""Puts the user's input back into a form after an error.

It works on the rendered page, so that no template has to do it. Templates escape all text, and
write attributes in double quotes. So regular expressions can find their tags.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from html import escape, unescape
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

FORM: Final = re.compile(r"<form\b(?P<tag>[^>]*)>.*?</form>", re.DOTALL)
CONTROL: Final = re.compile(
    r"<(?P<kind>input|button|select|textarea)\b(?P<tag>[^>]*)>"
    r"(?:(?P<content>[^<]*(?:<option\b[^>]*>[^<]*</option>\s*)*)</(?P=kind)>)?"
)
OPTION: Final = re.compile(r"<option\b(?P<tag>[^>]*)>(?P<text>[^<]*)</option>")
ATTRIBUTE: Final = re.compile(r'([\w-]+)(?:="([^"]*)")?')

Fields = Sequence[tuple[str, str]]


class Submitted(NamedTuple):
    """A form that was posted to `path`, without its passwords."""

    path: str
    fields: Fields


def with_input(page: str, submitted: Submitted, *, page_path: str) -> str:
    """Return the page with the input in the form that has submitted it, if that form is there."""
    for form in FORM.finditer(page):
        attributes = _attributes(form["tag"])
        path = unquote(urlsplit(attributes.get("action", "")).path) or page_path
        is_same = attributes.get("method") == "post" and path == submitted.path
        if is_same and _can_submit(form[0], submitted.fields):
            before = _unfolded(page[: form.start()])
            # With this attribute, static/refresh.js keeps the input when it updates the page.
            filled = _filled(form[0], submitted.fields).replace(">", " data-edited>", 1)
            return before + filled + page[form.end() :]
    return page


def filter_form(page: str, parameters: Fields) -> str:
    """Return the page's form for these query parameters, filled with them. It may have none."""
    names = {name for name, _ in parameters}
    for form in FORM.finditer(page):
        if _attributes(form["tag"]).keys().isdisjoint({"method", "action"}) and any(
            _is_editable(control) and _attributes(control["tag"]).get("name") in names
            for control in CONTROL.finditer(form[0])
        ):
            return _filled(form[0], parameters)
    return ""


def _can_submit(form: str, fields: Fields) -> bool:
    """True if the form can have sent these fields. Hidden fields tell similar forms apart."""
    editable = set()
    fixed = set()
    for control in CONTROL.finditer(form):
        attributes = _attributes(control["tag"])
        if _is_editable(control):
            editable.add(attributes.get("name"))
        else:
            fixed.add((attributes.get("name"), attributes.get("value", "")))
    return all(name in editable or (name, value) in fixed for name, value in fields)


def _is_editable(control: re.Match[str]) -> bool:
    return control["kind"] != "button" and _attributes(control["tag"]).get("type") != "hidden"


def _filled(form: str, fields: Fields) -> str:
    return CONTROL.sub(lambda control: _filled_control(control, fields), form)


def _filled_control(control: re.Match[str], fields: Fields) -> str:
    attributes = _attributes(control["tag"])
    values = [value for name, value in fields if name == attributes.get("name")]
    if attributes.get("type") in ("checkbox", "radio"):
        is_checked = attributes.get("value", "on") in values
        return _tag("input", attributes, checked="" if is_checked else None)
    if not values or not _is_editable(control):
        return control[0]
    if control["kind"] == "input":
        return _tag("input", attributes, value=values[-1])
    if control["kind"] == "textarea":  # Browsers drop the first line break.
        return f"<textarea{control['tag']}>\n{escape(values[-1])}</textarea>"
    return OPTION.sub(lambda option: _filled_option(option, values), control[0])


def _filled_option(option: re.Match[str], values: Sequence[str]) -> str:
    attributes = _attributes(option["tag"])
    is_selected = attributes.get("value", unescape(option["text"])) in values
    tag = _tag("option", attributes, selected="" if is_selected else None)
    return f"{tag}{option['text']}</option>"


def _unfolded(before: str) -> str:
    """Open the `details` element in which this first part of a page ends, if there is one."""
    head, start, rest = before.rpartition("<details")
    return f"{head}{start} open{rest}" if start and "</details>" not in rest else before


def _attributes(tag: str) -> dict[str, str]:
    return {name: unescape(value) for name, value in ATTRIBUTE.findall(tag)}


def _tag(kind: str, attributes: dict[str, str], **changes: str | None) -> str:
    """Return a start tag. A change to None removes an attribute."""
    texts = (
        f' {name}="{escape(value)}"'
        for name, value in {**attributes, **changes}.items()
        if value is not None
    )
    return f"<{kind}{''.join(texts)}>"
