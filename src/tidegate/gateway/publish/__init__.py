"""The way of an event into the broker.

A direct publish enters at `publishing`, which validates, encodes and paces it. An outbox relay's
batch enters at `appending`, which stores it in order and with a checkpoint.

An event can carry two marks. That of `reauthorization` ends the streams of its channel. That of
`side_effects` says that an open page caused the event, so that a loop of refreshes slows down.
"""
