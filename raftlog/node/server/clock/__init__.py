"""The time of a node. It follows the majority of machines, so one wrong clock expires nothing.

cluster_clock.py   the clock that all parts of a node read: start here
comparison.py      compares this machine's clock with the others, through the active controller
saved_time.py      the file with the time of the last run, from which a node detects a long stop

The controller counts the votes with `node/core/clock_votes.py`. The request is in
`base/protocol/clocks.py`.
"""
