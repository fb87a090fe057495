"""The follower side of replication: fetch from the leaders, and keep the logs equal to theirs.

Start with leader_fetcher.py.

followed_leaders.py     assigns each followed partition to one of the two fetchers for its leader
leader_fetcher.py       sends fetches to one leader
leader_responses.py     handles a response: appends, truncates, or resets the log
followed_partition.py   the state of one fetched partition, and of the fetch session
first_loads.py          delays fetching until a restarted coordinator has loaded its state
"""
