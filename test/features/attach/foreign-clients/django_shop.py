"""Manages the shop's database as a developer does: makes its tables, runs its tests, fills it."""

from urllib.parse import unquote, urlsplit

import django
from django.conf import settings
from django.db import connection
from django.db.models.signals import pre_migrate
from django.test.runner import DiscoverRunner


def setup(url: str) -> None:
    """Once for a process: all steps are about one database."""
    if settings.configured:
        return
    at = urlsplit(url)
    name = at.path[1:]
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": at.hostname, "PORT": at.port, "NAME": name}
    database |= {"USER": unquote(at.username), "PASSWORD": unquote(at.password), "TEST": {"NAME": name}}
    settings.configure(
        DATABASES={"default": database},
        INSTALLED_APPS=["shop"],
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        USE_TZ=True,
    )
    django.setup()
    pre_migrate.connect(lambda **_: connection.cursor().execute("create extension if not exists vector"), weak=False)


def make(url: str) -> dict:
    setup(url)
    django.core.management.call_command("migrate", run_syncdb=True, verbosity=0)
    return {"tables": sorted(one for one in connection.introspection.table_names() if one.startswith("shop_"))}


def check(url: str, keeps: bool) -> dict:
    """Runs the tests, in the shop's own database or in one that is made for them and dropped."""
    setup(url)
    if not keeps:
        connection.settings_dict["TEST"]["NAME"] = f"test_{settings.DATABASES['default']['NAME']}"
    runner = DiscoverRunner(verbosity=0, interactive=False, keepdb=keeps)
    if runner.run_tests(["shop"]) > 0:
        raise SystemExit("tests of the shop failed")
    return {}


def fill(url: str, name: str) -> dict:
    setup(url)
    from shop import tests

    tests.fill(name, 25)
    return {}
