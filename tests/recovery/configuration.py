"""Configures an event bus for the commands that report its health."""


def configure(path, redis_url):
    path.write_text(f"""
        [events]
        database.url = "sqlite:///{path.parent}/app.db"
        redis.url = "{redis_url}"
        transports.outbox = {{ enabled = true, relay = false }}
        transports.redis_stream.enabled = true
        routing = [{{ pattern = "order.*", transports = ["outbox", "redis_stream"] }}]
    """)
    return str(path)
