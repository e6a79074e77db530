#!/usr/bin/env python3
"""Checks the references in `docs` against the source code. It needs no build.

    tools/book/references.py [--write]

The text between `<!-- generated: NAME -->` and `<!-- end -->` comes from the help of the commands and from the alerting
rules. `--write` regenerates it. The other tables are written by hand: their names, defaults and ranges must be those of
the code. SUMMARY.md must list every page.
"""
import argparse, re, subprocess

from help_texts import ROOT, Command, command_groups

# The factors to the units of the code, which are bytes and seconds.
UNITS = {"": 1, "s": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
# Variables for sequor's own tests.
TEST_VARIABLE = re.compile(r"SEQUOR_(BUG|GOLDEN|TEST_\w+)")


def read(path):
    return (ROOT / path).read_text()


def grep(pattern, *paths):
    """Returns the matches at the start of a string literal, in the files that are not tests."""
    command = ["git", "grep", "-ohE", f'"{pattern}', "--", *paths, ":!*test*"]
    return {found[1:] for found in subprocess.check_output(command, cwd=ROOT, text=True).split()}


def table(header, rows):
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)


def option_table(command):
    rows = ([f"`{flag}`" + (f", `{variable}`" if variable else ""), f"`{default}`" if default else "", meaning]
            for flag, variable, default, meaning in Command(command).options())
    return table(["flag, environment variable", "default", "meaning"], rows)


def command_tables():
    sections = []
    for heading, group in command_groups().items():
        rows = ([f"[`{each.name}`](../{each.file.relative_to(ROOT)})", each.summary]
                for command in group for each in command.with_subcommands())
        sections += [f"### {heading}", table(["command", "purpose"], rows)]
    return "\n\n".join(sections)


def alert_table():
    def field(rule, name):
        found = re.search(rf"^( +){name}: (?:>-)?(.*(?:\n\1 .*)*)", rule, re.M)
        return re.sub(r"{{.*?}}", "…", " ".join(found[2].split()).strip('"')) if found else ""

    rows = ([f"`{rule.split()[0]}`", re.search(r"severity: (\w+)", rule)[1], field(rule, "for"),
             f"{field(rule, 'summary')} {field(rule, 'description')}"]
            for rule in read("docs/monitoring/alerts.yml").split("- alert: ")[1:])
    return table(["alert", "severity", "pending for", "meaning and advice"], rows)


def check_generated(should_write):
    for page, name, text in [
        ("docs/commands.md", "commands", command_tables()),
        ("docs/commands.md", "global options", option_table("sequor")),
        ("docs/settings.md", "gateway options", option_table("gateway")),
        ("docs/metrics.md", "alerts", alert_table()),
    ]:
        marker = f"<!-- generated: {name} -->"
        before, rest = read(page).split(marker)
        expected = f"{before}{marker}\n\n{text}\n\n{rest[rest.index('<!-- end -->'):]}"
        if should_write:
            (ROOT / page).write_text(expected)
        elif expected != read(page):
            yield f"{page}: the {name} are out of date: run `just references --write`"


def documented(page, heading=None):
    """Returns the further cells of each table row in a page or section, by each name in the row's first cell."""
    text = read(page).split(f"\n## {heading}\n")[1].split("\n## ")[0] if heading else read(page)
    rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines() if line.startswith("| `"))
    return {name: cells[1:] for cells in rows for name in re.findall(r"`([\w.]+)[^`]*`", cells[0])}


def compare(what, in_docs, in_code):
    in_docs = set(in_docs)
    in_code = set(in_code)
    yield from (f"{what}: add {name}" for name in sorted(in_code - in_docs))
    yield from (f"{what}: {name} does not exist" for name in sorted(in_docs - in_code))


def evaluate(expression, source):
    """Returns the value of an integer expression or a duration in Rust, whose constants are defined in `source`."""
    def constant(name):
        return str(evaluate(re.search(rf"const {name[0]}: \w+ = (.*?);", source)[1], source))

    return eval(re.sub(r"\b[A-Z][A-Z_]+\b", constant, re.sub(r"u64::from|Duration::from_secs", "", expression)), {})


def compare_numbers(what, cell, expressions, source):
    """Checks that a cell has the values of the expressions, and no other numbers."""
    found = re.findall(r"(\d[\d,]*) ?([KMG]iB|s\b)?", cell)
    expected = [evaluate(expression, source) for expression in expressions if "self." not in expression]
    if [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in found] != expected:
        yield f"docs/settings.md: {what} is `{cell}`, but the code has {expected}"


def fields(source, struct):
    body = source.split(f"pub struct {struct} {{")[1].split("\n}")[0]
    return re.findall(r"(?<!hidden\)\])\n    pub (\w+):", body)


def check_broker_settings():
    source = read("broker/src/config/mod.rs")
    rows = documented("docs/settings.md", "Broker configuration")
    keys = re.findall(r'"(.*?)"', re.search(r"const KEYS: .*? = \[(.*?)\]", source, re.S)[1])
    yield from compare("docs/settings.md, broker configuration", rows, keys)

    defaults = dict(re.findall(r"layer\.(\w+)\.unwrap_or\((.*)\),", source), segment_bytes="SEGMENT_BYTES")
    ranges = re.findall(r'check_range\(\s*"(\w+)",[^,]+,\s*([^,]+),\s*([^,]+?),?\s*\)\?;', source)
    bounds = {key: limits for key, *limits in ranges}
    for key, (default, allowed, _) in rows.items():
        yield from compare_numbers(f"the default of {key}", default, [defaults[key]] if key in defaults else [], source)
        yield from compare_numbers(f"the range of {key}", allowed, bounds.get(key, []), source)
        if (default == "required") != (f'missing("{key}")' in source):
            yield f"docs/settings.md: the code disagrees on whether {key} is required"


def check_client_settings():
    source = read("client/transport/src/context_file.rs")
    tables = {"brokers": "ContextFileBroker", "tls": "TlsFiles"}
    keys = {*fields(source, "ContextFile")} - {*tables}
    keys |= {f"{name}.{field}" for name, struct in tables.items() for field in fields(source, struct)}
    yield from compare("docs/settings.md, context file", documented("docs/settings.md", "Context file"), keys)

    source = read("client/src/config.rs") + read("client/protocol/src/limits.rs") + read("client/transport/src/quic.rs")
    rows = documented("docs/settings.md", "Rust client configuration")
    yield from compare("docs/settings.md, Rust client configuration", rows, fields(source, "Config"))
    constructor = source.split("pub fn new(")[1].split("\n    }")[0]
    defaults = dict(re.findall(r"(\w+): (\d.*|Duration::.*|[A-Z_]+),\n", constructor))
    for key, (default, _) in rows.items():
        yield from compare_numbers(f"the default of {key}", default, [defaults[key]] if key in defaults else [], source)


def check_cluster_settings():
    """Checks that the commands and flags which change the settings exist."""
    section = read("docs/settings.md").split("\n## Cluster settings\n")[1].split("\n## ")[0]
    for name, arguments in re.findall(r"`sequor ([a-z]+(?: [a-z]+)?)([^`]*)`", section):
        command = Command(name)
        if not command.file.exists() or any(flag not in command.details for flag in re.findall(r"--\S+", arguments)):
            yield f"docs/settings.md: `sequor {name}{arguments}` does not exist"


def check_names():
    variables = grep("SEQUOR_[A-Z_]+", "*.rs", ":!benches", ":!broker/sim")
    listed = [*documented("docs/settings.md", "Environment variables"),
              *documented("docs/settings.md", "Gateway configuration")]
    yield from compare("docs/settings.md, environment variables",
                       (name for name in listed if name.startswith("SEQUOR_")),
                       (name for name in variables if not TEST_VARIABLE.fullmatch(name)))

    metrics = grep("(sequor|process)_[a-z_]+", "broker/src/io/monitor", "tools/src/cron/metrics.rs")
    yield from compare("docs/metrics.md", filter(str.islower, documented("docs/metrics.md")), metrics)

    codes = re.findall(r"^    \w+ = (\d+),", read("tools/cli-common/src/exit_codes.rs"), re.M)
    yield from compare("docs/commands.md, exit codes", documented("docs/commands.md", "Exit codes"), codes)

    chapters = ["SUMMARY.md", *re.findall(r"\]\(([\w-]+\.md)\)", read("docs/SUMMARY.md"))]
    yield from compare("docs/SUMMARY.md", chapters, (page.name for page in ROOT.glob("docs/*.md")))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true")
    errors = [*check_generated(parser.parse_args().write), *check_broker_settings(), *check_client_settings(),
              *check_cluster_settings(), *check_names()]
    if errors:
        raise SystemExit("\n".join(errors))
    print("the references match the code")


if __name__ == "__main__":
    main()
