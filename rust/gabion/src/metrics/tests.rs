//! Compares the built-in writer with prometheus-client.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{prometheus_text, DescriptorEncoder};

use super::{page, seconds, text, Format, BOUNDS_NS, NO_LABELS};

#[rustfmt::skip]
const FLOATS: [f64; 17] = [
    0.0, -0.0, 1.0, -3.0, 0.25, 0.1 + 0.2, 1.0 / 3.0, 1e-6, 9.99e-7, -2.5e-9, 1_234_567.891, 1e20,
    1e21, 1.5e300, f64::INFINITY, f64::NEG_INFINITY, f64::NAN,
];

/// Writes the same families to either kind of page.
macro_rules! write_families {
    ($page:expr) => {{
        let page = $page;
        let labels = [("domain", "a\\b \"c\"\nd\t{ü},="), ("rule", "")];
        page.counters("c", "Escapes \\ \" \n", [(labels, 0), (labels, u64::MAX)])?;
        page.counters("plain", "No labels", [(NO_LABELS, 7)])?;
        page.counters("empty", "No series", Vec::<([(&str, &str); 1], u64)>::new())?;
        page.cpu_seconds(12.0)?;
        page.gauges("n", "Integers", [(vec![("code", 429)], -1i64), (vec![], 2)])?;
        page.gauges("f", "Floats", FLOATS.map(|value| (&labels[..], value)))?;
        let bounds = BOUNDS_NS.map(seconds).into_iter();
        let bounds = bounds.chain([1.0, 2.5, 999_999.0, 1e6, 1.5e10, f64::INFINITY]);
        let buckets = Vec::from_iter(bounds.zip(0..));
        page.histogram("h", "Histogram", seconds(1_250), &buckets)
    }};
}

#[derive(Debug)]
struct Families;

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let encoder = &mut encoder;
        write_families!(&mut page::Page { encoder })
    }
}

#[test]
fn the_built_in_writer_matches_prometheus_client() {
    for format in [Format::Prometheus, Format::OpenMetrics] {
        let (mut expected, mut actual) = (String::new(), String::new());
        page::encode(Families, format, &mut expected).unwrap();
        text::encode(|page| write_families!(page), format, &mut actual).unwrap();
        assert!(expected.contains("h_bucket{le=\"+Inf\"} 231\n"));
        assert_eq!(actual, expected);
    }
}

#[test]
fn the_content_type_matches_prometheus_client() {
    let expected = prometheus_text::CONTENT_TYPE;
    assert_eq!(Format::Prometheus.content_type(), expected);
}
