"""A lending library that knows nothing of Tidegate. The tests apply docs/django.md to a copy."""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    execute_from_command_line()
