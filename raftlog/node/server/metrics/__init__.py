"""The metrics of a node, for Prometheus. Start reading in `endpoint.py`.

endpoint.py     collects and renders the metrics for each scrape
scrapes.py      the HTTP listener, with TLS and logins
families.py     each metric's name and description, and where its value comes from
file_figures.py free space and the expiry of certificates, read off the event loop
archive.py      the metrics of the archive
damage.py       the metrics of scrubs and repairs
loop_watch.py   measures how long the event loop is blocked
"""
