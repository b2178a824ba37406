"""Development settings. The service and the relay share their connection URLs."""

import os

import dj_database_url

DEBUG = True
SECRET_KEY = "for development only"
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

# toa_outbox.django empties the outbox and the inbox after each TransactionTestCase test.
INSTALLED_APPS = ["orders", "toa_outbox.django"]

DATABASES = {"default": dj_database_url.parse(os.environ["TOA_OUTBOX_STORE"])}
AMQP_URL = os.environ["TOA_OUTBOX_AMQP"]
REMINDER_SECONDS = int(os.environ.get("REMINDER_SECONDS", "3600"))
