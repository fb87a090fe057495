"""A session lasts only as long as its login."""

from __future__ import annotations


class Checks:
    pass
