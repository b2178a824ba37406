import unittest

from database import DIALECT

from .recipe import RecipeTest, snippets

CREATE, UPGRADE, FILTER = snippets("Alembic")
DRIVER = {"postgres": "postgresql+psycopg", "mysql": "mysql+pymysql", "sqlite": "sqlite"}[DIALECT]
MODELS = """
import sqlalchemy as sa
target_metadata = sa.MetaData()
sa.Table("orders", target_metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("note", sa.Text))
"""


class AlembicTest(RecipeTest):
    def create_project(self, template="generic", driver=DRIVER):
        self.sh(f"alembic init --template {template} alembic")
        url = self.database.url.replace(f"{DIALECT}://", f"{driver}:///" if DIALECT == "sqlite" else f"{driver}://")
        self.replace("alembic.ini", "driver://user:pass@localhost/dbname", url)
        self.replace("alembic/env.py", "target_metadata = None", MODELS)
        self.sh(CREATE)
        stub = 'def upgrade() -> None:\n    """Upgrade schema."""\n    pass\n'
        self.replace("alembic/versions/*_outbox.py", stub, UPGRADE)

    def assert_recipe_works(self):
        self.replace("alembic/env.py", "config = context.config\n", f"config = context.config\n{FILTER}")
        self.replace("alembic/env.py", "context.configure(", "context.configure(include_name=include_name, ")
        self.sh("alembic upgrade head")
        self.assert_outbox_works(undelivered=0)
        self.sh("alembic revision --autogenerate -m orders; alembic upgrade head; alembic check")
        self.assert_only_orders_changed()

    def test_autogenerate_keeps_the_tables(self):
        self.create_project()
        self.assert_recipe_works()

    @unittest.skipUnless(DIALECT == "postgres", "asyncpg is for PostgreSQL")
    def test_autogenerate_keeps_the_tables_with_asyncpg(self):
        self.create_project("async", "postgresql+asyncpg")
        self.assert_recipe_works()

    def test_offline_mode_prints_the_statements_unchanged(self):
        self.create_project()
        script = self.sh("alembic upgrade head --sql")
        for statement in self.find("alembic/versions/outbox.sql").read_text().split("-- --> statement-breakpoint"):
            self.assertIn(statement.strip(), script)

    def test_autogenerate_drops_the_tables_without_the_filter(self):
        self.create_project()
        self.sh("alembic upgrade head; alembic revision --autogenerate -m orders")
        self.assertIn("op.drop_table('outbox')", self.find("alembic/versions/*_orders.py").read_text())
