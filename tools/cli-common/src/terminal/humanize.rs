//! Human-readable formatting of numbers and times: `34,924 records`, `1 batch`, `312 ms`.

use std::{
    ops::Range,
    time::{Duration, UNIX_EPOCH},
};

use sequor_client::protocol::{ClockStatus, Offset};

/// Formats a number with thousands separators: 34,924.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 4 / 3 + 1);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with about three significant digits, or all digits before the point: 0.50, 12.3, 12,346.
pub fn format_number(value: f64) -> String {
    match value {
        _ if value >= 1000.0 => format_thousands(value.round() as u64),
        _ if value >= 100.0 => format!("{value:.0}"),
        _ if value >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats a count with a pluralized noun: 1 record, 34,924 records.
pub fn format_count_with_noun(number: u64, noun: &str) -> String {
    format!("{} {}", format_thousands(number), pluralize(number, noun))
}

/// Formats a count without thousands separators, for output that scripts may parse: 34924 records.
pub fn format_ungrouped_count(number: u64, noun: &str) -> String {
    format!("{number} {}", pluralize(number, noun))
}

/// Formats a range with its last number, not its exclusive end: `offsets 0 to 999`, `offset 7`, `no offsets`.
pub fn format_range(range: Range<u64>, noun: &str) -> String {
    match range.end.saturating_sub(range.start) {
        0 => format!("no {}", pluralize(0, noun)),
        1 => format!("{noun} {}", range.start),
        count => format!("{} {} to {}", pluralize(count, noun), range.start, range.end - 1),
    }
}

/// Describes the records from the offset `first` to the end offset `end`: `1,000 records (offsets 0 to 999)`.
pub fn describe_record_range(first: Offset, end: Offset) -> String {
    match end.0.saturating_sub(first.0) {
        0 => format!("no records (the next one gets offset {end})"),
        count => format!(
            "{} ({})",
            format_count_with_noun(count, "record"),
            format_range(first.0..end.0, "offset")
        ),
    }
}

/// Returns the singular or the plural of a noun.
fn pluralize(number: u64, noun: &str) -> String {
    let ending = match number {
        1 => "",
        _ if noun.ends_with("ch") => "es",
        _ => "s",
    };
    format!("{noun}{ending}")
}

/// Formats a size in binary units: 12 B, 1.50 MiB.
pub fn format_bytes(bytes: u64) -> String {
    indicatif::BinaryBytes(bytes).to_string()
}

/// Formats a duration: 312 ms, 1.24 s.
pub fn format_elapsed(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        return format!("{} ms", time.as_millis());
    }
    format!("{:.2} s", time.as_secs_f64())
}

/// Formats milliseconds in the largest unit that gives a value of at least two: 119 s, 2 min, 47 h, 2 d.
pub fn format_coarse_ms(ms: u64) -> String {
    let seconds = ms / 1000;
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (unit, name) = units.into_iter().find(|(unit, _)| seconds >= 2 * unit).unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

/// Formats a size for a narrow column, in the largest of TiB, GiB and MiB that gives a value of at least ten: 9 MiB,
/// 9216 MiB, 10 GiB.
pub fn format_coarse_size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB")];
    let (shift, name) = units.into_iter().find(|(shift, _)| bytes >> shift >= 10).unwrap_or((20, "MiB"));
    format!("{} {name}", bytes >> shift)
}

/// Formats milliseconds since the Unix epoch as an RFC 3339 timestamp in UTC.
pub fn format_timestamp(at_ms: i64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(at_ms).unwrap_or(0));
    humantime::format_rfc3339_seconds(at).to_string()
}

/// Describes a clock's offset from the brokers' clock, such as `10days ahead of` or `2m 5s behind`. Returns `None` if
/// the offset is within tolerance.
pub fn describe_clock_skew(ahead_ms: i64) -> Option<String> {
    let by = Duration::from_secs(ahead_ms.unsigned_abs() / 1000);
    let how = if ahead_ms < 0 { "behind" } else { "ahead of" };
    (ahead_ms.unsigned_abs() >= ClockStatus::SKEW_THRESHOLD_MS)
        .then(|| format!("{} {how}", humantime::format_duration(by)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_separated_by_commas() {
        let formatted: Vec<_> = [0, 7, 999, 1000, 34_924, 1_234_567].map(format_thousands).to_vec();
        assert_eq!(formatted, ["0", "7", "999", "1,000", "34,924", "1,234,567"]);
    }

    #[test]
    fn numbers_have_at_least_three_digits() {
        let numbers: Vec<_> = [0.5, 12.345, 123.4, 12_345.6].map(format_number).to_vec();
        assert_eq!(numbers, ["0.50", "12.3", "123", "12,346"]);
    }

    #[test]
    fn nouns_are_pluralized_except_for_one() {
        assert_eq!(format_count_with_noun(0, "line"), "0 lines");
        assert_eq!(format_count_with_noun(1, "batch"), "1 batch");
        assert_eq!(format_count_with_noun(350, "batch"), "350 batches");
        assert_eq!(format_count_with_noun(34_924, "record"), "34,924 records");
        assert_eq!(format_ungrouped_count(34_924, "record"), "34924 records");
    }

    #[test]
    fn ranges_are_printed_with_their_last_number() {
        let described =
            [(0, 1015), (7, 8), (7, 7)].map(|(first, end)| describe_record_range(Offset(first), Offset(end)));
        assert_eq!(
            described,
            [
                "1,015 records (offsets 0 to 1014)",
                "1 record (offset 7)",
                "no records (the next one gets offset 7)"
            ]
        );
    }

    #[test]
    fn durations_and_sizes_use_readable_units() {
        assert_eq!(format_elapsed(Duration::from_micros(312_700)), "312 ms");
        assert_eq!(format_elapsed(Duration::from_millis(1236)), "1.24 s");
        assert_eq!(
            [119_999, 120_000, 172_799_000, 172_800_000].map(format_coarse_ms),
            ["119 s", "2 min", "47 h", "2 d"]
        );
        assert_eq!([9 << 20, 9 << 30, 10 << 30].map(format_coarse_size), ["9 MiB", "9216 MiB", "10 GiB"]);
    }

    #[test]
    fn clock_skew_is_described_only_beyond_the_tolerance() {
        assert_eq!(describe_clock_skew(4999), None);
        assert_eq!(describe_clock_skew(864_000_900).as_deref(), Some("10days ahead of"));
        assert_eq!(describe_clock_skew(-125_000).as_deref(), Some("2m 5s behind"));
    }
}
