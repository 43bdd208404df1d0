"""Connections to PostgreSQL, MariaDB, MySQL and SQLite."""
