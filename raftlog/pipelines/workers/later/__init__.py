"""Delayed jobs, in a queue. clients/records/waiting_jobs.py describes how they are stored.

A job is always written to its next place before it is accepted in its last one. So a crash may
repeat a job, but can't lose it. All positions belong to the queue's own share group: they never
expire, and a mirror or a restore takes them from one moment.

postponing.py   the worker's side: hands its early jobs to a thread, and starts the mover
bulk_fetches.py decides when the worker fetches more jobs than it has free threads
mover.py        moves the jobs whose wait has ended
move_session.py keeps their locks during a move, also through a change of leader
writer.py       creates the topics, and writes each job to the partition for its time
deleted_topics.py   recognizes the jobs of a topic that was deleted
first_positions.py  makes sure that a group which starts at `latest` skips no job there
"""
