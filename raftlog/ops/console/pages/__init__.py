"""The pages of the console.

Each module has its `ROUTES`. A page in the navigation also has a `TAB`, which is its title and its
path. Start with `topics.py`.

    The cluster   overview, quorum (voters, links and history), broker
    Topics        topics, topic_summary, topic_settings, topic_changes, readers (a topic's groups)
    Records       records (a list), live (its new rows), record (one record, and sending),
                  exports, current_rows, sql, schemas
    Groups        groups, group, deliveries (of a queue)
    The pipeline  pipeline (the map), jobs, owner (of a topic or a group)
    Access        users, acls, quotas, transactions
"""

from __future__ import annotations

from typing import Final

from . import (
    acls,
    broker,
    current_rows,
    deliveries,
    exports,
    group,
    groups,
    jobs,
    live,
    overview,
    owner,
    pipeline,
    quorum,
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
    quorum,
    pipeline,
    owner,
    broker,
    *TOPICS,
    live,
    exports,
    current_rows,
    sql,
    groups,
    group,
    deliveries,
    jobs,
    schemas,
    users,
    acls,
    quotas,
    transactions,
)
TABS: Final = tuple(page.TAB for page in PAGES if hasattr(page, "TAB"))
