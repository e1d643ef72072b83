//! `gabiond explain`: shows what each rule would do with a request, without charging it.

use std::fmt::Write as _;
use std::path::PathBuf;

use gabion::internal::lookups::{load_once, Sources};
use gabion::rule::Rule;
use serde_json::Value;

use super::client::escaped;
use super::{load, Member, ReferenceArgs};
use crate::bound;
use crate::config::Gossip;
use crate::engine::explain::{explain, parse_descriptor, request_costing};

/// Explain what would happen to a request, and why; nothing is charged.
#[derive(Debug, clap::Args)]
pub struct Explain {
    /// The domain of the request.
    domain: String,
    /// Descriptors, each as key=value,key=value. Write a comma in a value as `\,`. A key may
    /// also be given as `denied`, `top` or /keys shows it.
    #[arg(required = true)]
    descriptors: Vec<String>,
    /// How many hits the request costs; 0 only checks.
    #[arg(long, default_value_t = 1)]
    hits: u32,
    /// Evaluate this configuration, with empty counters, instead of a running member.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Evaluate a directory of envoyproxy/ratelimit files instead of a running member.
    #[arg(long, value_name = "DIR")]
    reference: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: Member,
}

impl Explain {
    /// Evaluates the request and returns the explanation to print.
    ///
    /// # Errors
    /// A descriptor or the configuration is invalid, or the member does not respond.
    pub fn run(self) -> Result<String, String> {
        // A member also takes a key as it shows it, which need not be a descriptor.
        let descriptors = self.descriptors.iter().map(|text| parse_descriptor(text));
        let descriptors: Result<Vec<_>, _> = descriptors.collect();
        let (file, directory) = (self.config.as_deref(), self.reference.as_deref());
        let explanation = match file.or(directory) {
            Some(_) => {
                let mut config =
                    load(file, directory, None, &ReferenceArgs::default())?.without_state();
                for loaded in load_once(&config.rules, Sources::All) {
                    loaded?;
                }
                let members = members_of(config.gossip.take().as_ref());
                let member = crate::member::Member::start(config).map_err(|e| e.to_string())?;
                let request = request_costing(&self.domain, descriptors?, self.hits);
                let law = |_, rule: &Rule| bound::from_config(rule, members);
                explain(member.engine(), &request, &law)
            }
            None => {
                let mut path = format!("/explain?domain={}", escaped(&self.domain));
                for text in &self.descriptors {
                    let _ = write!(path, "&descriptor={}", escaped(text));
                }
                let _ = write!(path, "&hits={}", self.hits);
                self.member.json(&path).map_err(|e| e.to_string())?
            }
        };
        if self.json {
            let text = serde_json::to_string_pretty(&explanation).map_err(|e| e.to_string())?;
            return Ok(text + "\n");
        }
        Ok(render(&explanation))
    }
}

fn field<'v>(value: &'v Value, what: &str) -> &'v str {
    value[what].as_str().unwrap_or("?")
}

/// Mentions a cost other than one hit, which can explain a denial while some hits remain.
fn cost_note(rule: &Value) -> String {
    match rule["hits"].as_u64() {
        Some(1) | None => String::new(),
        Some(hits) => format!("; the request costs {hits} hits"),
    }
}

/// Describes which of the rule's counters applies.
fn counter_note(rule: &Value) -> String {
    let by = match rule["counts_by"].as_str() {
        None | Some("") => "one counter for all".to_owned(),
        Some(entries) => format!("counter of {entries}"),
    };
    match rule["tier_by"].as_str() {
        Some(tier) => format!("{by}, limit by {tier}"),
        None => by,
    }
}

/// The number of members that a configuration lists, including this one.
fn members_of(gossip: Option<&Gossip>) -> u64 {
    let Some(gossip) = gossip else { return 1 };
    let (peers, own) = (&gossip.discovery.addresses, gossip.discovery.self_addr);
    let others = peers
        .iter()
        .filter(|peer| Some(**peer) != own && **peer != gossip.bind);
    1 + (others.count() + gossip.discovery.names().count()) as u64
}

/// Says whether a rule that asks owners is exact at present, and which member owns the key.
fn exactness(exact: &Value) -> String {
    let state = match exact["reason"].as_str() {
        _ if exact.is_null() => return String::new(),
        Some(reason) => format!("no ({reason})"),
        None => "yes, unless the owner does not answer".to_owned(),
    };
    let owner = &exact["owner"];
    let owner = match (owner["node"].as_str(), owner["address"].as_str()) {
        (Some(node), Some(address)) => format!("{address} (node {node})"),
        (None, _) if exact["active"] == false => "none yet".to_owned(),
        _ => "this member".to_owned(),
    };
    format!("    exact: {state}; owner: {owner}\n")
}

/// Describes how far the cluster as a whole may exceed this key's limit.
fn over_admission(bound: &Value) -> String {
    let hits = |what: &str| bound[what].as_u64().unwrap_or(0);
    if bound["members"] == 1 || bound.is_null() {
        return String::new();
    }
    if bound["members"].is_u64() {
        return format!(
            "    over-admission: at most {} hits while all {} members reach each other, {} when \
             none does\n",
            hits("at_rest_hits"),
            bound["members"],
            hits("at_worst_hits"),
        );
    }
    #[allow(clippy::cast_precision_loss)] // only displayed
    let stale_ms = hits("staleness_ns") as f64 / 1e6;
    format!(
        "    over-admission: at most {} hits now ({} held back, {} in flight, {} from \
         unreachable members); updates are at most {stale_ms:.1} ms old\n",
        hits("bound_hits"),
        hits("held_back_hits"),
        hits("under_way_hits"),
        hits("unreachable_hits"),
    )
}

fn usage(rule: &Value) -> String {
    let [used, limit, left, reset] =
        ["used", "limit", "remaining", "reset_seconds"].map(|at| &rule[at]);
    match *limit == u32::MAX {
        true => "no limit".to_owned(),
        false => format!("{used} of {limit} used, {left} left, reset in {reset} s"),
    }
}

fn render(explanation: &Value) -> String {
    let mut text = String::new();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    for descriptor in list(&explanation["descriptors"]) {
        let _ = writeln!(
            text,
            "domain {}, descriptor {}",
            field(explanation, "domain"),
            field(&descriptor, "descriptor")
        );
        let rules = list(&descriptor["rules"]);
        if rules.is_empty() {
            text.push_str("  this domain has no rules: the request is admitted\n");
        }
        for rule in &rules {
            let name = field(rule, "rule");
            if rule["applies"] == true {
                let _ = writeln!(
                    text,
                    "  {name}: {} ({}{})\n    {}\n    {}, key {}",
                    field(rule, "verdict"),
                    usage(rule),
                    cost_note(rule),
                    field(rule, "as"),
                    counter_note(rule),
                    field(rule, "key"),
                );
                text.push_str(&exactness(&rule["exact"]));
                let bound = over_admission(&rule["over_admission"]);
                text.push_str(&match rule["exact"]["active"] == true {
                    true => bound.replace("over-admission:", "over-admission if it does not:"),
                    false => bound,
                });
            } else {
                let _ = writeln!(text, "  {name}: does not apply: {}", field(rule, "why"));
            }
        }
        if let Some(more @ 1..) = descriptor["rules_omitted"].as_u64() {
            let _ = writeln!(text, "  {more} more rules do not apply");
        }
    }
    let _ = writeln!(text, "answer: {}", field(&explanation["answer"], "code"));
    for header in list(&explanation["answer"]["headers"]) {
        let part = |at: usize| header[at].as_str().unwrap_or("?").to_owned();
        let _ = writeln!(text, "  {}: {}", part(0), part(1));
    }
    text
}
