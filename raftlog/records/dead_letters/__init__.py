"""The dead letters of share groups: finds those that are open, and retries or dismisses them.

A letter is open until it is retried or dismissed. Start in retrying.py.

    names.py     the retry topics, the group that stores the position, and the headers
    letters.py   the open letters of a group, and its position in the dead-letter topic
    retrying.py  `Admin`'s methods, which send jobs to the retry topics and move the position
"""
