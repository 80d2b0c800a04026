"""Tests of the application, as Django runs them.

Those of a TestCase are rolled back. Those of a TransactionTestCase end with a truncate.
"""

from django.db import IntegrityError, transaction
from django.test import TestCase, TransactionTestCase
from pgvector.django import L2Distance

from shop.models import Product, Supplier


def fill(name: str, count: int) -> Supplier:
    supplier = Supplier.objects.create(name=name)
    Product.objects.bulk_create(
        Product(supplier=supplier, name=f"{name} {at}", embedding=[at, 1, 1]) for at in range(count)
    )
    return supplier


class RolledBack(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.supplier = fill("before each", 20)

    def test_nearest(self):
        nearest = self.supplier.product_set.order_by(L2Distance("embedding", [7, 1, 1])).first()
        self.assertEqual(nearest.name, "before each 7")

    def test_savepoint(self):
        with self.assertRaises(IntegrityError), transaction.atomic():
            Supplier.objects.create(name="before each")
        self.supplier.product_set.filter(name__endswith="3").update(details={"changed": True})
        self.assertEqual(Product.objects.filter(details__changed=True).count(), 2)

    def test_delete(self):
        self.supplier.delete()
        self.assertFalse(Product.objects.filter(name__startswith="before each").exists())


class Committed(TransactionTestCase):
    def test_commits(self):
        fill("committed", 30)
        with transaction.atomic():
            product = Product.objects.select_for_update().get(name="committed 4")
            product.details = {"stock": 1}
            product.save()
        Product.objects.filter(name="committed 5").delete()
        self.assertEqual(product.supplier.product_set.count(), 29)

    def test_finds_nothing_of_that(self):
        self.assertFalse(Supplier.objects.exists())
        fill("alone", 1)


class CountedAnew(TransactionTestCase):
    reset_sequences = True

    def test_first(self):
        self.assertEqual(fill("first", 2).pk, 1)

    test_second = test_first
