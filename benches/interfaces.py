"""Turns the report of `make bench-interfaces` into one Markdown table of the best and worst cases.

Usage: interfaces.py REPORT.json

Writes REPORT.md, and prints it.
"""

import json
import re
import sys
from pathlib import Path
from typing import NamedTuple


class Group(NamedTuple):
    title: str
    # Selects the names of the results. Its groups name the case.
    pattern: str
    # Picks the worst of several ratios.
    worst: object = max


DRAINS = "(?:pg-)?(?:kafka-|nats-|file-)?drain"

SECTIONS = {
    "Client CPU, against the same writes by hand": [
        Group("Rust", r"client/rust/(.*)/(.*)"),
        Group("Python", r"client/python/(.*)/(.*)"),
        Group("Node.js", r"client/node/(.*)/(.*)"),
    ],
    "Rate, against a bare loop": [
        Group("RabbitMQ", r"((?:pg-)?drain)-pump", min),
        Group("Kafka", r"((?:pg-)?kafka-drain)-pump", min),
        Group("NATS", r"(nats-drain)-pump", min),
        Group("Webhook", r"(webhook-(?:20ms|pump))", min),
        Group("SQS", r"((?:pg-)?sqs-(?:plain|key))", min),
        Group("File", r"((?:pg-)?file-drain)-pump", min),
    ],
    "Rate, against the plain drain to the same sink": [
        Group("Filter", rf"({DRAINS})-filter", min),
        Group("Template", rf"({DRAINS})-template", min),
        Group("Key order", rf"({DRAINS})-key", min),
        Group("Commit order", rf"({DRAINS})-commit", min),
    ],
    "Rate to a file in each order, against PostgreSQL unordered": [
        Group("MongoDB", r"store/mongodb/(.*)", min),
        Group("PostgreSQL", r"store/postgres/(.*)", min),
        Group("MySQL", r"store/mysql/(.*)", min),
        Group("SQLite", r"store/sqlite/(.*)", min),
    ],
    "Time at 200,000 rows, against 20,000": [
        Group("Commands that read", r"command/(.*?)/(.*)"),
        Group("Console pages", r"page/(.*?)/(.*)"),
        Group("Replay and discard of a sixth", r"action/(.*?)/(.*)"),
        Group("Startup", r"startup/(.*?)/.*"),
    ],
    "Database CPU, against delivery": [
        Group("Expiry", r"((?:pg-)?expiry)-cpu"),
    ],
}


def format_value(value):
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}"


def row(group, metrics):
    """Returns the cells of `group`, or `None` if the report has none of its results."""
    cases = [(match, metric) for metric in metrics if (match := re.fullmatch(group.pattern, metric["name"]))]
    if not cases:
        return None

    def ratio(case):
        _, metric = case
        return metric["ours"]["median"] / metric["baseline"]["median"]

    match, metric = group.worst(cases, key=ratio)
    ratios = sorted(map(ratio, cases))
    spread = f"{ratios[0]:.2f}–{ratios[-1]:.2f}" if len(ratios) > 1 else f"{ratios[0]:.2f}"
    ours, baseline = (format_value(metric[side]["median"]) for side in ("ours", "baseline"))
    worst = f"`{' '.join(match.groups())}`: {ours} against {baseline} {metric['unit']}"
    return [group.title, str(len(cases)), spread, worst]


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    report = Path(sys.argv[1])
    metrics = json.loads(report.read_text())

    rows = [["", "Cases", "Ratio", "Worst case"], ["---", "---:", "---:", "---"]]
    for title, groups in SECTIONS.items():
        found = list(filter(None, (row(group, metrics) for group in groups)))
        if found:
            rows += [[f"**{title}**", "", "", ""], *found]

    markdown = "".join(f"| {' | '.join(cells)} |\n" for cells in rows)
    report.with_suffix(".md").write_text(markdown)
    print(markdown, end="")


if __name__ == "__main__":
    main()
