"""What the console sends again is unchanged, and stays in its partition."""

from __future__ import annotations


class Checks:
    pass
