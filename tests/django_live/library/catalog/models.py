from django.conf import settings
from django.db import models


class BookInstance(models.Model):
    title = models.CharField(max_length=100, unique=True)
    borrower = models.ForeignKey(settings.AUTH_USER_MODEL, models.SET_NULL, null=True)
