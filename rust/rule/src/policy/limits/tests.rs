//! Checks the position, key and message of every error in a rule's structured options.

use crate::policy::parse_limits;

/// Settings added to a `match: request` rule. Each is followed by all its errors, indented.
const REQUEST: &str = r#"
only_if: x
  4:66: only_if: expected a list, found a single value; write only_if: [{path: "/api/*"}]
only_if: [x]
  4:67: only_if[0]: expected a mapping of attributes to patterns, like {path: "/api/*"}, found a
    single value
only_if: [{}]
  4:67: only_if[0]: expected a mapping of attributes to patterns, like {path: "/api/*"}, found an
    empty mapping
only_if: [{path: }]
  4:72: only_if[0].path: a pattern is expected; write "" for an absent attribute, "*" for any value
only_if: [{path: []}]
  4:74: only_if[0].path: the list is empty; it would never match
only_if: [{path: [a, {b: c}]}]
  4:78: only_if[0].path[1]: expected a single value, found a mapping
except_if: [{ip: {nets: [10.0.0.0/8]}}]
  4:75: except_if[0].ip.nets: unknown key; expected one of: networks
except_if: [{ip: {networks: [10.0.0.1/8]}}]
  4:86: except_if[0].ip.networks[0]: networks=10.0.0.1/8: host bits are set:
    the network is 10.0.0.0/8, the host 10.0.0.1; write one of the two
except_if: [{ip: {networks: [here]}}]
  4:86: except_if[0].ip.networks[0]: networks=here: it is not an address; write an address
    (192.0.2.1, 2001:db8::1), a network (10.0.0.0/8) or preset:NAME
except_if: [{ip: {networks: [preset:cloudflar]}}]
  4:86: except_if[0].ip.networks[0]: networks=preset:cloudflar is not known (did you mean
    preset:cloudflare?); it is one of preset:private, preset:loopback, preset:link-local,
    preset:cloudflare
except_if: [{ip: {networks: []}}]
  4:85: except_if[0].ip.networks: the list is empty; it would never match
ony_if: [{path: /a}]
  4:57: ony_if: unknown key; did you mean only_if?
if_flag: skp
  4:66: if_flag: flag skp is not declared; declare it under flags; did you mean skip?
if_flag: skip, unless_flag: skip
  4:85: unless_flag: if_flag and unless_flag cannot be combined; keep one of the two
flag: skip
  4:57: flag: unknown key; write if_flag, which applies the rule while the flag is on, or
    unless_flag
tiers: 5
  4:64: tiers: expected a mapping, found a single value; write tiers: {by: plan, rates: {pro:
    5000r/m}}
tiers: {rates: {a: 1r/s}}
  4:64: tiers.by: this key is required; write tiers: {by: plan, rates: {pro: 5000r/m}}
tiers: {by: plan}
  4:64: tiers.rates: this key is required; write tiers: {by: plan, rates: {pro: 5000r/m}}
tiers: {by: plan, rates: {}}
  4:64: tiers: tiers is missing: by: the attribute, and rates: a rate for each value
tiers: {by: plan, rates: [a]}
  4:82: tiers.rates: expected a mapping, found a list
tiers: {by: plan, rates: {a: [b]}}
  4:86: tiers.rates.a: expected a single value, found a list
tiers: {by: plan, rates: {a: fast}}
  4:83: tiers: tiers=a: rate=fast: no period; write a rate like 100r/s, 0.5r/m, 10/h (units s m h d
    w mo y); write a rate that gives at least one hit in the rule's window
tiers: {by: plan, rates: {a: 1r/m}}
  4:83: tiers: tiers=a: 1r/m over 1s is less than one hit; write window=1m or longer; write a rate
    that gives at least one hit in the rule's window
tiers: {by: plan, rates: {"": 1r/s}}
  4:82: tiers.rates: a tier's value is empty; the rule's own rate applies to such requests
tiers: {by: plan, rate: {a: 1r/s}}
  4:64: tiers.rates: this key is required; write tiers: {by: plan, rates: {pro: 5000r/m}}
  4:75: tiers.rate: unknown key; did you mean rates?
last: maybe
  4:63: last: maybe is neither true nor false
charge: late
  4:65: charge: expected a mapping, found a single value; write charge: {after: response}
charge: {}
  4:65: charge.after: this key is required; write charge: {after: response}
charge: {after: reply}
  4:73: charge.after: reply is not one of: request, response
charge: {after: response, status: [[1]]}
  4:92: charge.status[0]: expected a single value, found a list
charge: {after: request, status: [401]}
  4:73: charge.after: status and flags require after: response; change it, or leave them out
charge: {after: response, if_flag: skp}
  4:92: charge.if_flag: flag skp is not declared; declare it under flags; did you mean skip?
charge: {after: response, stauts: [401]}
  4:83: charge.stauts: unknown key; did you mean status?
replaces: [a]
  4:67: replaces: limiter and replaces cannot be combined: a rule cannot replace its own limiter;
    name the others
replaces: [other]
  3:3: limits: rule a (p:3:3) replaces other, and no rule of its domain has this limiter
raw_headers: x
  4:70: raw_headers: expected a mapping, found a single value
raw_headers: {X-A: [b]}
  4:76: raw_headers.X-A: expected a single value, found a list
raw_headers: {"X A": b}
  4:71: raw_headers: raw_headers=X A: it is not a valid header name; write a name like X-Registry
raw_headers: {X-A: "b\nc"}
  4:76: raw_headers: raw_headers=b\nc: it must be 1 to 1024 visible ASCII characters; write a value
    on one line, without spaces around it
raw_headers: {Content-Length: 5}
  4:71: raw_headers: raw_headers=Content-Length: a rule cannot set this header; write another
    header, or raw_body_type for Content-Type
log: {fields: [a, b, c, d, e]}
  4:62: log: log=5 fields is out of range: a rule can log at most 4
log: {fields: ["a b"]}
  4:72: log: log=a b: a field name must be 1 to 32 letters, digits, _, - and .; write the name of an
    attribute, or derive one with a valid name
log: {message: ""}
  4:72: log: log=: a message must have 1 to 64 bytes and no control characters; write a
    message like "rate limit exceeded"
log: {fields: [rule]}
  4:72: log: log=rule: the log line already has this field; write another attribute, or derive
    this one under a new name
"#;

/// The same for a rule that matches whole descriptors.
const WHOLE: &str = r#"
only_if: [{k: a, kk: b}]
  4:58: only_if: only_if names kk, which this rule can never see: with match: all its descriptor has
    the keys k and no other (did you mean k?); write match: request to look at all attributes of a
    request
except_if: [{path: b}]
  4:54: except_if: except_if names path, which this rule can never see: with match: all its
    descriptor has the keys k and no other; write match: request to look at all attributes of a
    request
mode: unlimited, only_if: [{k: a}]
  4:47: mode: only_if and except_if and mode cannot be combined: an unlimited rule exempts whole
    descriptors; write match: request, and replaces or last to choose the rules to skip
if_flag: byuser
  4:50: if_flag: if_flag names user, which this rule can never see: with match: all its descriptor
    has the keys k and no other; write match: request to look at all attributes of a request
tiers: {by: plan, rates: {a: 5r/s}}
  4:53: tiers: tiers names plan, which this rule can never see: with match: all its descriptor has
    the keys k and no other; write match: request to look at all attributes of a request
last: 7
  4:47: last: 7 is neither true nor false
charge: {after: response}
  4:49: charge: match and charge cannot be combined: charge needs match: request; add that, or
    remove charge
log: {fields: [path]}
  4:56: log: log names path, which this rule can never see: with match: all its descriptor has the
    keys k and no other; write match: request to look at all attributes of a request
"#;

/// The same for complete settings.
const COMPLETE: &str = r#"
match: request, rate: 1r/s, descriptors: [{key: k, known: [a]}]
  4:52: descriptors: descriptors=k: known requires fallback; write a fallback, or leave known out
match: request, rate: 1r/s, descriptors: [{key: k, value: a, fallback: b}]
  4:52: descriptors: descriptors=k: value and fallback cannot be combined; write the good values in
    known instead of value
match: request, rate: 1r/s, descriptors: [{key: k, fallback: ""}]
  4:45: descriptors: descriptors=k is out of range: fallback and known values have 1 to 65536 bytes
match: request, rate: 1r/s, descriptors: [{key: k}, {key: k}]
  4:52: descriptors: descriptors=k: the key is listed twice; write each attribute once
match: request, rate: 1r/s, descriptors: [{key: k, value: ""}]
  4:52: descriptors: descriptors=k: an empty value is an absent attribute, so this rule would never
    apply; write only_if with this key and "", or a fallback
rate: 1r/s, descriptors: [{key: k, fallback: b}]
  4:36: descriptors: descriptors=k: fallback replaces a missing key, which only match: request
    allows; write match: request, or leave fallback out
rate: 1r/s, descriptors: []
  4:29: descriptors: descriptors is missing: at least one key to count by, as in by: user
match: requests, rate: 1r/s, descriptors: [{key: k}]
  4:11: match: requests is not one of: all, path, request; did you mean request?
"#;

#[test]
fn every_error_has_a_location_a_key_and_advice() {
    let whole = "descriptors: [{key: k}], rate: 1r/s, ";
    let request = format!("match: request, {whole}");
    for (begin, cases) in [(&*request, REQUEST), (whole, WHOLE), ("", COMPLETE)] {
        let cases = cases.trim().replace("\n    ", " ").replace("\n  ", "\t");
        for (rest, expected) in cases.lines().map(|case| case.split_once('\t').unwrap()) {
            // The settings are on a line of their own, starting at column 4.
            let text = format!(
                "flags: {{skip: {{default: off}}, byuser: {{default: 5%, by: user}}}}\nlimits:\n\
                 - {{name: a, domain: d,\n   {begin}{rest}}}\n"
            );
            let errors = parse_limits("p", &text).expect_err(rest).into_iter();
            let said = errors.map(|e| e.to_string()["p:".len()..].replacen("limits[0].", "", 1));
            assert_eq!(Vec::from_iter(said).join("\t"), expected, "{begin}{rest}");
        }
    }
}

#[test]
fn an_incomplete_rule_is_an_error() {
    for hole in ["descriptors: []", "tiers: {by: k, rates: {}}", "rate: ''"] {
        let mut settings = vec!["descriptors: [{key: k}]", "rate: 1r/s"];
        let key = hole.split(':').next();
        settings.retain(|one| one.split(':').next() != key);
        settings.push(hole);
        let rule = format!(
            "limits:\n- {{name: a, domain: d, {}}}\n",
            settings.join(", ")
        );
        assert!(parse_limits("p", &rule).is_err(), "{rule}");
    }
}
