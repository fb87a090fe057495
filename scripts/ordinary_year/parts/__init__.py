"""The parts of the year. To add one, write a module with EVENTS, and list it in PARTS.

database.py, sites.py and live_figures.py have no shop, so ../database_year.py, ../sites_year.py
and ../live_year.py run them.
"""

from typing import Final

from . import application, brokers, machine

OPENING: Final = application.OPENING  # It starts the shop, so each cluster begins with it.
# A year with this event opens on the last release. It comes next, so that all others test this one.
UPGRADE: Final = brokers.UPGRADE
PARTS: Final = {
    "application": application.EVENTS,
    "brokers": brokers.EVENTS,
    "machine": machine.EVENTS,
}
