"""The dead letters of groups: finds those that are open, and retries or dismisses them.

A letter is open until it is retried or dismissed. Start in admin.py.

    admin.py      `Admin.retry_dead_letters` and `Admin.dismiss_dead_letters`
    letters.py    the open letters of a group, and its position in the dead-letter topic
    originals.py  finds the job of a letter
    retrying.py   sends jobs to the retry topics
    overtaking.py says whether a retry would break the order of workers
    names.py      the retry topics, the group that stores the position, and the headers
"""
