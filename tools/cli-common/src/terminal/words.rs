//! Numbers and times for people: `34,924 records`, `1 batch`, `312 ms`.

use std::time::{Duration, UNIX_EPOCH};

use sequor_client::protocol::Clock;

/// A number with its thousands apart: 34,924.
pub fn grouped(number: u64) -> String {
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

/// A number of things: 1 record, 34,924 records.
pub fn count(number: u64, thing: &str) -> String {
    format!("{} {}", grouped(number), things(number, thing))
}

/// The same without thousands apart, where scripts may look for the number: 34924 records.
pub fn plain_count(number: u64, thing: &str) -> String {
    format!("{number} {}", things(number, thing))
}

/// The word for so many of them.
fn things(number: u64, thing: &str) -> String {
    let ending = match number {
        1 => "",
        _ if thing.ends_with("ch") => "es",
        _ => "s",
    };
    format!("{thing}{ending}")
}

/// A size: 12 B, 1.50 MiB.
pub fn bytes(bytes: u64) -> String {
    indicatif::BinaryBytes(bytes).to_string()
}

/// A time: 312 ms, 1.24 s.
pub fn time(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        return format!("{} ms", time.as_millis());
    }
    format!("{:.2} s", time.as_secs_f64())
}

/// Milliseconds, in the largest unit of which they are two: 119 s, 2 min, 47 h, 2 d.
pub fn span(ms: u64) -> String {
    let seconds = ms / 1000;
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (unit, name) = units.into_iter().find(|(unit, _)| seconds >= 2 * unit).unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

/// A size for a narrow column, in the largest unit of which it is ten: 9 MiB, 9216 MiB, 10 GiB.
pub fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB")];
    let (shift, name) = units.into_iter().find(|(shift, _)| bytes >> shift >= 10).unwrap_or((20, "MiB"));
    format!("{} {name}", bytes >> shift)
}

/// A moment, in UTC, by its milliseconds since 1970.
pub fn moment(at_ms: i64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(at_ms).unwrap_or(0));
    humantime::format_rfc3339_seconds(at).to_string()
}

/// How a wrong clock differs from that of the brokers: `10days ahead of`, `2m 5s behind`.
pub fn clock_differs(ahead_ms: i64) -> Option<String> {
    let by = Duration::from_secs(ahead_ms.unsigned_abs() / 1000);
    let how = if ahead_ms < 0 { "behind" } else { "ahead of" };
    (ahead_ms.unsigned_abs() >= Clock::WRONG_MS).then(|| format!("{} {how}", humantime::format_duration(by)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_stand_apart() {
        let told: Vec<_> = [0, 7, 999, 1000, 34_924, 1_234_567].map(grouped).to_vec();
        assert_eq!(told, ["0", "7", "999", "1,000", "34,924", "1,234,567"]);
    }

    #[test]
    fn one_thing_is_no_things() {
        assert_eq!(count(0, "line"), "0 lines");
        assert_eq!(count(1, "batch"), "1 batch");
        assert_eq!(count(350, "batch"), "350 batches");
        assert_eq!(count(34_924, "record"), "34,924 records");
        assert_eq!(plain_count(34_924, "record"), "34924 records");
    }

    #[test]
    fn times_read_well() {
        assert_eq!(time(Duration::from_micros(312_700)), "312 ms");
        assert_eq!(time(Duration::from_millis(1236)), "1.24 s");
        assert_eq!([119_999, 120_000, 172_799_000, 172_800_000].map(span), ["119 s", "2 min", "47 h", "2 d"]);
        assert_eq!([9 << 20, 9 << 30, 10 << 30].map(size), ["9 MiB", "9216 MiB", "10 GiB"]);
    }

    #[test]
    fn a_clock_that_is_off_says_how_far() {
        assert_eq!(clock_differs(4999), None);
        assert_eq!(clock_differs(864_000_900).as_deref(), Some("10days ahead of"));
        assert_eq!(clock_differs(-125_000).as_deref(), Some("2m 5s behind"));
    }
}
