//! The time by which a caller needs its verdict, from the header `grpc-timeout`.
//!
//! A call that waits must be answered before its caller gives up, since Envoy then admits the
//! request by default.
// spec: exa-17

use std::time::{Duration, Instant};

use gabion::exact::with_margin;
use tonic::metadata::MetadataMap;

pub(super) const TIMEOUT: &str = "grpc-timeout";

/// When to stop waiting for other members, if the call has a timeout. A margin is left for the
/// network and the decision.
pub(crate) fn deadline(metadata: &MetadataMap) -> Option<Instant> {
    let timeout = parse(metadata.get(TIMEOUT)?.to_str().ok()?)?;
    Instant::now().checked_add(with_margin(timeout))
}

/// gRPC writes up to eight digits and a unit.
fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_is_read_and_anything_else_is_no_timeout() {
        let minute = ["1M", "60S", "60000m", "60000000u"].map(parse);
        assert_eq!(minute, [Some(Duration::from_secs(60)); 4]);
        assert_eq!(parse("2H"), parse("120M"));
        assert_eq!(parse("20000000n"), parse("20m"));
        for text in ["", "m", "20", "20ms", "-1S", "1.5S", "2é", "99999999999S"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
