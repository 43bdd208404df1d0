"""Connections to PostgreSQL, MariaDB, MySQL and SQLite.

`Database` (``database.py``) wraps SQLAlchemy's async engine. Its connection policy replaces
connections that have closed, have gone silent or lead to a read-only server.

=========================  ==================================================================
Module                     Part
=========================  ==================================================================
``drivers.py``             Turns a database URL into each driver's connections
``libpq.py``               libpq's rules for variables, service files, passwords and TLS
``engines.py``             Derives Tidegate's URL from an application's engine
``application_engine.py``  Copies an engine's settings that no URL holds, and refuses hidden ones
``pool.py``                Applies the policy to SQLAlchemy's engines
``django.py``              Applies the policy to Django's connections in handlers
``watchdog.py``            Tells a silent connection from a slow statement
``outage.py``              Tells a server that is down from a locked one, during a stop
``pool_listeners.py``      Keeps an application's pool listeners from failing our connections
``autocommit.py``          Tells whether an application's connection is in a transaction
``statement_text.py``      Reads bytes, composed SQL and template strings as SQL
``names.py``               Table names in plain SQL
``missing_tables.py``      Errors for tables that no migration has created
``reused_ids.py``          Advice for an id sequence that is behind its table
=========================  ==================================================================

On SQLite, Tidegate opens the application's own file. These modules keep that from harming the
application:

=========================  ================================================================
Module                     Part
=========================  ================================================================
``sqlite_application.py``  Finds the file and the driver that the application uses
``sqlite_library.py``      Chooses the same copy of SQLite, since two copies share no locks
``sqlite_driver.py``       An aiosqlite connection that logs nothing
``sqlite_file.py``         Handles a replaced file, and a fork
``sqlite_gate.py``         Keeps the relay's writes out of deferred transactions
``sqlite_wal.py``          Closes a connection without deleting a WAL that is in use
``sqlite_watcher.py``      Notices commits, and reads without keeping a connection
``sqlite_process.py``      Reads from a child process, which has its own locks
=========================  ================================================================
"""
