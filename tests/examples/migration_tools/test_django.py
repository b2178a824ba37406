from textwrap import indent

from database import DIALECT

from .recipe import RecipeTest, snippets

CREATE, OPERATIONS = snippets("Django")
BACKEND = {"postgres": "postgresql", "mysql": "mysql", "sqlite": "sqlite3"}[DIALECT]
MANAGE = """
import pymysql
from django.conf import settings
from django.core.management import execute_from_command_line

pymysql.install_as_MySQLdb()
settings.configure(INSTALLED_APPS=["orders"], DATABASES={"default": %r})
execute_from_command_line()
"""
MODELS = """
from django.db import models

class Order(models.Model):
    class Meta:
        db_table = "orders"

    id = models.IntegerField(primary_key=True)
"""


class DjangoTest(RecipeTest):
    def test_migrations_keep_the_tables(self):
        url = self.database.parts
        name = url.path if DIALECT == "sqlite" else url.path[1:]
        server = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "PASSWORD": url.password or ""}
        self.write("manage.py", MANAGE % {"ENGINE": f"django.db.backends.{BACKEND}", "NAME": name, **server})
        self.write("orders/models.py", MODELS)
        # Not every system has the command `python`.
        self.sh("python3 manage.py makemigrations orders\n" + CREATE.replace("python ", "python3 "))
        migration = "orders/migrations/*_outbox.py"
        self.replace(migration, "from django.db", "from pathlib import Path\nfrom django.db")
        self.replace(migration, "    operations = [\n    ]\n", indent(OPERATIONS, "    "))
        self.sh("python3 manage.py migrate")
        self.assert_outbox_works(undelivered=0)

        self.write("orders/models.py", MODELS + "    note = models.TextField(null=True)\n")
        self.sh("python3 manage.py makemigrations; python3 manage.py migrate")
        self.assert_only_orders_changed()

        self.sh("python3 manage.py migrate orders zero")
        self.assert_outbox_works(undelivered=2)
