//! Selects the rules that apply to a request, and makes a [`Check`] for each.
//!
//! This is the request path, so most methods have a short inlined case and a fallback out of line.
//! Selection charges nothing. Its one side effect is to record the customer of a billed key, since
//! only selection has the request's attributes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hint::cold_path;
use std::net::IpAddr;

use gabion_rule::billed::name_customer;
use gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES;
use gabion_rule::lists::is_awaited_by;
use gabion_rule::own_limits::{self, OwnLimit, is_deferred};
use gabion_rule::price;
use gabion_rule::program::{
    Demand, Environment, FormerKey, KeyStates, KnownFlags, Program, Workspace,
};
use gabion_rule::{
    Applies, Counted, Dropped, Entries, FlagIdx, Key, KeyHasher, Matching, Meter, Mode, Rule,
    RuleIdx, RuleTable, Scan, Share, Values,
};
use gabion_rule::{block_lists, calendar};
use gabion_table::Overdraft;
use smallvec::SmallVec;

use super::bans::BanState;
use super::calendar::Renewal;
use super::{Batch, Check, Descriptor, INLINE_CHECKS, Means, Rules};

/// What one descriptor of a request costs.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The position of the descriptor.
    pub descriptor: usize,
    /// Its hits.
    pub hits: u64,
    /// See [`Check::refund`].
    pub refund: bool,
}

impl Cost {
    /// One hit on the only descriptor.
    pub const ONE: Cost = Cost {
        descriptor: 0,
        hits: 1,
        refund: false,
    };
}

/// What [`Selector::descriptor`] found.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Matched {
    /// Whether any rule matches this descriptor.
    pub any: bool,
    /// Whether it matched nothing because it has too many entries.
    pub too_many_entries: bool,
    /// The address of a private peer that is no trusted proxy, so that its forwarded header was
    /// ignored. It often means that a proxy is missing from `trusted_proxies`.
    pub untrusted_peer: Option<IpAddr>,
}

/// Adds the checks of one request to a [`Batch`]. It reads each of the operator's flags once, so
/// all rules see the same value.
pub struct Selector<'s, R, F> {
    /// The cost of the checks that are added next.
    pub cost: Cost,
    /// Which rules of a domain are evaluated. An index can leave out those that require another
    /// value of some attribute.
    pub scan: Scan,
    /// What [`Batch::run`] may do without a life cycle.
    pub means: Means,
    scene: Scene<'s, R>,
    memory: &'s mut Workspace,
    selected: Selected<'s>,
    /// Gets each rule that drops out.
    skipped: F,
}

/// The configuration, as one request sees it.
struct Scene<'s, R> {
    rules: &'s R,
    /// The flags that this request has read so far.
    flags: &'s mut KnownFlags,
    /// Caches the first part of each rule's key hash.
    key_states: &'s mut KeyStates,
}

impl<R: Rules> Environment for Scene<'_, R> {
    #[inline(always)]
    fn hasher(&self) -> &KeyHasher {
        self.rules.hasher()
    }

    #[inline(always)]
    fn generation(&self, rule: RuleIdx) -> u32 {
        self.rules.generation(rule)
    }

    fn flag(&mut self, flag: FlagIdx) -> Option<Share> {
        self.flags.get(flag, || self.rules.flag(flag))
    }

    fn kept_key(&self, rule: RuleIdx, key: Key, former: FormerKey<'_>) -> Option<Key> {
        self.rules.kept_key(rule, key, former)
    }

    #[inline(always)]
    fn key_of_value(&mut self, table: &RuleTable, rule: RuleIdx, value: &[u8]) -> Option<Key> {
        let generation = self.rules.generation(rule);
        self.key_states
            .key(table, self.rules.hasher(), rule, generation, value)
    }
}

/// The checks so far.
struct Selected<'s> {
    checks: &'s mut SmallVec<[Check; INLINE_CHECKS]>,
    /// The most that any of their rules needs.
    demand: Demand,
}

impl Batch {
    /// Replaces the checks with those that `add` selects, then applies `replaces` and `last`.
    /// `skipped` gets the descriptor, the rule and the reason for each rule that drops out.
    // spec: pol-4
    #[inline(always)]
    pub fn select<R: Rules, F: FnMut(usize, RuleIdx, Dropped), T>(
        &mut self,
        rules: &R,
        skipped: F,
        add: impl FnOnce(&mut Selector<'_, R, F>) -> T,
    ) -> T {
        self.checks.clear();
        self.flags.clear();
        // Whether any rule can override another, by `replaces` or `last`.
        let any_aside = rules.table().any_aside();
        if any_aside {
            cold_path();
            self.memory.aside.clear();
        }
        let mut selector = Selector {
            cost: Cost::ONE,
            scan: Scan::Indexed,
            scene: Scene {
                rules,
                flags: &mut self.flags,
                key_states: &mut self.key_states,
            },
            means: Means::default(),
            memory: &mut self.memory,
            selected: Selected {
                checks: &mut self.checks,
                demand: Demand::Count,
            },
            skipped,
        };
        let result = add(&mut selector);
        if any_aside {
            cold_path();
            selector.drop_superseded();
        }
        result
    }
}

impl<R: Rules, F: FnMut(usize, RuleIdx, Dropped)> Selector<'_, R, F> {
    /// Selects every rule of `domain` that applies to a descriptor.
    #[inline]
    pub fn descriptor(&mut self, domain: &[u8], descriptor: Descriptor<'_>) -> Matched {
        self.request(domain, Some(descriptor), descriptor)
    }

    /// As [`Selector::descriptor`], with separate `attributes` for `match: request` rules.
    #[inline]
    pub fn request(
        &mut self,
        domain: &[u8],
        descriptor: Option<Descriptor<'_>>,
        attributes: Descriptor<'_>,
    ) -> Matched {
        let table = self.scene.rules.table();
        // If all rules have `match: request`, no rule can match the descriptor. An oversized
        // descriptor is still passed on, so that it is reported as such.
        let matched = match descriptor {
            Some(own) if !table.has_only_requests() || own.0.len() > MAX_DESCRIPTOR_ENTRIES => {
                self.whole(domain, own)
            }
            _ => Matched::default(),
        };
        let mut any = matched.any;
        let mut untrusted_peer = None;
        if table.any_requests() {
            // Only an explanation scans all rules, and it must not count as a real request.
            attributes.with_attributes_of(table, self.scan != Scan::All, |values| {
                any |= self.domain(domain, values, &[]);
                untrusted_peer = values.untrusted_peer();
            });
        }
        Matched {
            any,
            too_many_entries: matched.too_many_entries && !any,
            untrusted_peer,
        }
    }

    /// Selects the rules of `domain` that match a whole descriptor.
    #[inline(always)]
    pub fn whole(&mut self, domain: &[u8], descriptor: Descriptor<'_>) -> Matched {
        // A program lists the rules only for descriptors of one entry. Others go through the index.
        let program = match descriptor.0 {
            [_] => self.scene.rules.table().program(domain),
            _ => None,
        };
        self.whole_in(program.map(|program| &**program), domain, descriptor)
    }

    /// As [`Selector::whole`], for an adapter that has the domain's program.
    #[inline(always)]
    pub fn whole_in(
        &mut self,
        program: Option<&Program>,
        domain: &[u8],
        descriptor: Descriptor<'_>,
    ) -> Matched {
        let compiled = match (program, descriptor.0) {
            (Some(program), [(key, _)]) => program.rules_of_key(key),
            _ => None,
        };
        let Some(rules) = compiled else {
            return self.whole_by_index(domain, descriptor);
        };
        for &rule in rules {
            self.rule_by_entries(rule, descriptor.entries());
        }
        Matched {
            any: true,
            ..Matched::default()
        }
    }

    /// [`Selector::whole`] for a descriptor that no program covers.
    #[inline(never)]
    fn whole_by_index(&mut self, domain: &[u8], descriptor: Descriptor<'_>) -> Matched {
        let table = self.scene.rules.table();
        let entries = descriptor.entries();
        // The first closure tells whether an unlimited rule's flag lets it exempt the descriptor,
        // and the second gets each match. Both need the selector. The index calls one at a time, so
        // no borrow can fail.
        let selector = RefCell::new(self);
        let report = table.for_each_match_if(
            domain,
            descriptor.0,
            |rule| {
                let scene = &mut selector.borrow_mut().scene;
                table.evaluate_entries(rule, entries, scene).is_ok()
            },
            |rule| selector.borrow_mut().rule_by_entries(rule, entries),
        );
        Matched {
            any: report.matched > 0,
            too_many_entries: report.too_many_entries,
            untrusted_peer: None,
        }
    }

    /// Selects the `match: request` rules of `domain`, other than those in `except`. Returns
    /// whether any rule, even one in `except`, applies now or in the request's other phase (before
    /// or after the response).
    pub fn domain(&mut self, domain: &[u8], values: &impl Values, except: &[RuleIdx]) -> bool {
        match self.scene.rules.table().program(domain) {
            Some(program) => self.program(program, values, except),
            None => false,
        }
    }

    /// As [`Selector::domain`], for an adapter that has the domain's program.
    #[inline(always)]
    pub fn program(
        &mut self,
        program: &Program,
        values: &(impl Values + ?Sized),
        except: &[RuleIdx],
    ) -> bool {
        let rules = self.scene.rules;
        // The caller counts the rules in `except` itself, so they must not be tallied too.
        let scan = match self.scan {
            Scan::Tallied if !except.is_empty() => Scan::Indexed,
            scan => scan,
        };
        let mut any = false;
        rules.table().evaluate_all(
            program,
            scan,
            values,
            &mut self.scene,
            self.memory,
            #[inline(always)]
            |rule, result| {
                any |= concerns_request(result);
                match result {
                    _ if !except.is_empty() && except.contains(&rule) => {}
                    Ok(applies) => self.selected.push(rules, applies, self.cost, values),
                    Err(why) => (self.skipped)(self.cost.descriptor, rule, why),
                }
            },
        );
        any
    }

    /// Selects one `match: request` rule if it applies.
    pub fn rule_by_attributes(&mut self, rule: RuleIdx, values: &impl Values) {
        let table = self.scene.rules.table();
        let result = table.evaluate(rule, values, &mut self.scene);
        self.add_with(rule, result, values);
    }

    /// Selects a rule whose descriptor matches `entries`, if its flag and conditions allow it.
    #[inline(always)]
    pub fn rule_by_entries(&mut self, rule: RuleIdx, entries: Entries<'_>) {
        let table = self.scene.rules.table();
        let result = table.evaluate_entries(rule, entries, &mut self.scene);
        self.add_with(rule, result, &entries);
    }

    /// Adds the check of a rule that applies, or reports why it was skipped.
    #[inline(always)]
    fn add_with(&mut self, rule: RuleIdx, result: Result<Applies, Dropped>, values: &impl Values) {
        let rules = self.scene.rules;
        let table = rules.table();
        match result {
            Ok(applies) => {
                if table.any_aside() && table.lifts_others(rule, values) {
                    self.memory.aside.note(table, rule);
                }
                self.selected.push(rules, applies, self.cost, values);
            }
            Err(why) => {
                // The rule cannot be evaluated until a lookup list, such as one of customers, has
                // loaded. The rules that it would replace are skipped too, so that they do not
                // limit in its place. spec: lkp-6
                if why == Dropped::Unreadable && is_awaited_by(table, rule) {
                    self.memory.aside.note_awaited(table, rule);
                }
                (self.skipped)(self.cost.descriptor, rule, why);
            }
        }
    }

    /// Adds the result of a rule that the adapter evaluated. An index beyond the configured rules
    /// stands for a *limit override*, a limit that the request itself supplies, and is enforced.
    #[inline(always)]
    pub fn add(&mut self, rule: RuleIdx, result: Result<Applies, Dropped>) {
        let rules = self.scene.rules;
        match result {
            Ok(applies) => {
                self.memory.aside.note(rules.table(), rule);
                self.add_check(Check::recalled(rules, applies, self.cost));
            }
            Err(why) => (self.skipped)(self.cost.descriptor, rule, why),
        }
    }

    /// Adds a check that the adapter has made for one of its own directives.
    #[inline(always)]
    pub fn add_check(&mut self, check: Check) {
        let demand = self.scene.rules.table().demand(check.rule);
        self.selected.demand = self.selected.demand.max(demand);
        self.selected.checks.push(check);
    }

    /// The key of a value under a rule that counts each value of one entry.
    #[inline(always)]
    pub fn key_of_value(&mut self, rule: RuleIdx, value: &[u8]) -> Option<Key> {
        let table = self.scene.rules.table();
        table.key_of_sole_value(rule, value, &mut self.scene)
    }

    /// Removes this descriptor's checks of the rules without `match` that name fewer than its
    /// `entries`. In a list of descriptors, such a rule is for the descriptor with only its keys.
    #[cold]
    pub fn keep_whole_matches(&mut self, entries: usize) {
        let table = self.scene.rules.table();
        let is_partial = |rule: &Rule| rule.is_match_implied && rule.descriptors.len() < entries;
        self.selected.checks.retain(|check| {
            check.descriptor != self.cost.descriptor
                || !table.rule(check.rule).is_some_and(is_partial)
        });
    }

    /// Selects what applies to a descriptor among `rules`, which are of `domain`. Another rule can
    /// still displace them.
    pub fn among(
        &mut self,
        rules: &[RuleIdx],
        domain: &[u8],
        descriptor: Descriptor<'_>,
    ) -> Matched {
        let table = self.scene.rules.table();
        let selected_before = self.selected.checks.len();
        let is_request_rule = |rule: &RuleIdx| {
            let rule = table.rule(*rule);
            rule.is_some_and(|rule| rule.matching == Matching::Request)
        };
        if table.any_aside() || !rules.iter().all(is_request_rule) {
            let matched = self.descriptor(domain, descriptor);
            self.keep_only(rules);
            return matched;
        }
        // A domain can have a rule for each route, and none of the others needs to be evaluated.
        descriptor.with_attributes_of(table, true, |values| {
            for rule in rules {
                self.rule_by_attributes(*rule, values);
            }
        });
        Matched {
            any: self.selected.checks.len() > selected_before,
            ..Matched::default()
        }
    }

    /// Removes this descriptor's checks of all rules but `rules`.
    pub fn keep_only(&mut self, rules: &[RuleIdx]) {
        let descriptor = self.cost.descriptor;
        let checks = &mut self.selected.checks;
        checks.retain(|check| check.descriptor != descriptor || rules.contains(&check.rule));
    }

    /// Removes the checks that would charge the request for its response.
    pub fn drop_late_charges(&mut self) {
        let checks = &mut self.selected.checks;
        checks.retain(|check| check.counted != Counted::Late);
    }

    /// Makes descriptors that describe one request count once on each counter, at the highest of
    /// their costs. The first `charged` descriptors have had their decision, so their checks are
    /// removed, and a later check of the same counter pays only what it costs more.
    pub fn count_once(&mut self, charged: usize) {
        let checks = &mut self.selected.checks;
        if checks.len() < 2 && charged == 0 {
            return;
        }
        let mut highest_costs = BTreeMap::new();
        let mut kept_positions = BTreeMap::new();
        let mut kept = SmallVec::<[Check; 8]>::new();
        for mut check in checks.drain(..) {
            let counter = (check.rule, check.key);
            if check.descriptor < charged {
                let hits = highest_costs.entry(counter).or_insert(check.hits);
                *hits = check.hits.max(*hits);
                continue;
            }
            if let Some(paid) = highest_costs.get(&counter) {
                // A second hold could wait for the first. A check that cost nothing holds nothing.
                let is_held = if check.holds() {
                    *paid > 0
                } else {
                    check.counted == Counted::Read
                };
                if is_held || check.hits <= *paid {
                    continue;
                }
                check.hits -= paid;
            }
            let position = *kept_positions.entry(counter).or_insert(kept.len());
            match kept.get_mut(position) {
                Some(first) => first.hits = first.hits.max(check.hits),
                None => kept.push(check),
            }
        }
        checks.extend(kept);
    }

    /// Keeps [`Batch::run`] from charging the request, because the adapter has more to do first.
    #[inline(always)]
    pub fn mark_rare(&mut self) {
        self.selected.demand = Demand::LifeCycle;
    }

    /// Says whether metrics count the rules that the next descriptors skip, unless `scan` reports
    /// those rules one by one.
    #[inline(always)]
    pub fn tally_skipped(&mut self, is_counted: bool) {
        if matches!(self.scan, Scan::Candidates | Scan::Tallied) {
            self.scan = if is_counted {
                Scan::Tallied
            } else {
                Scan::Candidates
            };
        }
    }

    #[inline(always)]
    pub(crate) fn demand(&self) -> Demand {
        self.selected.demand
    }

    /// Removes the checks of rules that another selected rule overrides. This comes last, since the
    /// overriding rule may be found after them.
    #[inline(never)]
    fn drop_superseded(&mut self) {
        let table = self.scene.rules.table();
        self.selected.checks.retain(|check| {
            let Some(why) = table.stands_aside(&self.memory.aside, check.rule) else {
                return true;
            };
            (self.skipped)(check.descriptor, check.rule, why);
            false
        });
    }
}

/// Whether a rule applies now, or in the request's other phase (before or after the response).
#[inline(always)]
fn concerns_request(result: Result<Applies, Dropped>) -> bool {
    matches!(result, Ok(_) | Err(Dropped::Phase | Dropped::Status))
}

impl Selected<'_> {
    /// Adds the check of a rule that applies. A rule that only counts needs none of its options.
    #[inline(always)]
    fn push(
        &mut self,
        rules: &impl Rules,
        applies: Applies,
        cost: Cost,
        values: &(impl Values + ?Sized),
    ) {
        // Does nothing unless the rule's usage is exported for billing.
        name_customer(rules.table(), applies.rule, applies.key, values);
        let demand = rules.table().demand(applies.rule);
        if demand != Demand::Count {
            self.demand = self.demand.max(demand);
            push_with_options(self.checks, rules, applies, cost, values);
        } else {
            let location = rules.locate(applies.rule);
            self.checks
                .push(Check::new(applies, location, Mode::Enforce, cost));
        }
    }
}

/// Adds a check with the options of its rule, and with the price and the limit of its request.
#[inline(never)]
fn push_with_options(
    checks: &mut SmallVec<[Check; INLINE_CHECKS]>,
    rules: &impl Rules,
    applies: Applies,
    cost: Cost,
    values: &(impl Values + ?Sized),
) {
    let table = rules.table();
    let index = applies.rule;
    let mut check = Check::under(rules, applies, cost);
    if check.mode == Mode::DenyAll && block_lists::spares(table, index, values) {
        return;
    }
    if price::any(table) {
        check.price(rules, values);
    }
    if check.renewal.is_some() {
        let invalid = |error: &_| rules.report_invalid_limit(index, error);
        check.renewal = calendar::of_request(table, index, values, invalid).map(Renewal::new);
    }
    // The rule's limit depends on the request, by `tiers` or `limit_from`.
    if is_deferred(table, index)
        && let Some(rule) = table.rule(index)
    {
        let limit = own_limits::of_request(table, index, values, |error| {
            rules.report_invalid_limit(index, error);
        });
        if limit == Some(OwnLimit::Zero) && block_lists::spares(table, index, values) {
            return;
        }
        let default = own_limits::default_of(rule);
        // There is no limit if its attribute could not be read, and the request then fails open.
        check = check.limited(limit.unwrap_or(OwnLimit::Unlimited), default);
    }
    checks.push(check);
}

impl Check {
    /// As [`Check::under`], when the request's attributes are no longer at hand. `applies.limit` is
    /// the one number that [`Check::kept_limit`] gave, from which the request's own limit is
    /// rebuilt.
    pub(super) fn recalled(rules: &impl Rules, applies: Applies, cost: Cost) -> Check {
        let table = rules.table();
        let check = Check::under(rules, applies, cost);
        match table.rule(check.rule) {
            Some(rule) if is_deferred(table, check.rule) => {
                let own = own_limits::recall(rule, applies.limit);
                check.limited(own, own_limits::default_of(rule))
            }
            _ => check,
        }
    }

    /// A check with the options of its rule.
    // spec: rule-34
    #[inline(always)]
    fn under(rules: &impl Rules, applies: Applies, cost: Cost) -> Check {
        let table = rules.table();
        let rule = applies.rule;
        let written = table.rule(rule);
        let mode = written.map_or(Mode::Enforce, |rule| rule.mode);
        let mut check = Check::new(applies, rules.locate(rule), mode, cost);
        // With `AtLimit`, a later check of no hits is denied once nothing remains.
        if table.overdraft(rule) == gabion_rule::Overdraft::On && !cost.refund {
            check.overdraft = Some(Overdraft::AtLimit);
        }
        if table.ban_seconds(rule).is_some() {
            // This only marks the rule as one that bans. The decision looks the key up.
            check.ban = BanState::Clear;
        }
        check.awaits_only_attempts = table.queue(rule).is_some_and(|queue| queue.is_implied);
        check.notifies = table.notify(rule).is_some();
        check.counts_values = written.is_some_and(|rule| !rule.metric_values.is_empty());
        if let Some(calendar) = written.and_then(|rule| rule.calendar.as_ref()) {
            check.renewal = Some(Renewal::new(calendar.anchor));
        }
        if let Some(meter) = table.meter(rule) {
            check = metered(check, table, *meter);
        }
        check
    }
}

/// [`Check::metered`], with the check's limit converted from units to hits.
#[inline]
fn metered(check: Check, table: &RuleTable, meter: Meter) -> Check {
    let rule = &table.rules()[usize::from(check.rule)];
    let units = check.limit.unwrap_or(rule.algorithm.limit());
    check.metered(meter, rule.limit_in_hits(units, meter.unit))
}
