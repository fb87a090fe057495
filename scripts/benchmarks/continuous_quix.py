"""The queries of continuous_setup.py in Quix Streams, exactly once. It has its own environment.

Usage: continuous_quix.py BOOTSTRAP STATE_DIRECTORY QUERY SOURCE TARGET GROUP
"""

import statistics
import sys
from datetime import timedelta

from quixstreams import Application
from quixstreams.dataframe.windows import Collect

bootstrap, state_directory, query, source, target, group = sys.argv[1:]
app = Application(
    bootstrap,
    consumer_group=group,
    state_dir=state_directory,
    auto_offset_reset="earliest",
    commit_interval=1.0,
    loglevel="WARNING",
    processing_guarantee="exactly-once",
)
rows = app.dataframe(app.topic(source))
if query == "window":
    # The page is the records' key, so they need no repartitioning.
    windows = rows.tumbling_window(timedelta(minutes=1)).agg(ms=Collect("ms")).final()
    rows = windows.apply(
        lambda window, key, _timestamp, _headers: {
            "page": key.decode(),
            "n": len(window["ms"]),
            "m": statistics.median(window["ms"]),
        },
        metadata=True,
    )
else:
    if query == "filter":
        rows = rows.filter(lambda click: click["ms"] > 900)
    rows = rows[["id", "page"]]
rows.to_topic(app.topic(target))
app.run()
