"""Old state never looks current."""

from __future__ import annotations


class Checks:
    pass
