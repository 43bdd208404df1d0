"""Keeps the result of each bound query current.

`results` has one `SharedResult` per bound query, and evaluates it again after a change or when it
has aged. `watchers` reports the changes. `scheduler` decides when each evaluation starts, and
`calls` runs the function apart from any request. `outcomes` builds the frames, with the edits from
`difference`.
"""
