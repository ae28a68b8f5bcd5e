//! Durations, times and counts as they are written in a sentence.

use std::time::Duration;

use jiff::Timestamp;

/// Formats a duration with the precision that a reader needs: `40 ms`, `4 min`, `2 h 5 min`.
pub fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let pair = |large: u64, large_unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{large} {large_unit}"),
        _ => format!("{large} {large_unit} {small} {small_unit}"),
    };
    match seconds {
        0 if duration.is_zero() => "0 ms".to_owned(),
        0 if duration.as_millis() == 0 => "<1 ms".to_owned(),
        0 => format!("{} ms", duration.as_millis()),
        1..10 => format!("{seconds}.{} s", duration.subsec_millis() / 100),
        10..120 => format!("{seconds} s"),
        120..3_600 => format!("{} min", seconds / 60),
        3_600..86_400 => pair(seconds / 3_600, "h", seconds % 3_600 / 60, "min"),
        _ => pair(seconds / 86_400, "d", seconds % 86_400 / 3_600, "h"),
    }
}

/// Like [`duration`], for a field of a JSON view.
pub fn seconds(seconds: f64) -> String {
    duration(Duration::try_from_secs_f64(seconds).unwrap_or_default())
}

/// Formats a time in UTC, with its date unless that is the date of `now`.
pub fn time(at: Timestamp, now: Timestamp) -> String {
    let date = |time: Timestamp| time.as_second().div_euclid(86_400);
    match date(at) == date(now) {
        true => at.strftime("%H:%M:%S UTC").to_string(),
        false => at.strftime("%Y-%m-%d %H:%M UTC").to_string(),
    }
}

/// Returns the time since `at`, which is in microseconds since the Unix epoch. It is zero if `at` is
/// later than `now`, because clocks differ.
pub fn age(at: i64, now: Timestamp) -> Duration {
    Duration::from_micros(u64::try_from(now.as_microsecond().saturating_sub(at)).unwrap_or(0))
}

/// Formats a count with its noun, whose plural must end in `s`.
pub fn count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Starts a text with a capital letter, unless it starts with a setting, a path or the product's name.
pub fn capitalized(text: &str) -> String {
    let word = text.split([' ', ',', ':']).next().unwrap_or_default();
    let mut text = text.to_owned();
    if word != "pgcapture" && word.bytes().all(|it| it.is_ascii_lowercase()) {
        text.get_mut(..1)
            .into_iter()
            .for_each(str::make_ascii_uppercase);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units() {
        for (value, expected) in [
            (0.0, "0 ms"),
            (0.000_4, "<1 ms"),
            (0.04, "40 ms"),
            (7.25, "7.2 s"),
            (95.0, "95 s"),
            (250.0, "4 min"),
            (7_500.0, "2 h 5 min"),
            (172_800.0, "2 d"),
            (f64::NAN, "0 ms"),
        ] {
            assert_eq!(seconds(value), expected);
        }
    }

    #[test]
    fn a_time_on_another_day_has_its_date() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let now = at("2030-01-31T08:00:00Z");
        assert_eq!(time(at("2030-01-31T03:12:09Z"), now), "03:12:09 UTC");
        assert_eq!(
            time(at("2030-01-30T23:59:09Z"), now),
            "2030-01-30 23:59 UTC"
        );
    }
}
