import os
import uuid
from typing import Annotated

import jwt
from fastapi import Depends, FastAPI, HTTPException
from fastapi.security import OAuth2PasswordBearer
from fastapi.staticfiles import StaticFiles
from models import Account, Item, engine
from sqlmodel import Session, select

KEY = "a key for tests, of more than 32 characters"

app = FastAPI()
app.mount("/static", StaticFiles(directory="static"))


@app.middleware("http")
async def name_worker(request, call_next):
    response = await call_next(request)
    response.headers["x-worker"] = str(os.getpid())
    return response


def get_session():
    with Session(engine) as session:
        yield session


Database = Annotated[Session, Depends(get_session)]


def get_user(session: Database, token: Annotated[str, Depends(OAuth2PasswordBearer("login"))]):
    try:
        claims = jwt.decode(token, jwt.Key.load(KEY, "HS256"))
    except jwt.InvalidTokenError:
        raise HTTPException(403, "Could not validate credentials") from None
    return session.get(Account, uuid.UUID(claims["sub"]))


CurrentUser = Annotated[Account, Depends(get_user)]


@app.post("/login")
def login(session: Database, name: str):
    session.add(user := Account(name=name))
    session.commit()
    return {"id": user.id, "token": jwt.encode({"sub": str(user.id)}, jwt.Key.load(KEY, "HS256"))}


@app.get("/items")
def list_items(session: Database, user: CurrentUser):
    return session.exec(select(Item.title).where(Item.owner_id == user.id).order_by(Item.id)).all()


@app.post("/items")
def create_item(session: Database, user: CurrentUser, title: str):
    session.add(item := Item(owner_id=user.id, title=title))
    session.flush()
    if title == "forbidden":
        raise HTTPException(409)
    session.commit()
    return item.id


@app.post("/items/{number}/give")
def give_item(session: Database, user: CurrentUser, number: int, to: uuid.UUID):
    item = session.get(Item, number)
    if item.owner_id != user.id:
        raise HTTPException(403)
    item.owner_id = to
    session.commit()
