from django.apps import AppConfig


class OutboxConfig(AppConfig):
    name = "toa_outbox.django"
    label = "toa_outbox"
