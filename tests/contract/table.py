"""What each reader must do after each event. The columns are functions of events.py."""

from __future__ import annotations

from typing import Final

EXACT: Final = "exact"  # It continues by itself. Its answer is right, and nothing is reported.
WARNS: Final = "warns"  # The trouble is reported while it lasts. After the remedy, it is exact.
STOPS: Final = "stops"  # It stops with advice. After that advice, it is exact.
GAP: Final = "gap"  # It stops with advice. The loss then stays reported until the user clears it.
SAYS: Final = "says"  # It continues without the lost records, and says so.

# A cell with a star runs only with `--soak`. In each run, a similar reader meets that event, or
# this reader meets a similar one. The chain has a filter and a window. tests/pipelines/workers has
# more events for the ordered worker, and tests/pipelines/jobs/mirror for the mirrors.
TABLE: Final = """
                kill   rival  outage partitions ten_days near   no_right upstream first_copy
group           exact  exact  exact  exact*     exact    warns  warns    (a)      exact
queue           exact  exact  exact  exact      exact    warns  warns    (a)      exact*
later           exact  exact* exact* exact*     exact*   warns* warns*   (a)      exact*
ordered         exact  exact* exact* exact*     exact*   warns* warns*   (a)      exact*
filter          exact* exact* exact* exact*     exact*   warns* warns*   warns*   exact*
window          exact* exact* exact* exact*     exact*   warns* warns*   (b)      exact*
chain           exact  exact  exact  exact      exact    warns  warns    warns    exact
view            exact* exact  exact* exact*     exact*   (f)    warns*   warns*   exact*
delta_append    exact  exact* exact* exact*     exact*   warns* warns*   warns*   exact
delta_upsert    exact* exact  exact* exact*     exact    warns* warns*   warns*   exact*
iceberg_append  exact* exact  exact* exact*     exact*   warns* warns*   warns*   exact*
iceberg_upsert  exact  exact* exact* exact*     exact*   warns* warns*   warns*   exact*
postgres_append exact  exact* exact* exact*     exact*   warns* warns*   warns*   exact*
postgres_upsert exact* exact  exact  exact      exact*   warns* warns    warns    exact
pattern         exact* exact* exact* exact*     exact*   warns* warns    warns    exact*
mirror_same     exact  exact  exact  exact*     exact*   warns  warns*   (c)      exact
mirror_into     exact  exact  exact* exact      exact    warns* warns    (c)      exact*
capture         exact  exact  exact  (d)        exact    (d)    (d)      warns    (d)

                overtaken compacted recreated truncation older_files restore lagging failover move
group           says      (e)       exact     warns      exact       exact*  exact   exact    exact*
queue           says      (e)       exact     exact      exact*      exact   exact   exact    exact
later           says*     (e)       exact*    exact*     exact*      exact   exact*  exact    exact*
ordered         says      (e)       exact*    exact      exact*      exact*  exact*  exact*   exact*
filter          gap*      gap       gap*      gap*       exact*      exact*  exact*  exact*   exact*
window          gap       (b)       gap*      stops      exact*      exact*  exact*  exact*   exact*
chain           gap       exact     gap       gap        exact*      exact   exact   exact    exact*
view            gap       exact     stops*    exact*     exact*      exact*  exact*  exact*   exact*
delta_append    gap*      exact*    gap*      stops*     stops       stops*  stops   exact*   exact*
delta_upsert    gap*      exact     stops*    stops      stops*      stops*  stops*  exact*   exact
iceberg_append  gap       exact*    gap*      stops*     stops*      stops*  stops*  exact*   exact*
iceberg_upsert  gap*      exact*    stops*    stops*     stops*      stops   stops*  exact*   exact*
postgres_append gap*      exact     gap*      stops      stops*      stops*  stops*  exact    exact*
postgres_upsert gap       exact     stops     stops*     stops*      stops*  stops   exact*   exact*
pattern         gap*      exact*    gap       stops*     stops*      stops*  stops*  exact*   exact*
mirror_same     gap       gap       stops     stops      stops*      stops   stops   exact    exact*
mirror_into     gap       gap       gap       gap        gap         gap*    gap*    exact    exact
capture         (d)       (d)       stops     (d)        stops*      stops   stops   exact    exact
"""

# Why a cell does not apply.
REASONS: Final = {
    "(a)": "A program has no status that could differ. `doctor` names the capture itself.",
    "(b)": "A query with windows refuses a compacted topic, which a captured one is.",
    "(c)": "A mirror reports to its target, and that cluster does not know the source's jobs.",
    "(d)": "A capture reads no topic. test_capture_losses.py has its slot's events.",
    "(e)": "Only the program knows whether a tombstone means anything to it.",
    "(f)": "A view refuses a topic whose records expire.",
}


def _columns() -> dict[str, dict[str, str]]:
    columns = {}
    for part in TABLE.strip().split("\n\n"):
        events, *rows = map(str.split, part.splitlines())
        for number, event in enumerate(events, 1):
            columns[event] = {row[0]: row[number] for row in rows}
    return columns


COLUMNS: Final = _columns()  # The cells, by event and reader.
