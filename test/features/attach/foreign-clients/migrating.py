"""Runs a command line of the guide to migrations on one node."""

import os
from urllib.parse import unquote, urlsplit


def alembic(url: str, *words: str) -> dict:
    from alembic.config import CommandLine, Config

    folder = os.path.join(os.path.dirname(__file__), "alembic")
    line = CommandLine()
    options = line.parser.parse_args(words)
    config = Config(cmd_opts=options)
    config.set_main_option("script_location", folder)
    config.set_main_option("path_separator", "os")
    config.set_main_option("version_locations", os.path.join(folder, "ledger"))
    config.set_main_option("version_table", "stock_version")
    config.set_main_option("sqlalchemy.url", url.replace("%", "%%"))
    line.run_cmd(config, options)
    return {}


def django(url: str, *words: str) -> dict:
    from django import setup
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connection

    if not settings.configured:
        settings.configure(
            DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}}, INSTALLED_APPS=["ledger"]
        )
        setup()
    at = urlsplit(url)
    connection.close()
    connection.settings_dict.update(
        HOST=at.hostname, PORT=at.port, NAME=at.path[1:], USER=unquote(at.username), PASSWORD=unquote(at.password)
    )
    call_command(*words, verbosity=0)
    return {}
