"""Metrics that clients push to the broker (KIP-714): which clients push which metrics, and their
last values.
"""
