from uuid import uuid4

from django.db import models


class Order(models.Model):
    class Status(models.TextChoices):
        PLACED = "placed"
        PAID = "paid"

    id = models.UUIDField(primary_key=True, default=uuid4)
    total_cents = models.PositiveIntegerField()
    status = models.CharField(max_length=16, choices=Status, default=Status.PLACED)
    reminded = models.BooleanField(default=False)

    class Meta:
        db_table = "orders"

    def as_dict(self):
        return {"id": self.id, "total_cents": self.total_cents, "status": self.status}


class Invoice(models.Model):
    """Written by the consumer."""

    order_id = models.UUIDField(db_index=True)
    total_cents = models.PositiveIntegerField()
    paid = models.BooleanField(default=False)

    class Meta:
        db_table = "invoices"
