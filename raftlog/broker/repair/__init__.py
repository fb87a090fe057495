"""Finds damage in the logs of this broker, and repairs it from the other replicas.

While one intact copy of a record exists, readers get it, and every replica ends up intact.
`storage/damage/__init__.py` explains the terms, such as closed, doubtful and whole.

service.py          puts the parts together, and reports to the tools. Start here
scrubber.py         reads all files regularly, or on request
epoch_starts.py     after a crash, compares the newest leader epochs with the other replicas
healer.py           repairs each damaged log, and tries again until it is whole
log_repair.py       the steps of one attempt
hand_over.py        lets an intact replica lead meanwhile
lost_markers.py     ends the transactions again whose markers are given up
other_copies.py     gets intact batches from the other replicas and from the archive
own_copy.py         answers such requests of the others
history.py          what was checked and repaired in each log directory
"""
