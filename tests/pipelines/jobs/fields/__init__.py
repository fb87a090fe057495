"""The rule for missing fields, which sinks and queries share."""
