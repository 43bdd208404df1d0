"""Does around the application's code what its framework would do around a request.

Handlers and callbacks run outside of requests, so nothing else returns their connections or ends
their transactions. A library is only touched if the application has imported it.

- `handlers` has the rules for a synchronous handler's call, and uses the other modules.
- `django_connections` replaces and returns Django's connections.
- `flask_contexts` gives each call its own application context.
- `inherited_rows` notices changes to the rows of the context that the call has inherited.
- `transactions` notes the SQLAlchemy transactions that a call begins.
- `dbapi` recognizes a connection.
- `writes` asks a connection for uncommitted writes.
"""
