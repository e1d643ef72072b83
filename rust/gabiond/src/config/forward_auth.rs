//! The settings `forward_auth_bind`, `forward_auth_tls` and the section `forward_auth`.
//!
//! With forward auth, a proxy such as Traefik or Caddy describes each request in the headers of an
//! HTTP call. gabiond never sees the response, and knows only the standard attributes and those
//! that `forward_auth.headers` names. So besides reading the settings, this module warns about the
//! rules that cannot work as they are written.
//!
//! *Attributes* are a request's named values, such as its address and path. A rule with `match:
//! request` picks what it needs from all of them. Any other rule matches a *descriptor*, a fixed
//! list of attributes, which gabiond has to assemble for it.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::{HeaderName, StatusCode};
use bytes::Bytes;
use gabion::config::not_one_of;
use gabion::config::values::number;
use gabion::http_request::{Field, Needs, descriptors};
use gabion_rule::attributes::{Attributes, Networks};
use gabion_rule::policy::values::{Entries, OneOrMany, parsed};
use gabion_rule::policy::{MapReader, Policy};
use gabion_rule::{Mode, Rule, RuleTable};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::{Bind, Tls, WARNING, located_name};
use crate::declared::DOMAIN_PREFIX;

/// The statuses by which gabiond or a proxy says that there is no verdict. `reject_status` must not
/// be one of them, so that a proxy can tell a denial from a failure.
const NO_VERDICT: [u16; 5] = [403, 422, 500, 502, 504];

/// The listener, and how its calls become requests.
#[derive(Debug)]
pub(crate) struct ForwardAuth {
    pub(crate) bind: Bind,
    pub(crate) tls: Option<Tls>,
    /// The networks that may call over TCP.
    pub(crate) trusted_proxies: Networks,
    /// The domain whose rules decide all calls.
    pub(crate) domain: Bytes,
    /// The header of each attribute that has one.
    pub(crate) headers: BTreeMap<Bytes, HeaderName>,
    /// The status of a denial.
    pub(crate) reject_status: StatusCode,
    /// The keys of each descriptor that rules without `match: request` expect.
    pub(crate) descriptors: Vec<Vec<Vec<u8>>>,
}

impl ForwardAuth {
    /// The rule's own status, unless the proxy would take that for a failure of gabiond.
    pub(crate) fn status_of_denial(&self, of_rule: Option<u16>) -> StatusCode {
        let usable = of_rule.filter(|status| !NO_VERDICT.contains(status));
        let status = usable.and_then(|status| StatusCode::from_u16(status).ok());
        status.unwrap_or(self.reject_status)
    }
}

/// The section `forward_auth`, as it is written.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ForwardAuthConfig {
    trusted_proxies: OneOrMany<String>,
    domain: Option<String>,
    /// The header that holds each attribute.
    headers: Entries<Header>,
    #[serde(deserialize_with = "reject_status")]
    reject_status: Option<StatusCode>,
}

impl ForwardAuthConfig {
    /// Lets a rule without `match` count by a derived attribute, which no assembled descriptor has.
    pub(super) fn apply_derived_keys(&self, policy: &mut Policy) {
        for rule in &mut policy.rules {
            let is_applied = self
                .domain
                .as_ref()
                .is_none_or(|domain| *domain == rule.domain);
            let scope = policy.attributes.scope(&rule.domain);
            let mut parts = rule.descriptors.iter();
            if is_applied && parts.any(|part| scope.named(&part.key).is_some()) {
                rule.apply_to_requests();
            }
        }
    }
}

struct Header(HeaderName);

impl<'de> Deserialize<'de> for Header {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, |text| {
            let why = "expected the name of a header, such as x-user";
            text.parse().map(Header).map_err(|_| why)
        })
    }
}

fn reject_status<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<StatusCode>, D::Error> {
    let code = number::<400, 599, u16, _>(deserializer)?;
    if NO_VERDICT.contains(&code) {
        let why = format!("{NO_VERDICT:?} mean that there is no verdict; write 429 or 503");
        return Err(D::Error::custom(why));
    }
    Ok(StatusCode::from_u16(code).ok())
}

/// Checks the settings against each other and the rules; `None` if forward auth is off, or an error
/// was reported. `rules` is `None` if the rules had errors.
pub(super) fn check(
    document: &MapReader<'_, '_>,
    section: Option<ForwardAuthConfig>,
    bind: Option<Bind>,
    tls: Option<Tls>,
    rules: Option<&RuleTable>,
    notices: &mut Vec<String>,
) -> Option<ForwardAuth> {
    if tls.is_some() && bind.is_none() {
        document.problem("forward_auth_tls", "it requires forward_auth_bind");
    }
    let Some(section) = section else {
        if bind.is_some() {
            let advice = "it requires the section forward_auth, with trusted_proxies";
            document.problem("forward_auth_bind", advice);
        }
        return None;
    };
    let trusted_proxies = trusted_proxies(document, &section.trusted_proxies.0, bind.as_ref());
    let mut headers = BTreeMap::new();
    for (attribute, Header(name)) in section.headers.0 {
        // Rules take an entry named `status` for the report of a response, not for a request.
        if attribute == "status" {
            let why = "a request with a status would skip the rules; remove it";
            document.problem("forward_auth.headers.status", why);
        }
        headers.insert(Bytes::from(attribute), name);
    }
    let reject_status = section
        .reject_status
        .unwrap_or(StatusCode::TOO_MANY_REQUESTS);
    let all_rules = rules.map_or(&[][..], RuleTable::rules);
    let domain = domain(document, section.domain.as_deref(), all_rules);
    let table = rules?;
    let Some(bind) = bind else {
        notices.push("forward_auth has no effect without forward_auth_bind".to_owned());
        return None;
    };
    let rules = Vec::from_iter(
        table
            .rules()
            .iter()
            .filter(|rule| rule.domain == domain && rule.mode != Mode::Disabled),
    );
    let warnings = unsupported(&rules).chain(missing(table, &rules, &headers));
    notices.extend(warnings.map(|warning| format!("{WARNING}{warning}")));
    Some(ForwardAuth {
        bind,
        tls,
        trusted_proxies: trusted_proxies?,
        domain: domain.into(),
        headers,
        reject_status,
        descriptors: descriptors(rules.iter().copied()),
    })
}

/// The callers that may use the port. A TCP port requires them, since a caller states the client's
/// address. A Unix socket is protected by its file's mode.
fn trusted_proxies(
    map: &MapReader<'_, '_>,
    entries: &[String],
    bind: Option<&Bind>,
) -> Option<Networks> {
    const KEY: &str = "forward_auth.trusted_proxies";
    if entries.is_empty() && bind.and_then(Bind::tcp).is_some() {
        map.problem(KEY, "list the proxies that may call, such as [127.0.0.1]");
    }
    match Networks::parse("trusted_proxies", entries) {
        Ok(networks) => Some(networks),
        Err(errors) => {
            for (_, error) in errors {
                map.problem(KEY, error.to_string());
            }
            None
        }
    }
}

/// The domain of all calls, which may be omitted if the rules have only one.
fn domain(map: &MapReader<'_, '_>, written: Option<&str>, rules: &[Rule]) -> String {
    let mut names = Vec::from_iter(BTreeSet::from_iter(rules.iter().map(|rule| &*rule.domain)));
    // An application's limits arrive later, and must not change what the configuration means.
    names.retain(|name| !name.starts_with(DOMAIN_PREFIX));
    match (written, &names[..]) {
        (None, [_, _, ..]) => {
            let why = format!("this key is required; write one of: {}", names.join(", "));
            map.problem("forward_auth.domain", why);
        }
        (Some(name), [_, ..]) if !names.contains(&name) => {
            map.problem("forward_auth.domain", not_one_of(name, &names));
        }
        _ => {}
    }
    // Without rules, any name admits everything.
    let name = written.or(names.first().copied());
    name.unwrap_or("none").to_owned()
}

/// Warnings about the rule options that forward auth cannot honour.
fn unsupported(rules: &[&Rule]) -> impl Iterator<Item = String> {
    rules.iter().filter_map(|rule| {
        let what = if rule.is_concurrency() {
            "never sees the end of a request, so it skips this rule"
        } else if rule.reserve {
            "never sees the real cost, so it charges this rule one hit"
        } else if rule.charge.is_some() {
            "never sees the response, so it only reads this rule"
        } else if longest_delay_ns(rule) >= RECIPE_TIMEOUT_NS {
            "makes the proxy wait for this rule's delay; the recipes admit a request after 1 s, so \
             make sure that the proxy's timeout is above the longest delay"
        } else if rule
            .queue
            .is_some_and(|queue| queue.timeout_ns >= RECIPE_TIMEOUT_NS)
        {
            "makes the proxy wait in this rule's queue; the recipes have a request denied after \
             1 s, so make sure that the proxy's timeout is above the queue's"
        } else {
            return None;
        };
        Some(format!("{}: forward auth {what}", located_name(rule)))
    })
}

/// How long the last request of a burst waits under the rule's `delay`; 0 without that option.
fn longest_delay_ns(rule: &Rule) -> u64 {
    let Some(undelayed) = rule.delay else {
        return 0;
    };
    let delayed = rule
        .algorithm
        .limit()
        .saturating_sub(undelayed)
        .saturating_sub(1);
    (rule.rate.per_ns / rule.rate.hits.max(1)).saturating_mul(delayed.into())
}

/// How long the proxies in `examples/forward-auth` wait for gabiond.
const RECIPE_TIMEOUT_NS: u64 = 1_000_000_000;

/// Warnings about the attributes that rules read and no call has.
///
/// A rule is skipped without an attribute that it needs. But if the attribute only says by what the
/// waiters of a queue take turns, the rule still applies. The two cases are told apart by listing
/// the attributes again with those turns removed.
fn missing(table: &RuleTable, rules: &[&Rule], known: &BTreeMap<Bytes, HeaderName>) -> Vec<String> {
    let attributes = table.attributes().attributes();
    let rules = Vec::from_iter(rules.iter().map(|rule| (*rule).clone()));
    let mut without_turns = rules.clone();
    for rule in &mut without_turns {
        rule.queue_fair_by = None;
    }
    let needed = attributes_of(without_turns, attributes);
    let mut names = attributes_of(rules, attributes);
    // A `Field` is a standard attribute, which every call has.
    names.retain(|name| !known.contains_key(name.as_bytes()) && Field::named(name).is_none());
    let warnings = names.into_iter().map(|name| {
        let effect = if needed.contains(&name) {
            "it skips the rules that need it"
        } else {
            "all its waiters share one turn"
        };
        format!(
            "forward auth has no attribute {name}, so {effect}; name its header in \
             forward_auth.headers. A derived attribute needs match: request"
        )
    });
    warnings.collect()
}

/// The attributes that a request must supply for these rules.
fn attributes_of(rules: Vec<Rule>, attributes: &Attributes) -> BTreeSet<String> {
    let table = RuleTable::with_attributes(rules, attributes).ok();
    BTreeSet::from_iter(table.iter().flat_map(|table| Needs::of(table).attributes))
}
