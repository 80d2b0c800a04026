"""The tables of a Django application. It knows nothing of pgquorum."""

from django.db import models
from pgvector.django import VectorField


class Supplier(models.Model):
    name = models.CharField(max_length=80, unique=True)


class Product(models.Model):
    supplier = models.ForeignKey(Supplier, on_delete=models.CASCADE)
    name = models.TextField()
    details = models.JSONField(default=dict)
    embedding = VectorField(dimensions=3, null=True)
    changed_at = models.DateTimeField(auto_now=True)
