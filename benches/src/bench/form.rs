//! The form in which results are printed, and times and numbers for people.

use sequor_cli_common::terminal::words::grouped;

/// How to print results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Form {
    /// For people.
    Table,
    /// For programs.
    Json,
    /// For spreadsheets.
    Csv,
}

/// A latency for people: of a request that never left, if there are so many of these that it falls on one.
pub(super) fn late(us: Option<u64>, unsent: u64) -> String {
    match us {
        Some(us) => time(us),
        None if unsent > 0 => "unsent".to_owned(),
        None => "-".to_owned(),
    }
}

/// A time for people: 0, 87 us, 1.24 ms, 12.4 ms, 1.24 s.
pub(super) fn time(us: u64) -> String {
    let (value, unit) = match us {
        0 => return "0".to_owned(),
        1..1_000 => return format!("{us} us"),
        1_000..1_000_000 => (us as f64 / 1e3, "ms"),
        _ => (us as f64 / 1e6, "s"),
    };
    if value < 10.0 { format!("{value:.2} {unit}") } else { format!("{value:.1} {unit}") }
}

/// A number with as many digits as it deserves.
pub(super) fn short(value: f64) -> String {
    match value {
        _ if value >= 1000.0 => grouped(value.round() as u64),
        _ if value >= 100.0 => format!("{value:.0}"),
        _ if value >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_numbers_read_well() {
        let times: Vec<_> = [0, 87, 1_240, 12_400, 1_240_000].map(time).to_vec();
        assert_eq!(times, ["0", "87 us", "1.24 ms", "12.4 ms", "1.24 s"]);
        let numbers: Vec<_> = [0.5, 12.345, 123.4, 12_345.6].map(short).to_vec();
        assert_eq!(numbers, ["0.50", "12.3", "123", "12,346"]);
        assert_eq!([late(Some(87), 3), late(None, 3), late(None, 0)], ["87 us", "unsent", "-"]);
    }
}
