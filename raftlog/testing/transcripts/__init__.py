"""What the clients of a test have sent and received.

transcript.py   the public class: text, file, replay
recording.py    keeps the last requests and responses
facts.py        what matters in a message
replay.py       sends the requests to another cluster and compares the answers, with ids.py and
                target.py
"""
