"""Extends `flush`, which `TransactionTestCase` runs after each test and which knows only models.

A `post_migrate` receiver would not do: `migrate` sends that signal too, and a test with
`available_apps` or `serialized_rollback` suppresses it.
"""

from os.path import splitext
from typing import Any

from django.core.management.commands import flush
from django.db import connections

from ....private_parts import missing_part
from ... import reset


class Command(flush.Command):
    def handle(self, **options: Any) -> None:
        if "allow_cascade" not in self.stealth_options:
            raise missing_part("Django", "the option allow_cascade of flush")

        super().handle(**options)  # type: ignore[no-untyped-call]

        alias = options["database"]
        # `TransactionTestCase` always passes this option, which the command line does not have.
        if "allow_cascade" in options and _is_test_database(connections[alias]):
            reset(using=alias)


def _is_test_database(connection: Any) -> bool:
    """Follows the test runner's naming rules. Parallel runs append a suffix to the name."""
    if connection.vendor not in ("postgresql", "mysql", "sqlite"):
        return False
    if connection.vendor == "sqlite" and connection.is_in_memory_db():
        return True

    test_name = connection.settings_dict["TEST"]["NAME"]
    prefix = splitext(test_name)[0] if test_name else "test_"
    return str(connection.settings_dict["NAME"]).startswith(prefix)
