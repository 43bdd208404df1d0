"""Observes the writes of a Django application. See `tidegate.capture` for the design.

Every write of the ORM crosses one of three SQL compilers. `statements` gives each connection its
own subclasses of them, and observes writes nowhere else. Signals would not do: fixtures, migrations
and bulk methods send none, and a receiver turns fast deletes off.

Every ``manage.py`` command imports this package, so it loads SQLAlchemy only at the first write.
"""
