"""The application's own tests."""

import pytest
from fastapi.testclient import TestClient
from main import app, get_session
from sqlmodel import Session, SQLModel, StaticPool, create_engine


@pytest.fixture(params=["configured", "in memory"])
def client(request):
    app.dependency_overrides.clear()
    if request.param == "in memory":
        options = {"check_same_thread": False}
        engine = create_engine("sqlite://", poolclass=StaticPool, connect_args=options)
        SQLModel.metadata.create_all(engine)
        session = Session(engine)
        app.dependency_overrides[get_session] = lambda: session
    with TestClient(app) as client:
        yield client


def test_a_user_lists_the_own_items(client):
    for name in "ada", "bob":
        token = client.post(f"/login?name={name}").json()["token"]
        client.headers["authorization"] = f"Bearer {token}"
        client.post(f"/items?title={name}")
        assert client.get("/items").json() == [name]
