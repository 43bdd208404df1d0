from flask import Blueprint, redirect, render_template, request, session
from flask_login import current_user, login_required, login_user
from models import Book, User, db

bp = Blueprint("main", __name__)


@bp.route("/login", methods=["GET", "POST"])
def log_in():
    if request.method == "GET":
        return "Log in"
    login_user(User.query.filter_by(name=request.form["username"]).one())
    session.permanent = True  # every response now sets the cookie anew
    return redirect("/")


@bp.get("/")
@login_required
def show_page():
    books = Book.query.filter_by(borrower_id=current_user.id).order_by(Book.title)
    return render_template("index.html", books=books)


@bp.post("/lend")
@login_required
def lend():
    borrower = User.query.filter_by(name=request.form["to"]).first()
    title = request.form["title"]
    book = Book.query.filter_by(title=title).first() or Book(title=title)
    book.borrower_id = borrower and borrower.id
    db.session.add(book)
    db.session.commit()
    return "", 204
