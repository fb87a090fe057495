"""The time of a node: that of most machines, so that one wrong clock expires nothing early.

cluster_clock.py   the clock that all parts of a node read: start here
comparison.py      compares the machine's clock with the others, at the active controller
saved_time.py      the file with the time of the last run, by which a node notices a long stop

The controller counts the votes with `core/clock_votes.py`. The request is in `protocol/clocks.py`.
"""
