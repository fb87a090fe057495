"""The controller at run time: applies the metadata log, and commits the decisions about it.

The rules themselves are in `node/core/controller/`. This package adds time, ordering and the
quorum.

controller.py   the state machine of the quorum: start here
decisions.py    turns decisions into log entries, and replies once they are committed
faults.py       passes the brokers' reports to the judge, and commits its verdicts
fencing.py      tracks the heartbeats of brokers, and fences brokers that are gone
history.py      reads the committed log as events
leadership.py   returns leadership to the preferred leaders
recovery.py     collects log reports, and starts the unclean recovery of leaderless partitions
timers.py       timers that run only while this controller is active
"""
