//! The `ban` and `exempt` routes for one key of a limiter.
//!
//! The command finds the key's counter under each of the limiter's rules, and is refused if it
//! would hit other clients or none (spec: ban-20). It then writes the ban or exemption into the
//! table of denied keys, where decisions see it at once and the driver picks it up for the peers
//! (spec: ban-12). Most of the code words the answer's caveats (spec: ban-22).

use gabion_node::Reach;
use gabion_observe::seal::seal;
use gabion_rule::lists::list_of;
use gabion_rule::manual::{ACTIVE_MAX, Kind, Manual, Topic};
use gabion_rule::network::network_in;
use gabion_rule::own_limits::OwnLimit;

use super::commands::{Controller, reach_name};
use super::decree::{Decree, Noun, too_many};
use crate::keys::effect::counts_while_exempt;
use crate::keys::known::Listed;
use crate::keys::quota::limit_of;
use crate::keys::shared_key::{is_shared, pattern_of};
use crate::keys::target::{
    Counter, Target, borrowed, counted_by, has_manual, is_banned, is_counted,
};
use crate::keys::{clients, spelling};
use crate::peers::Inquiry;
use crate::peers::concerns::Concerns;
use crate::peers::counterparts::{Subject, may_differ};
use crate::reader::{Reader, loggable_key};
use crate::reply::{ChangedCounter, ManualChange};
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};

const USAGE: &str = "POST /ban or /exempt?limiter=NAME&entry=KEY=VALUE&for=1h, with entry once \
                     per entry, &domain=D for one domain, &reason=TEXT, and for=0 to lift it";

impl Counter<'_> {
    /// Stores a ban, an exemption or a lifting for this counter. Returns false if it was not
    /// stored.
    pub(crate) fn give(&self, decree: Decree<'_>, now_ms: u64) -> bool {
        // The key's text is stored encrypted beside its hash, so that lists can show the key.
        let key = self.limit.customer(self.key);
        let sealed = seal(&self.hasher, key, &self.text);
        let manual = Manual {
            topic: Topic::Key,
            kind: decree.kind,
            key,
            scope: self.limit.scope(),
            term: decree.term(now_ms),
            sealed: sealed.map(|sealed| sealed.to_vec()).unwrap_or_default(),
        };
        match self.limit.denied_keys() {
            Some(keys) => keys.give(&manual, decree.sealed_reason(&self.hasher, key)),
            None => false,
        }
    }

    /// Carries out a command, and describes its counter.
    fn change(
        &self,
        admin: &dyn Admin,
        decree: Decree<'_>,
        domain: &str,
        now_ms: u64,
    ) -> Result<ChangedCounter, Response> {
        let was_counted = is_counted(admin, &self.limit, self.key);
        if !self.give(decree, now_ms) {
            return Err(too_many());
        }
        if decree.kind == Kind::Ban && decree.is_lift() {
            self.lift_automatic(self.limit.may_ban(admin.rules()), now_ms);
        }
        Ok(ChangedCounter {
            domain: domain.to_owned(),
            rule: self.limit.name.to_string(),
            key: self.masked_text(admin),
            was_counted,
            dry_run: self.limit.is_dry_run(),
        })
    }

    /// Lifts the ban that the rule itself has given for repeated denials, and forgets those
    /// denials. It covers each form of the record: enforced or dry run, and replicated or local.
    pub(crate) fn lift_automatic(&self, may_ban: bool, now_ms: u64) {
        let base = self.limit.scope();
        let Some(keys) = self.limit.denied_keys() else {
            return;
        };
        for scope in base.variants() {
            // If the rule can ban, a peer may have a ban that this member lacks. So the lifting of
            // the enforced, replicated form (`base`) is recorded even if there is nothing to lift
            // here.
            keys.lift((scope, self.key), may_ban && scope == base, now_ms);
        }
    }

    pub(crate) fn is_banned(&self, now_ms: u64) -> bool {
        is_banned(&self.limit, self.key, now_ms)
    }

    /// See [`Decree::replacement`].
    fn replacement(&self, decree: Decree<'_>, listed: &Listed) -> Option<String> {
        let keys = self.limit.denied_keys()?;
        let all = listed.manual(self.limit.scope());
        all.filter(|earlier| earlier.key == self.limit.customer(self.key))
            .find_map(|earlier| decree.replacement(earlier, keys, &self.hasher, listed.now_ms))
    }

    /// Why a decision about this counter would affect other clients than those named, or none.
    pub(super) fn mistake(&self, admin: &dyn Admin) -> Option<String> {
        let rules = admin.rules();
        let index = self.limit.index.try_into().ok()?;
        let counted = counted_by(rules, index, &self.entries)?;
        // If leaving an entry out gives the same key, the rule ignores that entry, and the command
        // is wider than the operator thinks.
        for at in 0..self.entries.len() {
            let mut others = self.entries.clone();
            let entry = others.remove(at);
            let (name, _) = &entry;
            // An entry that is in the key is not ignored, even if it can be derived from another.
            // Nor is a date or a zone, which selects the key's period.
            let mut of_calendar = self.limit.rule?.calendar_attributes();
            if !counted.contains(&entry)
                && !of_calendar.any(|attribute| attribute == name)
                && counted_by(rules, index, &others).as_ref() == Some(&counted)
            {
                return Some(format!(
                    "rule {} does not count by this {}, so other clients would be affected too",
                    self.limit.name,
                    name.escape_ascii()
                ));
            }
        }
        // A key that has been counted is evidently spelt as requests spell it.
        if is_counted(admin, &self.limit, self.key) {
            return None;
        }
        spelling::mistake(admin, &self.limit, &self.entries)
    }

    /// Warns if the key has both a customer and what a lookup gives for that customer, such as a
    /// billing cycle. When the list changes that value, the key changes and the command stops
    /// applying.
    fn dependence_on_list(&self, admin: &dyn Admin) -> Option<String> {
        let parts = &self.limit.rule?.descriptors;
        let is_part = |name: &str| parts.iter().any(|part| part.key == name.as_bytes());
        let mut all = admin.rules().scope(self.limit.rule?).iter();
        let lookup =
            all.find(|attribute| list_of(attribute).is_some() && is_part(&attribute.name))?;
        let is_beside_its_key = lookup.derivation.inputs().any(is_part);
        is_beside_its_key
            .then(|| format!("; it ends early if the list changes its {}", lookup.name))
    }

    /// Warns that other clients than the one named have this counter.
    fn sharers(&self) -> Option<String> {
        let mut parts = self.limit.rule?.descriptors.iter();
        let pattern = pattern_of(parts.find(|part| is_shared(part))?);
        Some(format!(
            "; that covers every {pattern}, since they share one counter"
        ))
    }

    /// Whether the hits during an exemption can use up its key's quota.
    fn is_used_up_while_exempt(&self, admin: &dyn Admin) -> bool {
        let own = limit_of(admin, &self.limit, &borrowed(&self.entries));
        self.limit.rule.is_some_and(counts_while_exempt)
            && !matches!(own, Some(OwnLimit::Unlimited | OwnLimit::Zero))
    }

    /// Its key, for the log and the response.
    pub(crate) fn masked_text(&self, admin: &dyn Admin) -> String {
        loggable_key(admin, &self.limit, &self.text, self.key)
    }
}

/// The most important reason why requests may not notice a command, as the end of its message.
fn caveat(admin: &dyn Admin, decree: Decree<'_>, counters: &[Counter<'_>]) -> Option<String> {
    let entries = &counters.first()?.entries;
    if decree.is_lift() {
        return match decree.kind {
            Kind::Ban => clients::remaining_ban(admin, entries),
            Kind::Exemption => None,
        };
    }
    if counters.iter().all(|counter| counter.limit.is_dry_run()) {
        return Some("; but its rule is a dry run, which denies nothing".to_owned());
    }
    let early_end = counters
        .iter()
        .find_map(|counter| counter.dependence_on_list(admin));
    if decree.kind == Kind::Ban {
        // This is `Some` only if the key skips every one of the rules.
        let skips: Option<Vec<_>> = counters
            .iter()
            .map(|counter| counter.why_skipped(admin))
            .collect();
        return match skips.as_deref() {
            Some([why, ..]) => Some(format!(
                "; but a request with just that key skips the rule, and so the ban ({why})"
            )),
            _ => early_end,
        };
    }
    // The command is an exemption, which does not override the ban of a network.
    if let Some(network) = clients::ban_around(admin, entries) {
        return Some(format!("; but the ban of the client {network} comes first"));
    }
    let has_address = entries.iter().any(|(_, value)| network_in(value).is_some());
    let has_bans = !clients::listed(admin, Kind::Ban, Reader::Trusted).is_empty();
    (has_bans && !has_address)
        .then(|| "; its requests from a banned network stay denied".to_owned())
        .or(early_end)
}

/// Refuses a command that is mistaken, and removes the counters whose ban would stop no request. It
/// fails if no counter is left.
fn check(admin: &dyn Admin, kind: Kind, counters: &mut Vec<Counter<'_>>) -> Result<(), Response> {
    if let Some(mistake) = counters.iter().find_map(|counter| counter.mistake(admin)) {
        return Err(Response::error(400, mistake));
    }
    let mut refusal = None;
    // A dry run keeps its ban, because it reports the requests that the ban would deny.
    for counter in std::mem::take(counters) {
        match counter.why_ban_is_idle(admin) {
            Some(why) if kind == Kind::Ban && !counter.limit.is_dry_run() => refusal = Some(why),
            _ => counters.push(counter),
        }
    }
    match refusal {
        Some(why) if counters.is_empty() => {
            let error = format!(
                "{why}, so a ban there would change nothing; choose another rule, or ban the \
                 client's address without a rule"
            );
            Err(Response::coded(409, ErrorCode::NoEffect, error))
        }
        _ => Ok(()),
    }
}

/// Carries out a command, and then asks the peers about it if their rules may differ.
pub(crate) async fn give(
    admin: &dyn Admin,
    controller: Controller<'_>,
    kind: Kind,
    request: &Request,
) -> Result<Response, Response> {
    let (mut change, subject) = carry_out(admin, controller, kind, request)?;
    if let Some(subject) = subject
        && may_differ(&admin.summary().gossip)
    {
        let mut concerns = Concerns::default();
        concerns
            .ask(admin, controller.driver, Inquiry::Counterpart(subject))
            .await;
        for caveat in concerns.caveats {
            change.message += &format!("; but {caveat}");
        }
    }
    Ok(Response::reply(change))
}

/// Checks and stores a command, emits its events and words its answer. Also returns a description
/// of the rule that peers must have for the command to hold there.
fn carry_out(
    admin: &dyn Admin,
    controller: Controller<'_>,
    kind: Kind,
    request: &Request,
) -> Result<(ManualChange, Option<Subject>), Response> {
    let known = [
        "limiter", "rule", "domain", "entry", "requests", "for", "reason",
    ];
    let query = Query::parse(request, &known, USAGE)?;
    if query.all("entry").next().is_none() {
        return Err(query.error("which key?"));
    }
    let target = Target::parse(&query, admin.overrides())?;
    let decree = Decree::parse(kind, &query)?;
    let listed = Listed::of(admin);
    let mut counters = target.counters(admin, &listed)?;
    let now_ms = listed.now_ms;
    if !decree.is_lift() {
        // Keys and networks share one cap. Only the number matters, so the reader sees the least.
        let networks = Kind::ALL.map(|kind| clients::listed(admin, kind, Reader::Anonymous).len());
        if listed.manual_count() + networks.iter().sum::<usize>() + counters.len() > ACTIVE_MAX {
            return Err(too_many());
        }
        check(admin, kind, &mut counters)?;
    }
    let replacement = counters
        .iter()
        .find_map(|counter| counter.replacement(decree, &listed));
    let mut shown = Vec::new();
    let mut was_active = false;
    for counter in &counters {
        // A ban can also be the rule's own, but an exemption is always manual.
        let had_one = match kind {
            Kind::Ban => counter.is_banned(now_ms),
            Kind::Exemption => has_manual(&counter.limit, kind, counter.key, now_ms),
        };
        was_active |= had_one;
        let domain = target.domain.unwrap_or(counter.limit.domain);
        let changed = counter.change(admin, decree, domain, now_ms)?;
        if had_one || !decree.is_lift() {
            let event = decree.event(Noun::Key, counter.key, changed.dry_run);
            controller.emit(event.about(domain, &changed.rule, changed.key.clone()));
        }
        shown.push(changed);
    }
    let mut change = decree.announce(admin, controller, Noun::Key, was_active);
    change.limiter = target.limiter.to_owned();
    change.counters = shown;
    change.message.extend(replacement);
    change
        .message
        .extend(counters.iter().find_map(Counter::sharers));
    change.message.extend(caveat(admin, decree, &counters));
    let is_exempted = kind == Kind::Exemption && !decree.is_lift();
    if is_exempted
        && counters
            .iter()
            .any(|counter| counter.is_used_up_while_exempt(admin))
    {
        change.message += "; its window goes on counting, so the key may be over its quota when \
                           the exemption ends";
    }
    let is_replicated = change.reach == reach_name(Reach::Cluster);
    let subject = match counters.first() {
        Some(first) if is_replicated && !decree.is_lift() => Subject::of(&first.limit, kind),
        _ => None,
    };
    Ok((change, subject))
}
