"""The decisions of the active controller. Each module has one concern, such as topics or elections.

A decider gets the metadata image and a request, and returns a Decision: the records to commit, and
the reply for after that. It changes nothing. The declarations in `server/apis/` name the deciders,
and `controller/decisions.py` calls them. The error messages are Kafka's, because administrators'
tools show them.
"""
