from django.apps import apps
from django.db import models


class Customer(models.Model):
    name = models.CharField(max_length=50)


class Order(models.Model):
    owner = models.IntegerField()
    total = models.IntegerField(default=0)
    code = models.CharField(max_length=10, unique=True, null=True)
    customer = models.ForeignKey(Customer, models.DO_NOTHING, null=True)
    changed = models.DateTimeField(auto_now=True)


if apps.is_installed("simple_history"):
    import simple_history

    simple_history.register(Order)

if apps.is_installed("pghistory"):
    import pghistory

    pghistory.track(exclude=["changed"], model_name="OrderAudit")(Order)

if apps.is_installed("pgtrigger"):
    import pgtrigger

    pgtrigger.register(
        pgtrigger.Protect(
            name="keep_large", operation=pgtrigger.Delete, condition=pgtrigger.Q(old__total__gt=50)
        )
    )(Order)
