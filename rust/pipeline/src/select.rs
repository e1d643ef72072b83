//! Selects the rules that apply to a request. Selection charges and counts nothing.

use std::net::IpAddr;

use gabion_rule::attributes::Resolver;
use gabion_rule::internal::lists::is_awaited_by;
use gabion_rule::internal::normal_form::displaces;
use gabion_rule::internal::own_limits::{self, is_deferred, OwnLimit};
use gabion_rule::internal::{notify, price};
use gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES;
use gabion_rule::{
    Applies, Aside, Context, Dropped, Entries, FlagStates, Meter, RuleIdx, RuleTable, Scan, Values,
};
use gabion_table::Overdraft;

use super::bans::BanState;
use super::descriptor::{found, OnDemand};
use super::{Batch, Check, Descriptor, Rules};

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
    /// A private peer whose forwarded header was ignored.
    pub untrusted_peer: Option<IpAddr>,
}

/// Adds the checks of one request to a [`Batch`]. It reads each flag once.
pub struct Selector<'s, R, F> {
    /// The cost of the checks that are added next.
    pub cost: Cost,
    /// Whether to also evaluate the rules that the attribute index excludes, for explanations.
    pub scan: Scan,
    rules: &'s R,
    context: Context<'s>,
    aside: &'s mut Aside,
    batch: &'s mut Batch,
    skipped: F,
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
        let flag = |flag| rules.flag(flag);
        let generation = |rule| rules.generation(rule);
        let flags = FlagStates::new(&flag);
        let mut aside = Aside::default();
        let mut selector = Selector {
            cost: Cost::ONE,
            scan: Scan::Indexed,
            rules,
            context: Context {
                hasher: rules.hasher(),
                era: &generation,
                flags: &flags,
            },
            aside: &mut aside,
            batch: self,
            skipped,
        };
        let result = add(&mut selector);
        if rules.table().any_aside() {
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
        let table = self.rules.table();
        let matched = match descriptor {
            Some(own) if !table.has_only_requests() || own.0.len() > MAX_DESCRIPTOR_ENTRIES => {
                self.whole(domain, own)
            }
            _ => Matched::default(),
        };
        let mut any = matched.any;
        let mut untrusted_peer = None;
        if table.any_requests() {
            // Only an explanation scans all rules.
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

    /// As [`Selector::request`] with an empty descriptor, for attributes that are read on demand.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline(never)]
    pub fn on_demand(&mut self, domain: &[u8], attributes: &dyn OnDemand) -> Matched {
        let table = self.rules.table();
        let mut matched = Matched::default();
        if !table.has_only_requests() {
            matched = self.whole(domain, Descriptor(&[]));
        }
        let source = |slot| {
            let name = table.sources().name(slot);
            found(name, attributes.value(name))
        };
        Resolver::with(table.attributes(), &source, |values| {
            matched.any |= self.domain(domain, values, &[]);
            matched.untrusted_peer = values.untrusted_peer();
        });
        matched
    }

    /// Selects the rules of `domain` that match a whole descriptor.
    #[inline(always)]
    pub fn whole(&mut self, domain: &[u8], descriptor: Descriptor<'_>) -> Matched {
        let table = self.rules.table();
        let context = self.context;
        let entries = descriptor.entries();
        let report = table.for_each_match_if(
            domain,
            descriptor.0,
            |rule| table.ask_entries(rule, entries, &context).is_ok(),
            |rule| self.rule_by_entries(rule, entries),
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
        let mut any = false;
        let visit = |rule, result: Result<Applies, Dropped>| {
            any |= matches!(result, Ok(_) | Err(Dropped::Phase | Dropped::Status));
            if !except.is_empty() && except.contains(&rule) {
                return;
            }
            match result {
                Ok(applies) => self.batch.push_with(self.rules, applies, self.cost, values),
                Err(why) => (self.skipped)(self.cost.descriptor, rule, why),
            }
        };
        let table = self.rules.table();
        table.for_each_request_rule(domain, values, &self.context, self.aside, self.scan, visit);
        any
    }

    /// Selects one `match: request` rule if it applies.
    pub fn rule_by_attributes(&mut self, rule: RuleIdx, values: &impl Values) {
        let table = self.rules.table();
        match table.ask(rule, values, &self.context) {
            Ok(applies) if !displaces(table, rule, values) => {
                self.batch.push_with(self.rules, applies, self.cost, values);
            }
            result => self.add_with(rule, result, values),
        }
    }

    /// Selects a rule whose descriptor matches `entries`, if its flag and conditions allow it.
    #[inline(always)]
    pub fn rule_by_entries(&mut self, rule: RuleIdx, entries: Entries<'_>) {
        let result = self.rules.table().ask_entries(rule, entries, &self.context);
        self.add_with(rule, result, &entries);
    }

    #[inline(always)]
    fn add_with(&mut self, rule: RuleIdx, result: Result<Applies, Dropped>, values: &impl Values) {
        let table = self.rules.table();
        match result {
            Ok(applies) => {
                self.aside.note(table, rule);
                self.batch.push_with(self.rules, applies, self.cost, values);
            }
            Err(why) => {
                // The rules that it replaces must not limit in its place. spec: lkp-6
                if why == Dropped::Unreadable && is_awaited_by(table, rule) {
                    self.aside.note_awaited(table, rule);
                }
                (self.skipped)(self.cost.descriptor, rule, why);
            }
        }
    }

    /// Adds the result of a rule that the adapter evaluated. An index beyond the configured rules
    /// is an enforced limit override.
    #[inline(always)]
    pub fn add(&mut self, rule: RuleIdx, result: Result<Applies, Dropped>) {
        match result {
            Ok(applies) => {
                self.aside.note(self.rules.table(), rule);
                let check = Check::recalled(self.rules, applies, self.cost);
                self.batch.checks.push(check);
            }
            Err(why) => (self.skipped)(self.cost.descriptor, rule, why),
        }
    }

    #[inline(never)]
    fn drop_superseded(&mut self) {
        self.batch.checks.retain(|check| {
            let Some(why) = self.rules.table().stands_aside(self.aside, check.rule) else {
                return true;
            };
            (self.skipped)(check.descriptor, check.rule, why);
            false
        });
    }
}

impl Batch {
    #[inline(always)]
    fn push_with(
        &mut self,
        rules: &impl Rules,
        applies: Applies,
        cost: Cost,
        values: &impl Values,
    ) {
        self.checks.push(Check::under(rules, applies, cost));
        if price::any(rules.table()) {
            if let Some(check) = self.checks.last_mut() {
                check.price(rules, values);
            }
        }
        if is_deferred(rules.table(), applies.rule) {
            self.limit_last(rules, values);
        }
    }

    /// Gives the last check the limit of its request.
    #[inline(never)]
    fn limit_last(&mut self, rules: &impl Rules, values: &impl Values) {
        let table = rules.table();
        let Some(check) = self.checks.last_mut() else {
            return;
        };
        let own = own_limits::of_request(table, check.rule, values, |error| {
            rules.report_invalid_limit(check.rule, error);
        });
        if let Some(rule) = table.rule(check.rule) {
            let default = own_limits::default_of(rule);
            *check = check.limited(own.unwrap_or(OwnLimit::Unlimited), default);
        }
    }
}

impl Check {
    /// As [`Check::under`], with the limit that [`Check::kept_limit`] gave.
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
        let mode = table
            .rule(rule)
            .map_or(gabion_rule::Mode::Enforce, |rule| rule.mode);
        let mut check = Check::new(applies, rules.locate(rule), mode, cost);
        let extensions = table.extensions(rule);
        if extensions.overdraft == gabion_rule::Overdraft::On && !cost.refund {
            check.overdraft = Some(Overdraft::AtLimit);
        }
        if extensions.ban_seconds.is_some() {
            check.ban = BanState::Clear;
        }
        check.notifies = notify::is_set(extensions);
        if let Some(meter) = table.meter(rule) {
            check = metered(check, table, *meter);
        }
        check
    }
}

#[cold]
fn metered(check: Check, table: &RuleTable, meter: Meter) -> Check {
    let rule = &table.rules()[usize::from(check.rule)];
    let units = check.limit.unwrap_or(rule.algorithm.limit());
    check.metered(meter, rule.limit_in_hits(units, meter.unit))
}
