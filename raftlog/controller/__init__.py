"""The controller: decides on the metadata log.

Start with `controller.py`, the state machine of the quorum. `decisions.py` turns decisions into
entries of the log, and answers once they are committed. `fencing.py` fences brokers that are gone.
`leadership.py` returns leadership to the preferred leaders. `recovery.py` elects the most complete
log of a partition without a leader.
"""
