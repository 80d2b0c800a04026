"""A Django project with all of contrib that has tables, Wagtail, and an application with a data migration."""

import os
import sys
from urllib.parse import urlsplit

from django.conf import settings
from django.core.management import execute_from_command_line

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../features/attach/foreign-clients"))
at = urlsplit(os.environ["DATABASE_URL"])
contrib = "admin auth contenttypes flatpages messages redirects sessions sites staticfiles"
wagtail = "admin contrib.forms contrib.redirects documents embeds images search sites snippets users"
settings.configure(
    SECRET_KEY="test",
    SITE_ID=1,
    STATIC_URL="/static/",
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    INSTALLED_APPS=[
        *(f"django.contrib.{name}" for name in contrib.split()),
        "django.contrib.postgres",
        *(f"wagtail.{name}" for name in wagtail.split()),
        "wagtail",
        "taggit",
        "ledger",
    ],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": at.hostname,
            "PORT": at.port,
            "NAME": at.path[1:],
            "USER": at.username,
            "PASSWORD": at.password,
        }
    },
)
execute_from_command_line(sys.argv)
