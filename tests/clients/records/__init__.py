"""Producing, consuming and converting records."""
