"""The tools that only run SQL files. They also run on MariaDB, so discovery skips this module."""

import sqlite3
from contextlib import closing
from pathlib import Path

from database import DIALECT

from .recipe import ROOT, RecipeTest, snippets

TOOLS = ROOT / ".servers/migration-tools"
JAVA = f"java -XX:TieredStopAtLevel=1 -cp 'src/main/resources:{TOOLS}/jars/*'"
LEGACY = "CREATE TABLE legacy (id integer, aggregatetype text, aggregateid text, type text, payload text);\n"
FROM = "--from legacy --unsent 'id > 0' --order-by id"


class SqlFileTests:
    """A subclass defines two methods:

    - `migrate(options)` runs the recipe with these options in place of `--ordered`. The project
      already has a first migration, which is `self.first`.
    - `roll_back_and_reapply()` undoes the recipe's migration with the tool, and runs it again.
    """

    def setUp(self):
        super().setUp()
        self.env["PATH"] = f"{TOOLS}/bin:{self.env['PATH']}"
        self.first = LEGACY + self.insert_legacy(1)

    def insert_legacy(self, number):
        return f"INSERT INTO legacy VALUES ({number}, 'order', 'k', 'placed', '{number}');\n"

    def run_recipe(self, script, options):
        self.assertIn(" --ordered", script)
        self.sh(script.replace(" --ordered", f" {options}"))

    def apply(self, options):
        self.migrate(options)
        if DIALECT == "sqlite":
            # If a tool fails to split two statements, SQLite's JDBC driver silently skips the second.
            script = self.sh(f"toa-outbox init --print --name shop.orders {options} 2>/dev/null")
            with closing(sqlite3.connect(":memory:")) as expected:
                expected.executescript(self.first + script)
                for query in ["SELECT type, name FROM sqlite_master", "SELECT kind, name, body FROM outbox_meta"]:
                    self.assertLessEqual(set(expected.execute(query)), set(self.database.query(query)))

    def jdbc_url(self):
        url = self.database.parts
        if DIALECT == "sqlite":
            return f"jdbc:sqlite:{url.path}"
        is_mariadb = "MariaDB" in self.database.query("SELECT version()")[0][0]
        scheme = "mariadb" if is_mariadb else DIALECT.replace("postgres", "postgresql")
        account = f"user={url.username}&password={url.password or ''}&allowPublicKeyRetrieval=true"
        return f"jdbc:{scheme}://{url.hostname}:{url.port}{url.path}?{account}"

    def go_mysql_dsn(self):
        url = self.database.parts
        return f"{url.username}:{url.password or ''}@tcp({url.hostname}:{url.port}){url.path}"

    def assert_delivers(self, bodies, *, ordered):
        order = "key" if ordered else "none"
        self.write("toa-outbox.toml", f'[[sink]]\nname = "print"\nkind = "stdout"\norder = "{order}"\n')
        self.assert_schema_is_valid()
        messages = self.deliver(len(bodies))
        self.assertEqual({(it["component"], it["label"]) for it in messages}, {("shop.orders", "placed")})
        delivered = [it["body"] for it in messages]
        self.assertEqual(delivered if ordered else sorted(delivered), bodies)
        self.assertEqual(self.database.query("SELECT * FROM inbox"), [])

    def assert_creates_outbox(self, *, ordered):
        self.apply("--ordered" if ordered else "")
        # On MySQL, the collation that tells these ids apart is in a comment.
        for body, event_id in enumerate("aA"):
            values = f"'placed', 'k', '{body}', '{event_id}'"
            self.database.query(f"INSERT INTO outbox (name, msg_key, payload, event_id) VALUES ({values})")
        self.roll_back_and_reapply()
        self.assert_delivers([0, 1], ordered=ordered)

    def test_unordered(self):
        self.assert_creates_outbox(ordered=False)

    def test_ordered(self):
        self.assert_creates_outbox(ordered=True)

    def test_from(self):
        self.apply(f"{FROM} --key-index")
        self.database.query(self.insert_legacy(2))
        self.assert_delivers([1, 2], ordered=False)

    def test_ordered_from_with_an_envelope(self):
        self.apply(f"""--ordered {FROM} --quote --envelope '{{"type":"string"}}'""")
        self.database.query(self.insert_legacy(2))
        self.roll_back_and_reapply()
        self.database.query(self.insert_legacy(3))
        self.assert_delivers([{"schema": {"type": "string"}, "payload": it} for it in "123"], ordered=True)


class FlywayTest(SqlFileTests, RecipeTest):
    def migrate(self, options):
        self.write("src/main/resources/db/migration/V1__legacy.sql", self.first)
        self.run_recipe(*snippets("Flyway"), options)
        self.flyway()

    def flyway(self):
        self.sh(f"{JAVA} {Path(__file__).with_name('java')}/Migrate.java '{self.jdbc_url()}'")

    def roll_back_and_reapply(self):
        # Flyway's open-source edition has no undo.
        self.database.query("DELETE FROM flyway_schema_history WHERE version = '2'")
        self.flyway()


class GolangMigrateTest(SqlFileTests, RecipeTest):
    def migrate(self, options):
        urls = {"postgres": f"{self.database.url}?sslmode=disable", "mysql": f"mysql://{self.go_mysql_dsn()}"}
        self.env["DATABASE_URL"] = urls.get(DIALECT, self.database.url)
        self.write("migrations/000001_legacy.up.sql", self.first)
        self.run_recipe(*snippets("golang-migrate"), options)

    def roll_back_and_reapply(self):
        for command in ["down 1", "up"]:
            self.assertIn("outbox", self.sh(f'migrate -path migrations -database "$DATABASE_URL" {command}'))


class GooseTest(SqlFileTests, RecipeTest):
    def migrate(self, options):
        urls = {"postgres": self.database.url, "mysql": f"{self.go_mysql_dsn()}?multiStatements=true"}
        self.env.update(GOOSE_DRIVER=DIALECT, GOOSE_DBSTRING=urls.get(DIALECT, self.database.parts.path))
        self.write("migrations/00001_legacy.sql", f"-- +goose Up\n{self.first}")
        self.run_recipe(*snippets("goose"), options)

    def roll_back_and_reapply(self):
        self.assertEqual(self.sh("goose -dir migrations redo").count("00002_outbox.sql"), 2)


class LiquibaseTest(SqlFileTests, RecipeTest):
    def migrate(self, options):
        script, change_set = snippets("Liquibase")
        first = "  - include: { file: legacy.sql, relativeToChangelogFile: true }\n"
        self.write("db/changelog/legacy.sql", f"--liquibase formatted sql\n--changeset shop:legacy\n{self.first}")
        self.write("db/changelog/changelog.yaml", f"databaseChangeLog:\n{first}{change_set}")
        self.run_recipe(script, options)
        self.liquibase("update")

    def liquibase(self, command):
        self.env["LIQUIBASE_ANALYTICS_ENABLED"] = "false"
        main = "liquibase.integration.commandline.LiquibaseCommandLine"
        return self.sh(
            f"{JAVA} {main} {command} --changelog-file db/changelog/changelog.yaml --url '{self.jdbc_url()}'"
        )

    def roll_back_and_reapply(self):
        for command in ["rollback-count --count 1", "update"]:
            self.assertIn("::outbox::", self.liquibase(command))
