"""Configures the monitoring of a cluster. Start with prometheus.py.

prometheus.py  writes the scrape configuration and the file of alerts
alerts.py      the alert rules
grafana.py     builds the dashboard
"""
