"""Green means that the data arrives: a test that knows no causes. Start in test_arrival.py.

events.py    what happens to the pipeline, and how it is mended
pipeline.py  its processes, its sources and its outputs
displays.py  what `doctor`, `jobs`, the map and the metrics say
rule.py      compares the displays with what has arrived
patches.py   shortens raftlog's time limits, and switches its error reports off
"""
