"""Live updates for an existing application: the bus, outbox and gateway, already assembled.

`tidegate.Live` (`live`) is the entry point for SQLAlchemy applications. It keeps a `binding` per
engine, which writes through `outbox` and reads through a `service`. The Django app uses that
service too. `runtime` runs it in a thread for synchronous code. The service's `bus` runs the
application's handlers, for which `handler_start` starts it if no lifespan does.

| Package | Part |
| --- | --- |
| `asgi`, `flask` | The routes and sessions of each web framework |
| `wsgi` | Polls, pushed streams and runs under a server without an event loop |
| `streams` | Admits an authorized request, and answers it with a stream or a poll |
| `pages` | The server's half of ``{% live %}`` blocks, whose Jinja tag is in `jinja` |
| `brokers` | Chooses the broker if the application names none |

Users' migrations name `schema`, and an entry point names `alembic_plugin`, so those cannot move.
"""
