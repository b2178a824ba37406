"""Turns the report of `make bench-compare` into Markdown tables and an SVG bar chart.

Usage: table.py REPORT.json

Writes REPORT.md and REPORT.svg, and prints the former.
"""

import json
import sys
from html import escape
from pathlib import Path

# The benchmarks and cases of benches/bench/compare.rs, in the order of the output.
PATHS = {
    "compare": "MongoDB to RabbitMQ",
    "kafka-compare": "MongoDB to Kafka",
    "pg-compare": "PostgreSQL to RabbitMQ",
    "pg-kafka-compare": "PostgreSQL to Kafka",
}
CASES = {
    "debezium": "Debezium",
    "debezium-document": "Debezium, documents",
    "plain": "Unordered",
    "text": "Unordered, text",
    "key": "Key order",
    "key-100": "Key order, 100 keys",
}

# The chart's layout, in pixels.
WIDTH = 720
MARGIN = 16
BAR_START = 176
BAR_LENGTH = 380
ROW_HEIGHT = 24

# The chart has its own background, because a page's theme may differ from the system's.
STYLE = """
svg { --back: #ffffff; --text: #1f2328; --ours: #0969da; --rival: #8c959f }
@media (prefers-color-scheme: dark) {
  svg { --back: #0d1117; --text: #e6edf3; --ours: #4493f8; --rival: #6e7681 }
}
text { fill: var(--text, #1f2328); font: 14px system-ui, sans-serif }
.heading { font-weight: 600 }
.back { fill: var(--back, #ffffff) }
.ours { fill: var(--ours, #0969da) }
.rival { fill: var(--rival, #8c959f) }
.range { stroke: var(--text, #1f2328); fill: none }
"""


class Result:
    """One case on one path, with the same case of the `BASELINE` binary if there is one."""

    def __init__(self, label, metric, previous=None):
        self.label = label
        self.metric = metric
        self.previous = Result(label, previous) if previous else None
        self.figures = metric["figures"]
        self.rate = metric["ours"]["median"]
        self.is_debezium = label.startswith("Debezium")

    def ratios(self, other=None):
        """Returns the ratio of the rate to that of `other`, by default Debezium, in each round."""
        theirs = other.metric["ours"] if other else self.metric["baseline"]
        return [a / b for a, b in zip(self.metric["ours"]["samples"], theirs["samples"])]

    def ratio(self, other=None):
        """Returns the ratio of the two median rates, which is what a reader gets by dividing them."""
        theirs = other.metric["ours"] if other else self.metric["baseline"]
        return self.rate / theirs["median"]

    def format_ratio(self, other=None):
        ratios = self.ratios(other)
        if set(ratios) == {1}:
            return "1"
        return f"{self.ratio(other):.2f} ({min(ratios):.2f}–{max(ratios):.2f})"

    def figure(self, name, style):
        return format(self.figures[name], style) if name in self.figures else ""

    def change(self, name):
        """Formats a figure as a multiple of the `BASELINE` binary's."""
        before = self.previous.figures.get(name)
        return f"{self.figures[name] / before:.2f}" if before else ""


def read_paths(report):
    """Returns the results of each path in `report`, by the path's title."""
    metrics = {metric["name"]: metric for metric in json.loads(report.read_text())}
    paths = {}
    for bench, title in PATHS.items():
        if f"{bench}-debezium" not in metrics:
            continue
        labels = dict(CASES)
        if title.startswith("MongoDB"):
            labels["debezium"] = "Debezium, text"
        paths[title] = [
            Result(label, metrics[f"{bench}-{case}"], metrics.get(f"{bench}-{case}-baseline"))
            for case, label in labels.items()
            if f"{bench}-{case}" in metrics
        ]
    return paths


def format_rate(rate):
    return f"{round(rate, -1):,.0f}"


def table(paths, columns):
    """Formats the results of each path below its title. `columns` maps headings to functions."""
    rows = [["", *columns], ["---"] + ["---:"] * len(columns)]
    for title, results in paths.items():
        rows.append([f"**{title}**"] + [""] * len(columns))
        rows += [[row.label, *(cell(row) for cell in columns.values())] for row in results]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def comparison_table(paths):
    def joined(style, *names):
        return lambda row: ", ".join(filter(None, (row.figure(name, style) for name in names)))

    cpu = joined(".0f", "relay_cpu_us", "database_cpu_us", "broker_cpu_us")
    columns = {
        "Events per second": lambda row: format_rate(row.rate),
        "Ratio to Debezium": lambda row: row.format_ratio(),
        "Latency, ms: p50, p99": joined(".1f", "latency_p50_ms", "latency_p99_ms"),
        "Memory, MiB": lambda row: row.figure("peak_memory_mib", ",.0f"),
        "CPU, µs per event: relay, database, broker": cpu,
        "Log bytes per event": lambda row: row.figure("log_bytes", ",.0f"),
    }
    return table(paths, columns)


def baseline_table(paths):
    """Returns the ratios to the `BASELINE` binary, or nothing if the run had none."""
    paths = {title: [row for row in rows if row.previous] for title, rows in paths.items()}
    if not any(paths.values()):
        return None

    columns = {
        "Rate ÷ baseline": lambda row: row.format_ratio(row.previous),
        "Latency, p50": lambda row: row.change("latency_p50_ms"),
        "Latency, p99": lambda row: row.change("latency_p99_ms"),
        "Memory": lambda row: row.change("peak_memory_mib"),
        "Relay CPU": lambda row: row.change("relay_cpu_us"),
        "Database CPU": lambda row: row.change("database_cpu_us"),
    }
    return table(paths, columns)


def describe(paths):
    """Returns the chart's text alternative."""
    sentences = ["Throughput relative to Debezium."]
    for title, results in paths.items():
        ratios = (f"{row.label} {row.ratio():.2f}" for row in results)
        sentences.append(f"{title}: {'; '.join(ratios)}.")
    return " ".join(sentences)


def bar(result, y, scale):
    """Draws the ratio as a bar, and that of each round within a line. `y` is the text's baseline."""
    ratios = result.ratios()
    median = result.ratio()
    low = BAR_START + min(ratios) * scale
    high = BAR_START + max(ratios) * scale
    width = round(median * scale)
    kind = "rival" if result.is_debezium else "ours"

    shapes = [
        f'<text x="{MARGIN}" y="{y}">{escape(result.label)}</text>',
        f'<rect class="{kind}" x="{BAR_START}" y="{y - 13}" width="{width}" height="16"/>',
        f'<text x="{high + 8:.0f}" y="{y}">{median:.2f} ({format_rate(result.rate)}/s)</text>',
    ]
    if low < high:
        shapes.append(f'<path class="range" d="M{low:.0f} {y - 9}v8m0-4H{high:.0f}m0-4v8"/>')
    return shapes


def chart(paths):
    longest = max(max(row.ratios()) for results in paths.values() for row in results)
    shapes = []
    y = 0
    for title, results in paths.items():
        y += ROW_HEIGHT + MARGIN // 2
        shapes.append(f'<text class="heading" x="{MARGIN}" y="{y}">{title}</text>')
        for result in results:
            y += ROW_HEIGHT
            shapes += bar(result, y, BAR_LENGTH / longest)

    y += ROW_HEIGHT + MARGIN // 2
    caption = "Events per second relative to Debezium, median and range. Blue is toa-outbox."
    height = y + MARGIN
    size = f'width="{WIDTH}" height="{height}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" role="img" {size} viewBox="0 0 {WIDTH} {height}">',
        "<title>Throughput of toa-outbox and Debezium</title>",
        f"<desc>{escape(describe(paths))}</desc>",
        f"<style>{STYLE}</style>",
        f'<rect class="back" {size} rx="6"/>',
        *shapes,
        f'<text x="{MARGIN}" y="{y}">{caption}</text>',
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    report = Path(sys.argv[1])
    paths = read_paths(report)
    if not paths:
        sys.exit(f"{report} has no comparison with Debezium")

    image = report.with_suffix(".svg")
    image.write_text(chart(paths))

    parts = [f"![{describe(paths)}]({image.name})", comparison_table(paths), baseline_table(paths)]
    markdown = "\n\n".join(filter(None, parts)) + "\n"
    report.with_suffix(".md").write_text(markdown)
    print(markdown, end="")


if __name__ == "__main__":
    main()
