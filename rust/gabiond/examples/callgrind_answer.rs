//! Decodes, decides and encodes N requests without a network. Nothing else grows with N, so the
//! difference between two runs under callgrind gives the instructions per request:
//!
//! ```text
//! cargo build --release -p gabion-server --example callgrind_answer
//! valgrind --tool=callgrind target/release/examples/callgrind_answer 10000 descriptors
//! valgrind --tool=callgrind target/release/examples/callgrind_answer 20000 descriptors
//! ```
//!
//! The second argument is `one` (one rule, no headers), `rules` (ten rules on one descriptor, with
//! headers) or `descriptors` (ten descriptors with a rule each, with headers). An optional third
//! stops early: `decode` after decoding, and `decide` before encoding.

use std::hint::black_box;

use bytes::Bytes;
use gabion_server::config::{Config, Variables};
use gabion_server::encode::Encode as _;
use gabion_server::member::Member;
use gabion_server::protocol::{RateLimitRequest, descriptor, request};
use prost::Message as _;

const KEYS: [&str; 10] = [
    "key", "key1", "key2", "key3", "key4", "key5", "key6", "key7", "key8", "key9",
];

/// A member with `rules` rules, each on its own key or all on one.
fn member(rules: usize, distinct_keys: bool, headers: &str) -> Result<Member, String> {
    let rule = |i: usize| {
        let key = if distinct_keys { KEYS[i] } else { KEYS[0] };
        let rate = 4_000_000_000 - i;
        format!(
            "- {{name: bench{i}, domain: bench, rate: {rate}r/m, window: 60s, \
             descriptors: [{{key: {key}}}]}}\n"
        )
    };
    let text: String = (0..rules).map(rule).collect();
    let text =
        format!("response_headers: {headers}\nstorage: {{table_bytes: 4MiB}}\nlimits:\n{text}");
    let config = Config::parse("bench", &text, &Variables::default());
    let config = config.map_err(|error| error.to_string())?;
    Member::start(config).map_err(|error| error.to_string())
}

fn main() -> Result<(), String> {
    let mut args = std::env::args().skip(1);
    let count: u64 = args.next().and_then(|n| n.parse().ok()).unwrap_or(10_000);
    let kind = args.next().unwrap_or_else(|| "one".to_owned());
    let until = args.next().unwrap_or_default();
    let (member, descriptors) = match kind.as_str() {
        "rules" => (member(10, false, "always")?, 1),
        "descriptors" => (member(10, true, "always")?, 10),
        _ => (member(1, true, "off")?, 1),
    };
    let message = (0..descriptors).map(|i| descriptor(&[(KEYS[i], "client-3-14")]));
    let message = request("bench", message.collect());
    let bytes = Bytes::from(message.encode_to_vec());
    drop(bytes.clone()); // the first clone allocates; later ones do not
    let mut buffer = bytes::BytesMut::with_capacity(4_096);
    for _ in 0..count {
        let request = RateLimitRequest::decode(black_box(bytes.clone()));
        let request = request.map_err(|e| e.to_string())?;
        if until == "decode" {
            black_box(&request);
            continue;
        }
        let answer = member.service().answer(&request);
        if until == "decide" {
            black_box(&answer);
            continue;
        }
        buffer.clear();
        answer.encode_to(&mut buffer);
        black_box(&buffer);
    }
    Ok(())
}
