//! Parsers for values that several directives share.

use gabion_rule::parse_size_bytes;

use crate::config::error::ConfError;

/// The only argument of a directive.
pub(super) fn one<'a>(name: &str, args: &[&'a str]) -> Result<&'a str, ConfError> {
    match args {
        [only] => Ok(only),
        _ => Err(ConfError::new(
            name,
            args.join(" "),
            "exactly one value is expected",
        )),
    }
}

pub(super) type Range = std::ops::RangeInclusive<u64>;

/// `64m`, `16Ki`, `1.5g`, or plain digits.
pub(super) fn size_of(name: &str, text: &str, range: Range) -> Result<u64, ConfError> {
    let bytes = parse_size_bytes(text);
    bytes.filter(|n| range.contains(n)).ok_or_else(|| {
        let why = format!(
            "a number from {} to {} is expected, such as 64k or 64m",
            range.start(),
            range.end()
        );
        ConfError::new(name, text, why)
    })
}
