//! Advice for a key that is unknown, and for a value of the wrong shape.
//!
//! Edit distance finds typos, but most unknown keys are spelt correctly: they are another product's
//! word for a setting (`limit`, `peers`), or a real key in the wrong section. These tables give the
//! correct form for both. They only shape messages, and never change what is accepted.
//!
//! A *section* is a key path without its indexes, such as `limits[].descriptors[]`. The top of the
//! file is the empty section.

use super::keys_of;
use super::yaml::{Node, nearest};
use crate::config::RuleConfig;
use crate::duration::shorten;

const TOP: &str = "";
const RULE: &str = "limits[]";
const DESCRIPTOR: &str = "limits[].descriptors[]";

/// The most keys that one message lists.
const KEYS_LISTED_MAX: usize = 12;

/// Words that people expect in a section, and what to write instead.
struct Synonyms {
    section: &'static str,
    /// Separated by spaces.
    words: &'static str,
    /// A key that the section must have. Adapters differ in their top-level keys, so this keeps
    /// gabiond's settings out of the advice for nginx.
    needs: &'static str,
    /// The advice, which follows the word "write" in the message.
    form: &'static str,
}

const fn synonyms(
    section: &'static str,
    words: &'static str,
    needs: &'static str,
    form: &'static str,
) -> Synonyms {
    Synonyms {
        section,
        words,
        needs,
        form,
    }
}

/// Other products' words for a list of peers. `LISTEN` has their words for a listening address.
const PEERS: &str = "peers peer members seeds nodes join hosts addresses";
const STATIC_PEERS: &str = "the peers in the top-level setting discovery.static, as in \
                            discovery: {static: [10.0.0.2:7946]}";
const LISTEN: &str = "port listen bind address host http_port grpc_port http_bind grpc_bind";

#[rustfmt::skip]
const SYNONYMS: &[Synonyms] = &[
    synonyms(RULE, "limit limits max max_requests requests requests_per_unit rate_limit ratelimit \
        quota rps rpm", "rate", "rate: 100r/m"),
    synonyms(RULE, "period per unit interval duration", "rate",
        "the period in the rate, as in rate: 100r/m, or a longer one as window: 5m"),
    synonyms(RULE, "flag", "if_flag",
        "if_flag, which applies the rule while the flag is on, or unless_flag"),
    synonyms(RULE, "exact", "pace", "pace: exact"),
    synonyms(RULE, "strict", "pace", "pace: strict, or sliding: strict"),
    synonyms(RULE, "dry_run dryrun shadow shadow_mode", "mode", "mode: dry_run"),
    synonyms(RULE, "enabled disabled", "mode", "mode: disabled to switch a rule off"),
    synonyms(RULE, "unlimited", "mode", "mode: unlimited"),
    synonyms(RULE, "deny block", "mode", "mode: deny"),
    synonyms(RULE, "key keys key_by entries", "by", "by: user"),
    synonyms(RULE, "algorithm type token_bucket capacity", "burst",
        "burst: 20 for a token bucket, or bucket: 1s for a sliding window"),
    synonyms(RULE, "ban_time ban_for ban_duration bantime block_duration", "ban", "ban: 10m"),
    synonyms(RULE, "path paths route method methods when if condition conditions", "only_if",
        "only_if: [{path: \"/api/*\"}]"),
    synonyms(RULE, "except exclude skip unless allow allowlist whitelist", "except_if",
        "except_if: [{client_ip: 10.0.0.0/8}]"),
    synonyms(RULE, "connections max_connections concurrent max_concurrent in_flight",
        "concurrency", "concurrency: 10"),
    synonyms(RULE, "weight hits", "cost", "cost: 5"),
    synonyms(RULE, "body message", "raw_body", "raw_body: TEXT"),
    synonyms(RULE, "status_code reject_status code", "status", "status: 402"),
    synonyms(RULE, "timezone time_zone calendar starts", "window",
        "window: {calendar: month, starts: 2027-01-15, zone: Europe/Berlin}"),
    synonyms(RULE, "value", "descriptors", "descriptors: [{key: user, value: alice}]"),
    synonyms(RULE, "description comment note", "name", "a YAML comment, which starts with #"),
    synonyms(RULE, "id", "name", "name: per-user"),
    synonyms(RULE, "namespace zone", "domain", "domain: api"),
    synonyms(DESCRIPTOR, "name field header attribute", "key", "{key: user}"),
    synonyms(TOP, "rules rule rate_limits ratelimits policies", "limits",
        "the rules under limits, as in limits: [{name: api, by: user, rate: 100r/m}]"),
    synonyms(TOP, PEERS, "discovery", STATIC_PEERS),
    synonyms(TOP, "cluster redis redis_url", "gossip",
        "gossip: {bind: 0.0.0.0:7946} and discovery: {static: [10.0.0.2:7946]} to share the counts \
         between members"),
    synonyms(TOP, LISTEN, "json_bind",
        "json_bind: 127.0.0.1:8080 for HTTP, or envoy_bind: 127.0.0.1:8081 for gRPC"),
    synonyms(TOP, "admin admin_port console metrics", "admin_bind", "admin_bind: 127.0.0.1:9090"),
    synonyms(TOP, "headers", "response_headers", "response_headers: always"),
    synonyms(TOP, "include", "rules_file", "rules_file: rules.yaml"),
    synonyms(TOP, "log_level", "json_bind", "the level on the command line, as in --log debug"),
    synonyms("log", "level", "format", "the level on the command line, as in --log debug"),
    synonyms("server", LISTEN, "max_connections",
        "json_bind: 127.0.0.1:8080 or envoy_bind: 127.0.0.1:8081 at the top level"),
    synonyms("gossip", PEERS, "bind", STATIC_PEERS),
    synonyms("gossip", "port listen address host", "bind", "bind: 0.0.0.0:7946"),
    synonyms("gossip", "cluster name cluster_name", "cluster_id", "cluster_id: NAME"),
    synonyms("gossip", "key secret password auth_key", "auth_key_file",
        "auth_key_file: FILE, with a file from gabiond keygen"),
    synonyms("discovery", PEERS, "static", "static: [10.0.0.2:7946]"),
    synonyms("storage", "size memory", "table_bytes", "table_bytes: 64m"),
    synonyms("storage", "path file", "state_file", "state_file: FILE"),
];

/// The keys that most files need in each section. They stand in for a long list of all keys, and
/// say where a key belongs that is in the wrong section.
#[rustfmt::skip]
const USUAL: [(&str, &str); 5] = [
    (TOP, "limits rules_file attributes flags json_bind envoy_bind admin_bind response_headers \
           gossip discovery storage"),
    (RULE, "name by rate burst domain mode"),
    ("gossip", "bind cluster_id auth_key_file key_secret_file"),
    ("discovery", "static dns file kubernetes self_addr"),
    ("storage", "table_bytes state_file state_interval"),
];

/// A correct example of each value that is often written in another shape.
#[rustfmt::skip]
const FORMS: &[(&str, &str)] = &[
    ("limits", "limits: [{name: api, by: user, rate: 100r/m}]"),
    (RULE, "{name: api, by: user, rate: 100r/m}"),
    ("limits[].descriptors", "descriptors: [{key: user}]"),
    (DESCRIPTOR, "descriptors: [{key: user}]"),
    ("limits[].descriptors[].key", "descriptors: [{key: user}, {key: route}]"),
    ("limits[].by", "by: user"),
    ("limits[].rate", "rate: 100r/m"),
    ("limits[].only_if", "only_if: [{path: \"/api/*\"}]"),
    ("limits[].except_if", "except_if: [{client_ip: 10.0.0.0/8}]"),
    ("limits[].tiers", "tiers: {by: plan, rates: {pro: 5000r/m}}"),
    ("limits[].charge", "charge: {after: response}"),
    ("limits[].log", "log: {message: TEXT, fields: [path]}"),
    ("events", "events: {url: URL}"),
    ("gossip", "gossip: {bind: 0.0.0.0:7946}"),
    ("discovery", "discovery: {static: [10.0.0.2:7946]}"),
    ("storage", "storage: {table_bytes: 64m}"),
    ("log", "log: {format: json}, and the level on the command line, as in --log debug"),
    ("traces", "traces: {endpoint: URL}"),
    ("reference", "reference: {directory: DIR}"),
    ("tls", "tls: {cert_file: FILE, key_file: FILE}"),
    ("admin_tls", "admin_tls: {cert_file: FILE, key_file: FILE}"),
    ("json_tls", "json_tls: {cert_file: FILE, key_file: FILE}"),
];

/// The section of a key path: `limits[2].descriptors[0]` gives `limits[].descriptors[]`.
fn section_of(path: &str) -> String {
    let mut section = String::new();
    for part in path.split_inclusive(']') {
        match part.split_once('[') {
            Some((name, _)) => section.extend([name, "[]"]),
            None => section.push_str(part),
        }
    }
    section
}

fn has_word(words: &str, word: &str) -> bool {
    words.split(' ').any(|listed| listed == word)
}

/// The text that a table has for a section.
fn row<'t>(table: &[(&str, &'t str)], section: &str) -> Option<&'t str> {
    let found = table.iter().find(|(name, _)| *name == section);
    found.map(|(_, text)| *text)
}

/// The error for a `node` at `path` that is not of the `wanted` kind.
pub(super) fn wrong_shape(path: &str, node: &Node, wanted: &str) -> String {
    if path.is_empty() && node.is_null() {
        return format!("the file is empty; {wanted} is expected");
    }
    // YAML needs a plain space after a colon, so it has read the intended mapping as one text.
    if wanted == "a mapping" && node.as_text().is_some_and(|text| text.contains(":\u{a0}")) {
        return "a no-break space (U+00A0) follows the colon; use a plain space".to_owned();
    }
    let message = format!("expected {wanted}, found {}", node.kind());
    let section = section_of(path);
    let Some(form) = row(FORMS, &section) else {
        return message;
    };
    match node.as_text() {
        // A bare word in place of a descriptor is its key.
        Some(key) if section.starts_with("limits[].descriptors") && is_word(key) => {
            format!("{message}; write descriptors: [{{key: {}}}]", shorten(key))
        }
        _ => format!("{message}; write {form}"),
    }
}

/// The error for a required key that the mapping at `path` lacks.
pub(super) fn missing_key(path: &str) -> String {
    let section = section_of(path);
    match row(FORMS, &section) {
        // The other sections' examples show only their most common key.
        Some(form) if section.starts_with(RULE) => format!("this key is required; write {form}"),
        _ => "this key is required".to_owned(),
    }
}

fn is_word(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    !text.is_empty() && text.chars().all(is_plain)
}

/// The error for `key` in the mapping at `path`, and the known key that it probably misspells.
/// `known` has the keys that the mapping accepts.
pub(super) fn unknown_key(
    path: &str,
    key: &str,
    known: &[&'static str],
) -> (String, Option<&'static str>) {
    let section = section_of(path);
    let plain = key.to_ascii_lowercase().replace('-', "_");
    // These come before typos: `limit` is two edits from `limiter`, but means `rate`.
    let advice = synonym(&section, &plain, known).or_else(|| home(&section, &plain, known));
    if let Some(advice) = advice {
        return (format!("unknown key; {advice}"), None);
    }
    match nearest(key, known.iter().copied()) {
        Some(near) => ("unknown key".to_owned(), Some(near)),
        None => {
            let choices = choices(&section, &plain, known);
            (format!("unknown key; {choices}"), None)
        }
    }
}

fn synonym(section: &str, key: &str, known: &[&str]) -> Option<String> {
    let found = SYNONYMS.iter().find(|row| {
        row.section == section && has_word(row.words, key) && known.contains(&row.needs)
    })?;
    Some(format!("write {}", found.form))
}

/// Says where a misplaced key belongs, if it is an option of a rule or a usual key of another
/// section.
fn home(section: &str, key: &str, known: &[&str]) -> Option<String> {
    // The key differs from one of this section only in case or in its dashes. That is left to the
    // check for typos.
    if known.contains(&key) {
        return None;
    }
    let is_top = section == TOP;
    let is_option = keys_of::<RuleConfig>().contains(&key);
    if is_option && (section == DESCRIPTOR || (is_top && known.contains(&"limits"))) {
        return Some(format!(
            "it belongs to a rule, as in limits: [{{{key}: ...}}]"
        ));
    }
    // Only the sections in `USUAL` get advice about each other.
    row(&USUAL, section)?;
    let (home, _) = USUAL.iter().find(|(home, keys)| {
        // From the top, only a section that this file accepts is suggested. From a rule, only the
        // top is.
        let is_reachable = if is_top {
            known.contains(home)
        } else {
            section != RULE || *home == TOP
        };
        *home != section && *home != RULE && is_reachable && has_word(keys, key)
    })?;
    Some(match *home {
        TOP => "it belongs at the top level, without indentation".to_owned(),
        _ => format!("it belongs to the top-level section {home}, as in {home}: {{{key}: ...}}"),
    })
}

/// Lists all keys of a small section. Of a large section, it lists the keys that share a word with
/// `key`, or else the usual keys.
fn choices(section: &str, key: &str, known: &[&str]) -> String {
    let mut all = known.to_vec();
    all.sort_unstable();
    all.dedup();
    // The usual top-level keys are gabiond's. The Envoy module's filter has other keys.
    let has_usual_keys = section != TOP || known.contains(&"json_bind");
    let is_large = has_usual_keys && all.len() > KEYS_LISTED_MAX;
    let usual = if is_large { row(&USUAL, section) } else { None };
    let Some(usual) = usual else {
        return match row(FORMS, section) {
            Some(form) => format!("expected one of: {}; write {form}", all.join(", ")),
            None => format!("expected one of: {}", all.join(", ")),
        };
    };
    let usual = Vec::from_iter(usual.split(' ').filter(|word| all.contains(word)));
    let mut similar = all;
    similar.retain(|other| {
        let mut words = other.split('_');
        words.any(|word| key.split('_').any(|own| own == word))
    });
    if similar.is_empty() || similar.len() > KEYS_LISTED_MAX {
        let page = if section == RULE {
            "rules"
        } else {
            "configuration"
        };
        let usual = usual.join(", ");
        return format!("the usual keys are {usual}; docs/reference/{page}.md describes all keys");
    }
    format!("did you mean {}?", similar.join(" or "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::parse_limits;

    fn errors(yaml: &str) -> String {
        let errors = parse_limits("p", yaml).unwrap_err();
        Vec::from_iter(errors.iter().map(ToString::to_string)).join("\n")
    }

    fn rule_with(setting: &str) -> String {
        format!(
            "limits: [{{name: a, domain: d, rate: 1r/s, descriptors: [{{key: k}}], {setting}}}]"
        )
    }

    #[test]
    fn an_unknown_option_gets_the_likely_option() {
        for (setting, advice) in [
            ("exact: true", "write pace: exact"),
            ("limit: 100", "write rate: 100r/m"),
            ("Dry-Run: true", "write mode: dry_run"),
            ("key: user", "write by: user"),
            ("description: x", "write a YAML comment"),
            ("Rate: 1r/s", "did you mean rate?"),
            ("limitr: a", "did you mean limiter?"),
            ("timeout: 1s", "did you mean queue_timeout?"),
            ("flags: {}", "it belongs at the top level"),
            ("zzz: 1", "the usual keys are name, by, rate,"),
        ] {
            let error = errors(&rule_with(setting));
            assert!(error.contains(&format!("unknown key; {advice}")), "{error}");
            assert!(error.len() < 200, "{error}");
        }
    }

    #[test]
    fn a_value_of_the_wrong_shape_gets_the_correct_form() {
        for descriptors in ["[tenant]", "tenant"] {
            let error = errors(&rule_with("").replace("[{key: k}]", descriptors));
            assert!(
                error.ends_with("; write descriptors: [{key: tenant}]"),
                "{error}"
            );
        }
        let error = errors("limits: {a: {rate: 1r/s}}");
        assert!(error.contains("; write limits: [{name: api,"), "{error}");
    }

    #[test]
    fn a_syntax_error_gets_its_usual_cause() {
        for (line, advice) in [
            ("  rate:1r/s", "a colon and a space"),
            ("  rate = 1r/s", "a colon and a space"),
            ("    rate: 1r/s", "must start in the same column"),
            (" rate: 1r/s", "must start in the same column"),
        ] {
            let error = errors(&format!(
                "limits:\n- descriptors: [{{key: k}}]\n{line}\n  name: a\n"
            ));
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn a_policy_file_gets_no_advice_about_settings_that_it_cannot_have() {
        for key in ["peers", "port", "state_file"] {
            let error = errors(&format!("limits: []\n{key}: 1"));
            let keys = "expected one of: attributes, events, flags, limits";
            assert!(error.ends_with(keys), "{error}");
        }
        assert!(errors("limits: []\nrate: 1r/s").contains("it belongs to a rule"));
    }

    #[test]
    fn the_advice_for_rules_names_real_options_and_valid_forms() {
        let is_option = |key| keys_of::<RuleConfig>().contains(&key);
        for row in SYNONYMS.iter().filter(|row| row.section == RULE) {
            assert!(is_option(row.needs), "{}", row.needs);
            assert!(!row.words.split(' ').any(is_option), "{}", row.words);
        }
        assert!(row(&USUAL, RULE).unwrap().split(' ').all(is_option));
        for (section, form) in FORMS {
            let yaml = match *section {
                "limits" => (*form).to_owned(),
                RULE => format!("limits: [{form}]"),
                "limits[].rate" => rule_with("").replace("rate: 1r/s", form),
                _ if section.starts_with(RULE) => {
                    format!("limits: [{{name: a, domain: d, rate: 1r/m, match: request, {form}}}]")
                }
                _ => continue,
            };
            assert_eq!(parse_limits("p", &yaml).err(), None, "{yaml}");
        }
    }
}
