//! `gabiond explain`: shows what each rule would do with a request, without charging it.
//!
//! The explanation is JSON, which comes from a running member's `/explain`, or from a member that
//! is started in this process on a configuration file. The rest of this module renders that JSON as
//! text.

mod unmatched;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use gabion_admin::api::routes::Route;
use gabion_admin::reply::{
    AppliedRule, Bound, Exactness, Explained, ExplainedRule, HeldClient, Owner, field,
};
use gabion_lists::{Sources, load_once};
use gabion_rule::Rule;
use serde::Deserialize as _;
use serde_json::Value;

use super::check::descriptions;
use super::client::Query;
use super::rule_list::Listed;
use super::{Member, ReferenceArgs, load, print_error};
use crate::bound;
use crate::config::Gossip;
use crate::explain::{explain, parse_descriptor, request_costing};

/// Explain what would happen to a request, and why; nothing is charged.
#[derive(Debug, clap::Args)]
pub struct Explain {
    /// The domain of the request: the `domain` of its rules, not a rule's name.
    domain: String,
    /// The request's attributes, as name=value,name=value, with one argument for each descriptor.
    /// Write a comma in a value as `\,`. You can also paste a key from `denied` or `top`.
    #[arg(required = true)]
    descriptors: Vec<String>,
    /// How many hits the request costs.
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
    /// Evaluates the request and returns the explanation to print. If no rule applies, it warns
    /// on standard error.
    ///
    /// # Errors
    /// A descriptor or the configuration is invalid, or the member does not respond.
    pub fn run(self) -> Result<String, String> {
        let (json, rules) = if self.config.is_some() || self.reference.is_some() {
            let (json, rules) = self.of_configuration()?;
            (json, Some(rules))
        } else {
            (self.of_member()?, None)
        };
        if let Ok(explained) = Explained::deserialize(&json)
            && explained.descriptors.iter().any(unmatched::is_unmatched)
            // The explanation stands even if the member does not list its rules.
            && let Some(rules) = rules.or_else(|| self.member.read(Query::new(Route::Rules)).ok())
        {
            print_error(&unmatched::warning(&explained, &rules));
        }
        if self.json {
            return Ok(format!("{json:#}\n"));
        }
        render(&json).map_err(|error| format!("the explanation is not understood: {error}"))
    }

    fn of_member(&self) -> Result<Value, String> {
        // The descriptors are sent unparsed. A member also accepts a key in the form in which its
        // listings show it, such as a masked one, which need not parse as a descriptor.
        let query = Query::new(Route::Explain)
            .with("domain", [&self.domain])
            .with("descriptor", &self.descriptors)
            .with("hits", [self.hits]);
        match self.member.read_with_json::<Explained>(query) {
            Ok((_, json)) => Ok(json),
            Err(error) if Path::new(&self.domain).is_file() => Err(format!(
                "{error}\nThe first argument is the domain. To read a file, write --config {}",
                self.domain
            )),
            Err(error) => Err(error),
        }
    }

    /// Explains the request on a temporary member with empty counters, and lists its rules.
    fn of_configuration(&self) -> Result<(Value, Vec<Listed>), String> {
        let file = self.config.as_deref();
        let directory = self.reference.as_deref();
        let mut config = load(
            file,
            directory,
            None,
            &ReferenceArgs::default(),
            crate::config::Purpose::Inspect,
        )?;
        // A rule can name an API key, so the list masks what `check` masks.
        let described = descriptions(&config.rules, config.observe.values);
        let rules = config.rules.rules().iter().zip(described);
        let rules = Vec::from_iter(rules.map(|(rule, description)| Listed {
            name: rule.name.clone(),
            domain: rule.domain.clone(),
            limiter: None,
            rule: description,
        }));
        // The temporary member must not load or write the real member's state file.
        config.state_file = None;
        // Rules can consult lookups, which are lists of keys, so those are loaded first.
        for loaded in load_once(&config.rules, Sources::All) {
            for warning in loaded?.warnings {
                eprintln!("warning: {warning}");
            }
        }
        // The temporary member must not join the cluster, whose size only enters the bound.
        let members = members_of(config.gossip.take().as_ref());
        let member = crate::member::Member::start(config).map_err(|e| e.to_string())?;
        let descriptors = self.descriptors.iter().map(|text| parse_descriptor(text));
        let descriptors = descriptors.collect::<Result<_, _>>()?;
        let request = request_costing(&self.domain, descriptors, self.hits);
        let json = explain(member.limiter(), &request, &|_, rule: &Rule| {
            bound::from_config(rule, members)
        });
        Ok((json, rules))
    }
}

/// Mentions a cost other than one hit, which can explain a denial while some hits remain.
fn cost_note(rule: &AppliedRule) -> String {
    match rule.hits {
        1 => String::new(),
        hits => format!("; the request costs {hits} hits"),
    }
}

/// Describes which of the rule's counters applies.
fn counter_note(rule: &AppliedRule) -> String {
    let by = match &*rule.counts_by {
        "" => "one counter for all".to_owned(),
        entries => format!("counter of {entries}"),
    };
    // A rule with tiers takes its limit from an attribute, such as the customer's plan.
    match &rule.tier_by {
        Some(Some(tier)) => format!("{by}, limit by {tier}"),
        _ => by,
    }
}

/// The number of members that a configuration lists, including this one.
fn members_of(gossip: Option<&Gossip>) -> u64 {
    let Some(gossip) = gossip else { return 1 };
    let discovery = &gossip.discovery;
    // All members may share one list of peers, so this member's own address is not counted twice.
    let is_own = |address| address == gossip.bind || Some(address) == discovery.self_addr;
    // Each DNS name counts as one member, since names are not resolved here.
    let peers = discovery.listed.iter().chain(&discovery.dns);
    1 + peers
        .filter(|peer| !peer.socket_addr().is_some_and(is_own))
        .count() as u64
}

/// Says whether a rule that asks owners is exact at present, and which member owns the key.
fn exactness(exact: &Exactness) -> String {
    let state = match &exact.reason {
        Some(reason) => format!("no ({reason})"),
        None => "yes, unless the owner does not answer".to_owned(),
    };
    let owner = match &exact.owner {
        Some(Owner {
            node,
            address: Some(address),
        }) => format!("{address} (node {node})"),
        // An owner without an address is this member, as is a missing owner of an active rule.
        None if !exact.active => "none yet".to_owned(),
        _ => "this member".to_owned(),
    };
    format!("exact: {state}; owner: {owner}")
}

/// Describes how far the cluster as a whole may exceed this key's limit; `None` without peers.
fn over_admission(bound: &Value) -> serde_json::Result<Option<String>> {
    if bound.is_null() {
        return Ok(None);
    }
    // A bound from a configuration has the field `members`, and a running member's does not.
    let text = match field::<Option<u64>>(bound, "members")? {
        Some(1) => return Ok(None),
        Some(members) => format!(
            "at most {} hits while all {members} members reach each other, {} when none does",
            field::<u64>(bound, "at_rest_hits")?,
            field::<u64>(bound, "at_worst_hits")?,
        ),
        None => {
            // "Held back" are hits that peers have not sent yet, because they batch their updates.
            let bound = Bound::deserialize(bound)?;
            #[allow(clippy::cast_precision_loss)] // only displayed
            let stale_ms = bound.staleness_ns as f64 / 1e6;
            format!(
                "at most {} hits now ({} held back, {} in flight, {} from unreachable members); \
                 updates are at most {stale_ms:.1} ms old",
                bound.bound_hits,
                bound.held_back_hits,
                bound.under_way_hits,
                bound.unreachable_hits,
            )
        }
    };
    Ok(Some(text))
}

fn usage(rule: &AppliedRule) -> String {
    // This value stands for no limit.
    if rule.limit == u64::from(u32::MAX) {
        return "no limit".to_owned();
    }
    format!(
        "{} of {} used, {} left, reset in {} s",
        rule.used, rule.limit, rule.remaining, rule.reset_seconds
    )
}

fn render_applied(text: &mut String, rule: &AppliedRule) -> serde_json::Result<()> {
    let _ = writeln!(
        text,
        "  {}: {} ({}{})\n    {}\n    {}, key {}",
        rule.rule,
        rule.verdict,
        usage(rule),
        cost_note(rule),
        rule.r#as,
        counter_note(rule),
        rule.key,
    );
    if let Some(exact) = &rule.exact {
        let _ = writeln!(text, "    {}", exactness(exact));
    }
    if let Some(bound) = over_admission(rule.over_admission.as_ref().unwrap_or(&Value::Null))? {
        let is_exact = rule.exact.as_ref().is_some_and(|exact| exact.active);
        // An exact rule over-admits only if the owner, named in the line above, does not answer.
        let condition = if is_exact { " if it does not" } else { "" };
        let _ = writeln!(text, "    over-admission{condition}: {bound}");
    }
    Ok(())
}

fn client_line(client: &HeldClient) -> String {
    let reason = client.reason.as_ref().map(|text| format!(": {text}"));
    format!(
        "client {} is {} as {} for another {}{}\n",
        client.address,
        client.state,
        client.network,
        super::columns::duration(client.left_s),
        reason.unwrap_or_default()
    )
}

fn render(json: &Value) -> serde_json::Result<String> {
    let Explained {
        domain,
        descriptors,
        answer,
        client,
    } = Explained::deserialize(json)?;
    let mut text = client.as_ref().map(client_line).unwrap_or_default();
    let mut caveat = "";
    for descriptor in &descriptors {
        let _ = writeln!(
            text,
            "domain {domain}, descriptor {}",
            descriptor.descriptor
        );
        if descriptor.rules.is_empty() {
            text.push_str("  this domain has no rules: the request is admitted\n");
        }
        for rule in &descriptor.rules {
            match rule {
                ExplainedRule::Applied(rule) => render_applied(&mut text, rule)?,
                ExplainedRule::Skipped(rule) if rule.unknown == Some(true) => {
                    let _ = writeln!(text, "  {}: not known: {}", rule.rule, rule.why);
                    caveat = ", without the rules that are not known";
                }
                ExplainedRule::Skipped(rule) => {
                    let _ = writeln!(text, "  {}: does not apply: {}", rule.rule, rule.why);
                }
            }
        }
        if descriptor.rules_omitted > 0 {
            let _ = writeln!(
                text,
                "  {} more rules do not apply",
                descriptor.rules_omitted
            );
        }
    }
    let _ = writeln!(text, "answer: {}{caveat}", answer.code);
    for header in &answer.headers {
        let _ = writeln!(text, "  {}", header.join(": "));
    }
    Ok(text)
}
