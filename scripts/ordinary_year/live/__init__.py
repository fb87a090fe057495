"""All that the part "live-figures" uses. Its events are in ../parts/live_figures.py.

world.py    a cluster, and the jobs with their standby
clicks.py   sends clicks, and remembers them
partner.py  sends records to `raftlog http`
checker.py  compares the results with DuckDB's over the sent clicks
"""
