import uuid

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="Invoice",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("order_id", models.UUIDField(db_index=True)),
                ("total_cents", models.PositiveIntegerField()),
                ("paid", models.BooleanField(default=False)),
            ],
            options={
                "db_table": "invoices",
            },
        ),
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", models.UUIDField(default=uuid.uuid4, primary_key=True, serialize=False)),
                ("total_cents", models.PositiveIntegerField()),
                (
                    "status",
                    models.CharField(choices=[("placed", "Placed"), ("paid", "Paid")], default="placed", max_length=16),
                ),
                ("reminded", models.BooleanField(default=False)),
            ],
            options={
                "db_table": "orders",
            },
        ),
    ]
