import os

from drivers import DIALECT, django_database

DATABASES = {"default": django_database()}
INSTALLED_APPS = ["toa_outbox.django"]
SECRET_KEY = "test"

if os.environ.get("WITH_SHOP"):
    INSTALLED_APPS += ["shop"]
    if DIALECT == "postgres":
        # A pooler keeps connections to a test database open, so Django could not drop one.
        DATABASES["default"]["TEST"] = {"NAME": DATABASES["default"]["NAME"]}
