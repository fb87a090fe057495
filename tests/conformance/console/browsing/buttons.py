"""A destructive request names what the user saw, and is refused if that has changed."""

from __future__ import annotations


class Checks:
    pass
