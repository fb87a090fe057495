"""The runtime of long-running tools: mirrors and sinks."""
