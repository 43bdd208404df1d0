import os

from flask import Flask
from flask_login import LoginManager
from models import User, db
from views import bp


def create_app():
    app = Flask(__name__)
    app.config.update(SECRET_KEY="for-tests", SQLALCHEMY_DATABASE_URI=os.environ["DATABASE_URL"])
    db.init_app(app)
    LoginManager(app).user_loader(lambda key: db.session.get(User, int(key)))
    app.register_blueprint(bp)
    return app


application = create_app()
