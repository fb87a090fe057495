"""Partition reassignment: moves replicas between brokers.

Start with ../moving.py, which has `Admin`'s methods for this.

survey.py       finds out where the partitions are
placement.py    computes where they should be, without any I/O
results.py      the moves and plans that `Admin` returns
balance.py      carries out a plan in small, throttled steps
reassigning.py  starts all moves of a plan at once, and compares the cluster with the plan
leaving.py      decommissions a broker, and checks whether a lost broker can be replaced
cordons.py      keeps new partitions away from a broker that is being decommissioned
watch.py        measures the progress of moves
plan.py         converts plans to and from the format of kafka-reassign-partitions
plan_files.py   reads and writes the files in that format
"""
