//! Formats labels and numbers as prometheus-client does, for builds without that feature.

use std::fmt::Display;

use super::Format;

/// A list of label names and values.
pub trait Labels {
    /// The escaped labels in braces, or nothing for an empty list.
    fn text(&self) -> String;
}

impl<K: Display, V: Display> Labels for &[(K, V)] {
    fn text(&self) -> String {
        let pairs = Vec::from_iter(self.iter().map(|(name, value)| {
            let value = value.to_string().replace('\\', r"\\").replace('\n', r"\n");
            format!("{name}=\"{}\"", value.replace('"', "\\\""))
        }));
        match pairs.is_empty() {
            true => String::new(),
            false => format!("{{{}}}", pairs.join(",")),
        }
    }
}

impl<K: Display, V: Display, const N: usize> Labels for [(K, V); N] {
    fn text(&self) -> String {
        self.as_slice().text()
    }
}

impl<K: Display, V: Display> Labels for Vec<(K, V)> {
    fn text(&self) -> String {
        self.as_slice().text()
    }
}

/// A number that a gauge can hold.
pub trait GaugeValue: Display {
    /// The number as a sample's value.
    fn text(&self, _format: Format) -> String {
        self.to_string()
    }
}

impl GaugeValue for i32 {}
impl GaugeValue for i64 {}
impl GaugeValue for isize {}
impl GaugeValue for u32 {}
impl GaugeValue for u64 {}
impl GaugeValue for usize {}

impl GaugeValue for f32 {
    fn text(&self, format: Format) -> String {
        float(f64::from(*self), format)
    }
}

impl GaugeValue for f64 {
    fn text(&self, format: Format) -> String {
        float(*self, format)
    }
}

pub(super) fn float(value: f64, format: Format) -> String {
    match (value, format) {
        (f64::INFINITY, Format::Prometheus) => "+Inf".to_owned(),
        (f64::NEG_INFINITY, Format::Prometheus) => "-Inf".to_owned(),
        _ => dtoa::Buffer::new().format(value).to_owned(),
    }
}

/// Formats a bucket bound like Go's `%g`, as the Prometheus text format expects.
pub(super) fn go_float(bound: f64) -> String {
    let scientific = format!("{bound:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return float(bound, Format::Prometheus);
    };
    match exponent.parse().unwrap_or(0) {
        -4..6 => bound.to_string(),
        exponent => format!("{mantissa}e{exponent:+03}"),
    }
}
