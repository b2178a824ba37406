"""Follows docs/start/kafka.md verbatim, except for the installation."""

import re

from .page import PageTest

PAGE = "docs/start/kafka.md"


class QuickstartTest(PageTest):
    def test_events_survive_an_outage(self):
        install, *steps = self.blocks(PAGE, "sh")
        self.assertIn("cargo install --locked --path . --features kafka,opentelemetry\n", install)
        (config,) = self.blocks(PAGE, "toml")
        (self.project / "toa-outbox.toml").write_text(config)

        output = self.sh("trap 'cat relay.log >&2' EXIT\n" + "".join(steps))

        records = re.findall(r"^\{.*\n", output, flags=re.MULTILINE)
        self.assertEqual("".join(records), "".join(self.blocks(PAGE, "text")))
        # `list` shows the second event while Kafka is down.
        self.assertRegex(output, r"\tshop\.orders\t.*\tpaid\t7\t")
