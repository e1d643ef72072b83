//! Translates the rate-limit block of a container registry's own configuration into a policy.
//!
//! A rule file whose name ends in `.toml` is parsed as this block:
//!
//! ```text
//! [api.rate_limit]
//! enabled = true
//! global_rps = 500.0
//! per_ip_rps = 50.0
//! burst = 100
//! trusted_proxies = ["127.0.0.1", "::1"]
//! ```
//!
//! The keys are at the top level or in `[api.rate_limit]`, in which case other tables are ignored.
//! All are optional, and default to the values above, except that `trusted_proxies` defaults to
//! none. Unknown keys are rejected, as are quoted numbers and booleans. Rates are positive
//! decimals, used without rounding. All errors are reported together, with line and column. A file
//! of more than 8,000,000 tokens is rejected before it is parsed.
//!
//! The block expands to the attribute `client_ip`, which is a `client_address` with these proxies
//! and full addresses, and to four token buckets of capacity `burst` in the domain `registry`:
//!
//! | Rule | Key | Rate | Paths |
//! |---|---|---|---|
//! | `registry_global` | None | `global_rps` | `/v2/*`, `/auth/*` |
//! | `registry_per_ip` | `client_ip` | `per_ip_rps` | `/v2/*`, `/auth/*` |
//! | `admin_global` | None | `global_rps` | `/admin/*` |
//! | `admin_per_ip` | `client_ip` | `per_ip_rps` | `/admin/*` |
//!
//! `enabled = false` disables all four. Denials of the first two have the header and the JSON error
//! that registry clients expect, and the others a plain JSON error. All log `rate limit exceeded`
//! with `client_ip` and `path`. `gabiond check --expand FILE` prints the equivalent policy file.
// defines: attr-11, attr-12

use crate::attributes::{Attribute, Attributes, Derivation, Glob, Networks};
use crate::condition::{Alternative, Clause, Test};
use crate::config::patterns::TrustedProxies;
use crate::config::{DescriptorConfig, ModeWord, RuleConfig};
use crate::duration::shorten;
use crate::error::{Place, RuleError};
use crate::log_line::LogLine;
use crate::policy::Policy;
use crate::policy::error::PolicyError;
use crate::policy::reader::{MapReader, Problems};
use crate::policy::toml;
use crate::policy::values::{Entries, Number};
use crate::policy::yaml::{Node, nearest};
use crate::rule::{Matching, Rule};
use crate::scalar::is_digits;

/// The domain of the rules.
pub const DOMAIN: &str = "registry";
/// The name of the derived client address attribute.
const CLIENT: &str = "client_ip";
const KEYS: [&str; 5] = [
    "enabled",
    "global_rps",
    "per_ip_rps",
    "burst",
    "trusted_proxies",
];

const DEFAULT_GLOBAL_RPS: &str = "500";
const DEFAULT_PER_IP_RPS: &str = "50";
const DEFAULT_BURST: u32 = 100;

const MESSAGE: &str = "rate limit exceeded";
const JSON: &str = "application/json";
/// The error body that clients of the OCI distribution API expect with a 429.
const API_BODY: &str = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"rate limit exceeded"}]}"#;
const API_HEADER: (&str, &str) = ("Docker-Distribution-API-Version", "registry/2.0");
const ADMIN_BODY: &str = r#"{"error":"rate limit exceeded"}"#;

/// Parses a TOML document with the block's keys at the top level or in `[api.rate_limit]`. In the
/// second case, other tables are ignored.
///
/// # Errors
/// Every error found, each with its location.
pub fn parse(file: &str, text: &str) -> Result<Policy, Vec<PolicyError>> {
    let root = toml::parse(file, text)?;
    let problems = Problems::new(file);
    let mut policy = None;
    if let Some((node, path)) = block(&root, &problems)
        && let Some(mut map) = MapReader::new(node, path, &problems)
    {
        policy = read(&mut map, text, &problems);
        map.finish();
    }
    match policy {
        Some(policy) if problems.is_empty() => Ok(policy),
        _ => Err(problems.into_errors()),
    }
}

/// Finds the block in a document, and returns it with its key path.
fn block<'d>(root: &'d Node, problems: &Problems) -> Option<(&'d Node, &'static str)> {
    let entries = root.as_map().unwrap_or_default();
    if let Some(api) = root.get("api") {
        if let Some(block) = api.get("rate_limit") {
            return Some((block, "api.rate_limit"));
        }
        // Other tables are ignored, so a misspelt name has to be looked for.
        let mut inner = api.as_map().unwrap_or_default().iter();
        let typo = inner.find(|entry| nearest(&entry.key, ["rate_limit"]).is_some());
        if let Some(typo) = typo {
            let path = format!("api.{}", shorten(&typo.key));
            problems.at_with(typo.pos, &path, "unknown table", "rate_limit");
            return None;
        }
    } else if entries
        .iter()
        .any(|entry| nearest(&entry.key, KEYS).is_some())
    {
        // A misspelt key counts too, so that it is then reported as unknown, with a suggestion.
        return Some((root, ""));
    }
    let message = format!(
        "found neither [api.rate_limit] nor its keys ({}); write an empty [api.rate_limit] \
         to use the defaults",
        KEYS.join(", ")
    );
    problems.at(root.pos, "", message);
    None
}

/// The block's settings. The rates are in the text form that a rule takes.
struct Block {
    enabled: bool,
    global: String,
    per_ip: String,
    burst: u32,
    /// Whether the file sets `burst`. If not, an error about the burst is reported at the rate.
    burst_is_written: bool,
    place: Place,
}

/// Reads the block and expands it. Every key is checked before a failure returns, so that all
/// errors are reported. `text` is the whole file.
fn read(map: &mut MapReader<'_, '_>, text: &str, problems: &Problems) -> Option<Policy> {
    let plain_enabled = check_unquoted(map, text, "enabled", "true");
    let plain_global = check_unquoted(map, text, "global_rps", DEFAULT_GLOBAL_RPS);
    let plain_per_ip = check_unquoted(map, text, "per_ip_rps", DEFAULT_PER_IP_RPS);
    let plain_burst = check_unquoted(map, text, "burst", &DEFAULT_BURST.to_string());
    let enabled = if plain_enabled {
        map.value("enabled")
    } else {
        None
    };
    let global = if plain_global {
        rate(map, "global_rps", DEFAULT_GLOBAL_RPS)
    } else {
        None
    };
    let per_ip = if plain_per_ip {
        rate(map, "per_ip_rps", DEFAULT_PER_IP_RPS)
    } else {
        None
    };
    let burst = if plain_burst {
        map.value::<Number<1, { u32::MAX as u64 }>>("burst")
            .and_then(|burst| u32::try_from(burst.0).ok())
    } else {
        None
    };
    let trusted = map.value::<TrustedProxies>("trusted_proxies");
    let block = Block {
        enabled: enabled.unwrap_or(true),
        global: global?,
        per_ip: per_ip?,
        burst: burst.unwrap_or(DEFAULT_BURST),
        burst_is_written: burst.is_some(),
        place: problems.place(map.pos()),
    };
    let attributes = attributes(trusted.unwrap_or_default().0, &block);
    let rules = rules(&block, map);
    let attributes = match attributes {
        Ok(attributes) => attributes,
        Err(error) => {
            map.problem("", error.to_string());
            return None;
        }
    };
    Some(Policy {
        attributes,
        rules: rules?,
        ..Policy::default()
    })
}

/// Returns false, and reports an error, if a value is quoted. Other programs that read the same
/// file would reject a string there.
fn check_unquoted(map: &mut MapReader<'_, '_>, text: &str, key: &'static str, like: &str) -> bool {
    let quoted = map
        .node(key)
        .is_some_and(|node| toml::is_quoted(text, node.pos));
    if quoted {
        let written = shorten(map.text(key).unwrap_or_default());
        let message = format!(
            "\"{written}\" is in quotes, which makes it a string; write it without them, like \
             {key} = {like}"
        );
        map.problem(key, message);
    }
    !quoted
}

/// Reads a number of requests per second and returns it as a rate, without rounding.
fn rate(map: &mut MapReader<'_, '_>, key: &'static str, default: &str) -> Option<String> {
    let written = map.text(key);
    if written.is_none() && map.node(key).is_some() {
        return None; // It has the wrong type, which was already reported.
    }
    match plain_decimal(written.unwrap_or(default)) {
        Ok(number) => Some(format!("{number}r/s")),
        Err(why) => {
            map.problem(
                key,
                format!("{}: {why}", shorten(written.unwrap_or(default))),
            );
            None
        }
    }
}

/// Rewrites a positive TOML number without a sign or exponent.
fn plain_decimal(text: &str) -> Result<String, &'static str> {
    const NO_NUMBER: &str = "it is not a number; write requests per second, like 50.0";
    const MAX_EXPONENT: i32 = 30;
    let number = text.strip_prefix('+').unwrap_or(text).to_ascii_lowercase();
    let (minus, number) = match number.strip_prefix('-') {
        Some(number) => (true, number.to_owned()),
        None => (false, number),
    };
    let (mantissa, exponent) = number.split_once('e').unwrap_or((&number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    if !is_digits(whole) || !is_digits(fraction) {
        return Err(NO_NUMBER);
    }
    let exponent: i32 = exponent.parse().map_err(|_| NO_NUMBER)?;
    let all = format!("{whole}{fraction}");
    if minus || all.bytes().all(|b| b == b'0') {
        return Err("it must be above 0; write enabled = false to turn rate limiting off");
    }
    if !(-MAX_EXPONENT..=MAX_EXPONENT).contains(&exponent) {
        return Err("it is out of range; write it without an exponent");
    }
    // Pad the digits with zeros on both sides, then move the decimal point. For `1.5e2` the padded
    // digits are `001500`, and the point goes after the fifth, which gives 150.
    let wide = usize::try_from(exponent.unsigned_abs()).unwrap_or(0);
    let zeros = "0".repeat(wide);
    let row = format!("{zeros}{all}{zeros}");
    let point = if exponent < 0 {
        whole.len()
    } else {
        wide + whole.len() + wide
    };
    let (whole, fraction) = row.split_at(point);
    let whole = whole.trim_start_matches('0');
    let fraction = fraction.trim_end_matches('0');
    let whole = if whole.is_empty() { "0" } else { whole };
    if fraction.is_empty() {
        Ok(whole.to_owned())
    } else {
        Ok(format!("{whole}.{fraction}"))
    }
}

fn attributes(trusted: Networks, block: &Block) -> Result<Attributes, RuleError> {
    let client = Attribute {
        name: CLIENT.to_owned(),
        derivation: Derivation::ClientAddress {
            // The attributes with the connection's address and the forwarded addresses.
            peer: "peer".to_owned(),
            forwarded: "forwarded".to_owned(),
            trusted_proxies: trusted,
            // An IPv4 address is a client of its own, and so is an IPv6 subscriber's /64.
            ipv4_prefix: 32,
            ipv6_prefix: None,
        },
        place: Some(block.place.clone()),
    };
    Attributes::new(vec![client]).map_err(|mut errors| {
        let (_, first) = errors.swap_remove(0);
        first
    })
}

/// Builds the four rules. Errors are reported at the key that caused them, and only for the first
/// two rules, since the `/admin` rules have the same numbers.
fn rules(block: &Block, map: &MapReader<'_, '_>) -> Option<Vec<Rule>> {
    let api = ["/v2/*", "/auth/*"].as_slice();
    let admin = ["/admin/*"].as_slice();
    let parts = [
        ("registry_global", "global_rps", false, api),
        ("registry_per_ip", "per_ip_rps", true, api),
        ("admin_global", "global_rps", false, admin),
        ("admin_per_ip", "per_ip_rps", true, admin),
    ];
    let mut rules = Vec::with_capacity(parts.len());
    for (name, key, per_ip, paths) in parts {
        let built =
            rule_config(block, name, per_ip, paths).and_then(|config| match config.build(&[]) {
                Ok((rule, _)) => Ok(rule),
                Err(mut errors) => Err(errors.swap_remove(0)),
            });
        match built {
            Ok(rule) => rules.push(rule),
            Err(error) if paths == api => {
                let of_burst = block.burst_is_written && error.setting() == "burst";
                let key = if of_burst { "burst" } else { key };
                map.problem(key, error.to_string());
            }
            Err(_) => {}
        }
    }
    (rules.len() == parts.len()).then_some(rules)
}

fn rule_config(
    block: &Block,
    name: &str,
    per_ip: bool,
    paths: &[&str],
) -> Result<RuleConfig, RuleError> {
    let patterns = paths
        .iter()
        .map(|path| Glob::parse("only_if", path.as_bytes()));
    let clause = Clause {
        key: b"path".to_vec(),
        test: Test::Like(patterns.collect::<Result<_, _>>()?),
    };
    let client = DescriptorConfig::new(CLIENT);
    let rate = if per_ip { &block.per_ip } else { &block.global };
    let mut config = RuleConfig {
        name: name.to_owned(),
        domain: Some(DOMAIN.to_owned()),
        matching: Some(Matching::Request),
        descriptors: if per_ip { vec![client] } else { Vec::new() },
        only_if: vec![Alternative {
            clauses: vec![clause],
        }],
        raw_body: Some(ADMIN_BODY.to_owned()),
        raw_body_type: Some(JSON.to_owned()),
        log: Some(LogLine {
            message: Some(MESSAGE.to_owned()),
            fields: vec![CLIENT.to_owned(), "path".to_owned()],
        }),
        place: Some(block.place.clone()),
        ..RuleConfig::default()
    };
    if paths.contains(&"/v2/*") {
        let (name, value) = API_HEADER;
        config.raw_body = Some(API_BODY.to_owned());
        config.raw_headers = Some(Entries(vec![(name.to_owned(), value.to_owned())]));
    }
    if block.enabled {
        config.rate = Some(rate.parse()?);
        config.burst = Some(block.burst);
    } else {
        // A disabled rule uses neither rate nor burst, so both are omitted.
        config.mode = Some(ModeWord::Disabled);
    }
    Ok(config)
}

#[cfg(test)]
mod tests;
