"""Views of captured tables. PostgreSQL's answer is the judge."""
