"""Watches this broker's links to the others. node/core/replication/links.py has the rules.

watch.py      feeds the rules with time and progress, and carries out their verdicts. Start here
probes.py     probes one other broker
reports.py    reports the progress of links, disks and metadata to the controller
"""
