"""Durable in-process handlers: the database holds a job per event and subscription."""
