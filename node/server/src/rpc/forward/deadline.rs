//! Parses the caller's deadline from the `grpc-timeout` header, which tonic writes but does not
//! expose.

use std::time::Duration;

use tonic::metadata::MetadataMap;

/// The gRPC protocol allows at most this many digits.
const DIGITS_MAX: usize = 8;

/// Returns the caller's timeout, or `None` if it has none.
pub(super) fn of(metadata: &MetadataMap) -> Option<Duration> {
    parse(metadata.get("grpc-timeout")?.to_str().ok()?)
}

fn parse(text: &str) -> Option<Duration> {
    let unit = text.chars().next_back()?;
    let digits = text.strip_suffix(unit)?;
    if digits.len() > DIGITS_MAX || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        'H' => Some(Duration::from_secs(number * 3_600)),
        'M' => Some(Duration::from_secs(number * 60)),
        'S' => Some(Duration::from_secs(number)),
        'm' => Some(Duration::from_millis(number)),
        'u' => Some(Duration::from_micros(number)),
        'n' => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_grpc_timeout_unit_is_parsed() {
        for (text, wanted) in [
            ("2H", Duration::from_secs(7_200)),
            ("3M", Duration::from_secs(180)),
            ("5S", Duration::from_secs(5)),
            ("250m", Duration::from_millis(250)),
            ("30000000u", Duration::from_secs(30)),
            ("99999999n", Duration::from_nanos(99_999_999)),
        ] {
            assert_eq!(parse(text), Some(wanted), "{text}");
        }
        for bad in ["", "S", "5", "-5S", "5s", "123456789S", "5 S", "äS"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_timeout_set_by_tonic_is_parsed() {
        let mut request = tonic::Request::new(());
        request.set_timeout(Duration::from_secs(7));
        assert_eq!(of(request.metadata()), Some(Duration::from_secs(7)));
        assert_eq!(of(&MetadataMap::new()), None);
    }
}
