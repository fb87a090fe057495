"""Where a sink is in its topic, and the facts that show whether that position holds.

cursor.py        reads the topic, and has the position; start here
moves.py         continues in the mirror of a topic, on another cluster
"""
