"""Copies all topics of a pattern.

pattern_sink.py  runs a sink for each topic; start here
topic_ends.py    finds the topics, and where they end
"""
