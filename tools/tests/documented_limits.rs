//! Checks that the tables in `docs/limits.md` match the constants in the code.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The factor from each unit of the table to the code's units, which are bytes and milliseconds.
const UNITS: [(&str, u64); 8] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("ms", 1),
    ("s", 1000),
    ("min", 60_000),
    ("h", 3_600_000),
    ("days", 86_400_000),
];

/// A row of the table.
struct Limit {
    value: u64,
    constant_name: String,
    file: PathBuf,
}

fn docs_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

fn protocol_limits() -> String {
    fs::read_to_string(docs_path().join("../client/protocol/src/limits.rs")).unwrap()
}

/// Returns the rows of the tables of limits, without their headers.
fn documented_limits() -> Vec<Limit> {
    let page = fs::read_to_string(docs_path().join("limits.md")).unwrap();
    let rows = page.lines().skip_while(|line| !line.starts_with("| limit |"));
    let rows = rows.take_while(|line| *line != "## The work budget");
    let rows = rows.filter(|line| line.starts_with("| ") && !line.starts_with("| limit |"));
    let limit = |row: &str| {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let ["", _, value, above, configurable, "yes" | "no" | "buffer", link, ""] = cells[..] else {
            panic!("not a row: {row}")
        };
        assert!(!above.is_empty() && !configurable.is_empty(), "{row}");

        let (number, unit) = value.split_once(' ').unwrap_or((value, "B"));
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit).unwrap_or_else(|| panic!("{row}"));
        let (constant, target) =
            link.trim_start_matches("[`").split_once("`]").unwrap_or_else(|| panic!("{row}"));
        let referenced = page.lines().find_map(|line| line.strip_prefix(&format!("{target}: ")));
        let file = docs_path().join(referenced.unwrap_or(target.trim_matches(['(', ')'])));
        Limit {
            value: number.replace(',', "").parse::<u64>().unwrap() * factor,
            constant_name: constant.into(),
            file,
        }
    };
    rows.map(limit).collect()
}

/// Returns the value of a constant in `source`, or else in the protocol's limits. Most constants are private, so the
/// test parses the source text.
fn constant_value(source: &str, name: &str) -> u64 {
    let definition = |source: &str| {
        let (_, rest) = source.split_once(&format!("const {name}: "))?;
        Some(rest.split_once('=')?.1.split_once(';')?.0.to_owned())
    };
    let definition = definition(source).or_else(|| definition(&protocol_limits()));
    evaluate(source, &definition.unwrap_or_else(|| panic!("there is no constant {name}")))
}

/// Evaluates the integer expressions and durations that the constants use.
fn evaluate(source: &str, expression: &str) -> u64 {
    let expression = expression.trim();
    // Split at the operator with the lowest precedence first.
    for operator in [" << ", " + ", " - ", " * ", " / ", " as "] {
        let is_outside =
            |at: usize| expression[..at].matches('(').count() == expression[..at].matches(')').count();
        let Some((at, _)) = expression.rmatch_indices(operator).find(|(at, _)| is_outside(*at)) else {
            continue;
        };

        let left = evaluate(source, &expression[..at]);
        let right = || evaluate(source, &expression[at + operator.len()..]);
        return match operator.trim() {
            "<<" => left << right(),
            "+" => left + right(),
            "-" => left - right(),
            "*" => left * right(),
            "/" => left / right(),
            _ => left,
        };
    }

    match expression.strip_suffix(')').and_then(|call| call.split_once('(')) {
        Some(("" | "Duration::from_millis", inner)) => evaluate(source, inner),
        Some(("Duration::from_secs", inner)) => 1000 * evaluate(source, inner),
        Some(_) => panic!("cannot evaluate {expression}"),
        None => expression.replace('_', "").parse().unwrap_or_else(|_| constant_value(source, expression)),
    }
}

#[test]
fn each_value_in_the_table_matches_its_constant() {
    for Limit { value, constant_name: name, file } in documented_limits() {
        let source = fs::read_to_string(&file).unwrap();
        assert!(source.contains(&format!("const {name}: ")), "{name} is not in {}", file.display());
        assert_eq!(value, constant_value(&source, &name), "{name}");
    }
}

#[test]
fn each_limit_of_the_protocol_is_in_the_table() {
    let table = documented_limits();
    let source = protocol_limits();
    let names = source.lines().filter_map(|line| line.strip_prefix("pub const ")?.split(':').next());
    let (listed, missing): (Vec<_>, Vec<_>) =
        names.partition(|name| table.iter().any(|row| row.constant_name == *name));
    assert!(missing.is_empty() && !listed.is_empty(), "docs/limits.md lacks {missing:?}");
}
