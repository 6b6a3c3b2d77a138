"""The payment as a model of Django."""

from django.db import models


class Payment(models.Model):
    id = models.TextField(primary_key=True)
    cents = models.IntegerField()

    class Meta:
        db_table = "payment"

    def __str__(self):
        return self.id
