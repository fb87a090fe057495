"""The metrics of a node, for Prometheus.

endpoint.py     serves them: start here. scrapes.py handles its connections
families.py     what each metric is, and where its value comes from
archive.py      the same for the archive
damage.py       the same for scrubs and repairs
loop_watch.py   measures how long the event loop is held
"""
