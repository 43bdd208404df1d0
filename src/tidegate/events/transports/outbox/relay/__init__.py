"""The relay, which sends committed outbox rows to their targets."""
