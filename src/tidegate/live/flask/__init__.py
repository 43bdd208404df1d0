"""`Live` under Flask.

`routes` adds the stream. `requests` tracks the application's requests, so that `sessions` can keep
a refresh from renewing a login, and `unwatched` can report forgotten models. `context` has all use
of Flask's private names.
"""
