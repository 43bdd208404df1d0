"""Serves a stream route with a login, and publishes to it."""

from fastapi import Depends, Header, HTTPException
from sqlalchemy.orm import Session

from tests.support.servers import serve_app

ADA = {"user": "1"}


def serve(app, **options):
    return serve_app(app, http="auto", **options)


def login(user: str = Header("")):
    if not user:
        raise HTTPException(401, "Log in.", {"www-authenticate": "Bearer"})
    return user


def add_stream(live, app):
    @live.channels(app, "/live")
    def channels(user: str = Depends(login)):
        return [f"user:{user}"]

    return app


def publish(live, engine, channel, kind="said"):
    with Session(engine) as session, session.begin():
        live.publish(session, channel, kind)
