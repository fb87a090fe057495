"""Finds damage in the logs of this broker, and repairs it from the other replicas.

As long as one replica or the archive has a record intact, readers get it, and every replica ends up
intact. A compacted log needs one replica that is whole. `node/storage/damage/__init__.py` explains
the terms, such as closed, doubtful and whole.

service.py          connects the parts, and reports to the tools. Start here
scrubber.py         reads all files regularly, or on request, to find damage
epoch_starts.py     after a crash, compares the newest leader epochs with the other replicas
scheduler.py        retries the repair of each damaged log until the log is whole
attempt.py          the steps of one repair attempt
hand_over.py        moves the leadership to an intact replica during the repair
lost_markers.py     rewrites the transaction markers among offsets whose loss is accepted
other_copies.py     gets intact batches from the other replicas and from the archive
own_copy.py         answers such requests from other replicas
history.py          records what was checked and repaired in each log directory
"""
