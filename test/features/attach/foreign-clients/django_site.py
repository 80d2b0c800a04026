"""A Django project with the applications of contrib, and one of its own: 60 tables. It knows nothing of pgquorum."""

from urllib.parse import unquote, urlsplit

import django
from django.conf import settings
from django.core.management import call_command

CONTRIB = ["admin", "auth", "contenttypes", "sessions", "messages", "sites", "flatpages", "redirects"]
MIDDLEWARE = ["sessions.middleware.SessionMiddleware", "auth.middleware.AuthenticationMiddleware"]


def setup(url: str) -> None:
    at = urlsplit(url)
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": at.hostname, "PORT": at.port, "NAME": at.path[1:]}
    settings.configure(
        DATABASES={"default": database | {"USER": unquote(at.username), "PASSWORD": unquote(at.password)}},
        INSTALLED_APPS=[f"django.contrib.{name}" for name in CONTRIB] + ["catalog"],
        MIDDLEWARE=[f"django.contrib.{name}" for name in MIDDLEWARE],
        PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        SECRET_KEY="not secret",
        USE_TZ=True,
    )
    django.setup()


def make(url: str) -> None:
    setup(url)
    call_command("migrate", verbosity=0)  # the catalog has no migrations, and refers to the users
    call_command("migrate", run_syncdb=True, verbosity=0)
    fill("first")


def work(url: str, name: str) -> dict:
    """Signs a new user in, who writes to every table of the catalog."""
    setup(url)
    from django.contrib.auth.models import User
    from django.test import Client

    call_command("migrate", check_unapplied=True, verbosity=0)
    fill(name)
    first = User.objects.filter(username="first")
    return {"signedIn": Client().login(username=name, password="secret"), "knowsFirst": first.exists()}


def fill(name: str) -> None:
    from catalog.models import Document, Tag, details
    from django.contrib.auth.models import Permission, User

    user = User.objects.create_user(name, password="secret")
    user.user_permissions.add(Permission.objects.first())
    tag = Tag.objects.create(name=name)
    for number in range(5):
        tag.best = Document.objects.create(owner=user, main_tag=tag, embedding=[number, 1, 0])
        tag.best.tags.add(tag)
    tag.save()
    for model in details:
        model.objects.create(document=tag.best, text=name)
