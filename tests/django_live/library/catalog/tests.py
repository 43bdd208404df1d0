from django.contrib.auth.models import User
from django.test import TestCase, TransactionTestCase

from catalog.models import BookInstance


class Loans:
    def setUp(self):
        self.ada, self.bob = (User.objects.create(username=name) for name in ("ada", "bob"))
        self.book = BookInstance.objects.create(title="Emma", borrower=self.ada)
        self.client.force_login(self.ada)

    def test_the_list_needs_a_login(self):
        self.client.logout()
        self.assertRedirects(self.client.get("/"), "/login?next=/")

    def test_the_list_shows_own_loans(self):
        BookInstance.objects.create(title="Dune", borrower=self.bob)
        self.assertContains(self.client.get("/"), "<ul><li>Emma</li></ul>", html=True)

    def test_lending_moves_a_book(self):
        self.client.post("/lend", {"title": "Emma", "to": "bob"})
        assert BookInstance.objects.get().borrower == self.bob

    def test_reference_books_stay(self):
        assert self.client.post("/lend", {"title": "Reference", "to": "ada"}).status_code == 409
        assert BookInstance.objects.count() == 1

    def test_a_book_outlives_its_borrower(self):
        self.ada.delete()
        assert BookInstance.objects.get().borrower is None


class InTransaction(Loans, TestCase):
    pass


class WithCommits(Loans, TransactionTestCase):
    pass
