"""The program behind `scripts/demo`, and its data.

demo.py     streams the flights, kills nodes, and checks every event
delays.py   the query that keeps running meanwhile, and its check
live.py     what `--keep-running` runs afterwards
flights.py  the data
"""
