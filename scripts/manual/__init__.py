"""Generates parts of the manual, for `scripts/pages`.

Start in `pages.py`, which says what goes into which page.

commands.py, metrics.py and python_names.py each write one reference. comparison_table.py reads and
writes the full comparison with Apache Kafka, comparison_summary.py picks a dozen rows of it, and
comparison_plot.py draws it. markdown.py has what they share.

site/ has the configuration with which `scripts/site` builds the manual as a site.
"""
