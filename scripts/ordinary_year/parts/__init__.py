"""The parts of the year. To add one, write a module with EVENTS, and list it in PARTS."""

from typing import Final

from . import application

OPENING: Final = application.OPENING  # It starts the shop, so each year begins with it.
PARTS: Final = {"application": application.EVENTS}
