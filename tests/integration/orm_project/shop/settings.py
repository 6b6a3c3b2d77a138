"""Django's defaults, with the database of the test, and two variants of them."""

import os

from psycopg.conninfo import conninfo_to_dict

_options = conninfo_to_dict(os.environ["DSN"]) | {"application_name": "orm"}
INSTALLED_APPS = ["shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _options.pop("dbname"),
        "OPTIONS": _options,
    }
}
DATABASES["pooled"] = DATABASES["default"] | {"OPTIONS": _options | {"pool": {"min_size": 2}}}
DATABASES["manual"] = DATABASES["default"] | {"AUTOCOMMIT": False}
