import itertools

import pytest


@pytest.fixture
def create_database(request, tmp_path):
    """Returns the URL of a new, empty database on the named server."""
    numbers = itertools.count()

    def create(server):
        if server == "sqlite":
            return f"sqlite:///{tmp_path}/{next(numbers)}.db"
        return request.getfixturevalue(server).create_database()

    return create
