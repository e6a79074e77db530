"""Formats the results of compare.py as Markdown."""
import math, os, statistics

from compare_workloads import LATENCY_RATE, LATENCY_RECORD_BYTES, TOPIC_COUNT, TOPIC_RECORD_BYTES


def spread(values, form=",.0f"):
    """Returns the median, the minimum and the maximum."""
    figures = [statistics.median(values), min(values), max(values)]
    return "{} ({} - {})".format(*("missing" if math.isinf(figure) else format(figure, form) for figure in figures))


def append_table(args, point, rows):
    batch, in_flight = point.split("x")
    yield f"## {batch} record{'s' * (batch != '1')} of {args.size} bytes per request, {in_flight} in flight\n"
    yield "| | records/s (min - max) | p50 ms | p99 ms | CPU us/record |\n|---|---:|---:|---:|---:|"
    for name, runs in rows.items():
        median = lambda field: statistics.median(run.get(field) or 0 for run in runs)
        bad = sum(run.get("errors", 0) + run.get("elections", 0) for run in runs)
        warning = f"; {bad} errors or elections" * bool(bad)
        yield (f"| {name}{warning} | {spread([run['records_per_s'] for run in runs])} | "
               f"{median('p50_us') / 1000:.2f} | {median('p99_us') / 1000:.2f} | "
               f"{median('broker_cpu_us_per_record'):.2f} |")


def latency_table(args, _section, rows):
    yield f"## End-to-end latency at {LATENCY_RATE:,} records of {LATENCY_RECORD_BYTES:,} bytes per second\n"
    yield (f"A run takes {args.latency_seconds} s. Latency counts from the scheduled send time. A percentile is "
           "*missing* if it falls on a record that never arrived.\n")
    yield "| | records/s (min - max) | p50 ms | p99 ms | p99.9 ms |\n|---|---:|---:|---:|---:|"
    for name, runs in rows.items():
        overloaded = sum(not run["sustained"] for run in runs)
        warning = f"; **rate not sustained** in {overloaded} of {len(runs)} rounds" * bool(overloaded)
        cells = [name + warning, spread([run["records_per_second"] for run in runs])]
        for field in "p50_ms", "p99_ms", "p999_ms":
            values = [run["end_to_end"][field] for run in runs]
            cells.append(spread([math.inf if value is None else value for value in values], ",.1f"))
        yield f"| {' | '.join(cells)} |"


def topics_table(_args, _section, rows):
    yield f"## One producer, records of {TOPIC_RECORD_BYTES} bytes to {TOPIC_COUNT} topics in turn\n"
    yield "| | records/s (min - max) |\n|---|---:|"
    for name, runs in rows.items():
        yield f"| {name} | {spread([run['records_per_s'] for run in runs])} |"


def report(args, results, setups, skipped, failures):
    with open("/proc/cpuinfo") as lines:
        cpu = next((line.split(": ")[1].strip() for line in lines if line.startswith("model name")),
                   "unknown processor")
    text = [f"Three nodes on loopback with an MTU of {args.mtu:,}, {args.rounds} rounds of {args.seconds} to "
            f"{args.seconds_max} s; {cpu}, {os.cpu_count()} cores, Linux {os.uname().release}.", ""]
    for section, rows in results.items():
        table = {"latency": latency_table, "topics": topics_table}.get(section, append_table)
        text += [*table(args, section, rows), ""]
    text += ["| | acknowledges after | settings |", "|---|---|---|"]
    text += [f"| {name} | {setup['durability']} | {setup['settings']} |" for name, setup in setups.items()]
    notes = [f"{name}: no results: {error}" for name, error in skipped.items()] + failures
    return "\n".join([*text, "", *(f"- {note}" for note in notes)]) + "\n"
