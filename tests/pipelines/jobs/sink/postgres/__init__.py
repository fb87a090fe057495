"""The sink into PostgreSQL, and each kind of copy of a captured table."""
