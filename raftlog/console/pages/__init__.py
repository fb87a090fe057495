"""The pages of the console.

Each module has its `ROUTES` and, if it stands in the navigation, its `TAB`: the name and the
address.
"""

from __future__ import annotations

from typing import Final

from . import (
    acls,
    broker,
    deliveries,
    group,
    groups,
    overview,
    quotas,
    readers,
    record,
    records,
    schemas,
    sql,
    topic_changes,
    topic_settings,
    topic_summary,
    topics,
    transactions,
    users,
)

TOPICS: Final = (topics, topic_summary, records, record, readers, topic_settings, topic_changes)
PAGES: Final = (
    overview,
    broker,
    *TOPICS,
    sql,
    groups,
    group,
    deliveries,
    schemas,
    users,
    acls,
    quotas,
    transactions,
)
TABS: Final = tuple(page.TAB for page in PAGES if hasattr(page, "TAB"))
