"""The broker of an application that names none.

`default` chooses it. PostgreSQL is its own broker. `history_file` serves SQLite, and
`mysql_history` serves MySQL.
"""
