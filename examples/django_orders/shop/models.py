from django.conf import settings
from django.db import models

from tidegate.django import broadcasts


@broadcasts("customer:{customer_id}")
class Order(models.Model):
    customer = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE)
    item = models.CharField(max_length=100)
