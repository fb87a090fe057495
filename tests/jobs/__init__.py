"""Jobs: the runtime that keeps sinks and mirrors running."""
