"""Documents and tags refer to each other. Many small tables refer to the documents."""

from django.db import models
from pgvector.django import HnswIndex, VectorField


class Tag(models.Model):
    name = models.CharField(max_length=50, unique=True)
    best = models.ForeignKey("Document", models.SET_NULL, null=True, related_name="+")


class Document(models.Model):
    owner = models.ForeignKey("auth.User", models.CASCADE)
    main_tag = models.ForeignKey(Tag, models.PROTECT, related_name="+")
    tags = models.ManyToManyField(Tag)
    embedding = VectorField(dimensions=3)

    class Meta:
        indexes = [HnswIndex(name="document_near", fields=["embedding"], opclasses=["vector_cosine_ops"])]


def detail(number: int) -> type:
    fields = {"document": models.ForeignKey(Document, models.CASCADE), "text": models.TextField()}
    return type(f"Detail{number}", (models.Model,), fields | {"__module__": __name__})


details = [detail(number) for number in range(43)]
