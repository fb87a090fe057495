"""Records what the clients of a test send and receive, and replays it against another cluster.

transcript.py   the public class: prints, saves, loads and replays; start here
recording.py    keeps the most recent requests and responses
facts.py        extracts the fields of a message that are shown and compared
replay.py       sends the requests to another cluster and compares the responses
ids.py          maps recorded producer, member and topic ids to those of the replay
target.py       routes each replayed request to its leader or coordinator
__main__.py     the command that prints or replays a saved transcript
"""
