"""`Live` under FastAPI, Starlette and Litestar.

`routes` adds the stream and the lifespan, and `litestar` shares its admission. `login_queue` limits
concurrent logins, also for Django. `requests` and `litestar_sessions` keep a refresh from renewing
a login.
"""
