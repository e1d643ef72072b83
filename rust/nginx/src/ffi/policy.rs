//! Asking a request by the rules of a policy: attributes, flags, and what rules say of each other.
//!
//! I own the reading of attributes from nginx: each at most once, and only when a rule asks. What
//! applies is decided where every door has it decided, in `gabion_rule`.

use std::cell::Cell;

use arrayvec::ArrayVec;
use gabion_rule::attributes::{AttributeRef, Found, Resolver, Source};
use gabion_rule::{
    Applies, Aside, Context, Dropped, Entries, FlagIdx, FlagStates, LogValues, Matching, Mode,
    Scan, Share, Values,
};

use super::ask::{ask_of, Asked, Pairs, Scratch};
use super::conf::Ready;
use super::log::{self, Seldom};
use super::request::Request;
use crate::answer::stat_of;
use crate::limits::{BINDS_MAX, RULES_PER_REQUEST_MAX};
use crate::zone::Stat;

static UNTRUSTED_PEER: Seldom = Seldom::new();

/// What nginx knows of a request, by slot.
struct Sent<'a, 'r> {
    asked: &'a Asked<'r>,
    known: ArrayVec<Cell<Option<Found<'a>>>, BINDS_MAX>,
    bytes: Cell<u64>,
    too_long: Cell<bool>,
}

impl<'a, 'r> Sent<'a, 'r> {
    fn new(asked: &'a Asked<'r>) -> Self {
        let slots = asked.ready.sources.iter().take(BINDS_MAX);
        Sent {
            asked,
            known: slots.map(|_| Cell::new(None)).collect(),
            bytes: Cell::new(0),
            too_long: Cell::new(false),
        }
    }

    /// What a rule that does not apply counts as.
    fn stat_of(&self, why: Dropped) -> Option<Stat> {
        match why {
            Dropped::Unreadable if self.too_long.get() => Some(Stat::KeyTooLong),
            why => stat_of(why),
        }
    }

    fn read(&self, slot: usize) -> Found<'a> {
        let ready = self.asked.ready;
        let source = ready.catalog.sources.get(slot);
        let (Some(source), Some(text)) = (source, ready.sources.get(slot)) else {
            return Found::Failed;
        };
        if source.is_status {
            return Found::Absent; // until the response is known
        }
        match self.asked.evaluate(text) {
            Some(value) if self.asked.has_room(value, &self.bytes) => Found::of(value),
            Some(_) => {
                self.too_long.set(true);
                Found::Failed
            }
            None => Found::Failed,
        }
    }
}

impl<'x, 'a: 'x> Source<'x> for Sent<'a, '_> {
    fn raw(&self, slot: u16) -> Found<'x> {
        let slot = usize::from(slot);
        let Some(known) = self.known.get(slot) else {
            return Found::Failed;
        };
        if let Some(found) = known.get() {
            return found;
        }
        let found = self.read(slot);
        known.set(Some(found));
        found
    }
}

impl Asked<'_> {
    /// The rules that are named here and those of the domain, as they stand to each other.
    // spec: pol-4
    pub(super) fn gather(&self, scratch: &mut Scratch) {
        let (Some(hasher), catalog) = (self.ready.hasher.get(), &self.ready.catalog) else {
            return;
        };
        let table = &*catalog.table;
        let set = |flag: FlagIdx| self.flag(flag);
        let flags = FlagStates::new(&set);
        let era = |rule: u16| {
            let bound = catalog.rules.get(usize::from(rule));
            bound.map_or(0, |bound| self.era(bound))
        };
        let context = Context {
            hasher,
            era: &era,
            flags: &flags,
        };
        let sent = Sent::new(self);
        let values = Resolver::new(table.attributes(), &sent);
        let mut aside = Aside::default();
        let mut named = ArrayVec::<Applies, RULES_PER_REQUEST_MAX>::new();
        for &rule in &self.loc.rules {
            match self.named(rule, &sent, &values, &context) {
                Ok(applies) => {
                    aside.note(table, rule);
                    named.push(applies);
                }
                Err(stat) => scratch.outcomes.extend(stat.map(|stat| (rule, stat))),
            }
        }
        let record = |scratch: &mut Scratch, rule, result: Result<Applies, Dropped>| match result {
            Ok(a) => scratch
                .asks
                .push(ask_of(rule, self.bound(rule), a.key, a.limit, a.counted)),
            Err(why) => scratch
                .outcomes
                .extend(sent.stat_of(why).map(|stat| (rule, stat))),
        };
        if let Some(domain) = self.loc.domain.as_deref().map(str::as_bytes) {
            let visit = |rule, result| {
                if !self.loc.rules.contains(&rule) {
                    record(scratch, rule, result);
                }
            };
            table.for_each_request_rule(
                domain,
                &values,
                &context,
                &mut aside,
                Scan::Indexed,
                visit,
            );
        }
        let of_domain = scratch.asks.len();
        for applies in named {
            let dropped = table.stands_aside(&aside, applies.rule);
            record(scratch, applies.rule, dropped.map_or(Ok(applies), Err));
        }
        // Named rules come first, which breaks ties between equally tight rules.
        scratch.asks.rotate_left(of_domain);
        if let Some(peer) = values.untrusted_peer() {
            self.warn_of(peer);
        }
        scratch.bytes.set(sent.bytes.get());
    }

    /// Evaluates a rule that `gabion_limit` names. Errors are those of [`Asked::read`].
    fn named(
        &self,
        at: u16,
        sent: &Sent<'_, '_>,
        values: &impl Values,
        context: &Context<'_>,
    ) -> Result<Applies, Option<Stat>> {
        let (table, rule) = (&self.ready.catalog.table, &self.bound(at).rule);
        let applies = match rule.matching {
            _ if rule.mode == Mode::Disabled => return Err(None),
            Matching::Request => table.ask(at, values, context),
            _ => {
                let mut pairs = Pairs::new();
                self.read(usize::from(at), &sent.bytes, &mut pairs)?;
                let entries = Entries {
                    entries: &pairs,
                    has_query: false,
                };
                table.ask_entries(at, entries, context)
            }
        };
        applies.map_err(|why| sent.stat_of(why))
    }

    /// The request's key under a rule that applies, as release 0.1 computes it.
    #[cold]
    pub(super) fn legacy_key(&self, rule: u16) -> Option<gabion_rule::Key> {
        let (table, bound) = (&*self.ready.catalog.table, self.bound(rule));
        let (hasher, era) = (self.ready.hasher.get()?, self.era(bound));
        let sent = Sent::new(self);
        if bound.rule.matching == Matching::Request {
            let values = Resolver::new(table.attributes(), &sent);
            return table.legacy_key(hasher, rule, &table.counted_by(rule, &values)?, era);
        }
        let mut pairs = Pairs::new();
        self.read(usize::from(rule), &sent.bytes, &mut pairs).ok()?;
        table.legacy_key(hasher, rule, &pairs, era)
    }

    /// The attributes that a rule's log line shows.
    pub(super) fn log_values(&self, rule: u16, show: &mut dyn FnMut(&LogValues<'_>)) {
        let table = &*self.ready.catalog.table;
        let sent = Sent::new(self);
        let values = Resolver::new(table.attributes(), &sent);
        show(&table.log_values(rule, &values));
    }

    /// What a flag was set to.
    fn flag(&self, flag: FlagIdx) -> Option<Share> {
        let place = self.ready.catalog.flags.get(usize::from(flag))?;
        let zone = self.zone(place.zone)?;
        let orders = zone.orders(usize::from(place.index), place.slot, place.name);
        orders.share()
    }

    #[cold]
    fn warn_of(&self, peer: std::net::IpAddr) {
        let mut zones = self.ready.zones.iter().filter_map(|zone| zone.get());
        if let Some(zone) = zones.next() {
            zone.note_untrusted_peer();
        }
        self.throttled(&UNTRUSTED_PEER, log::WARN, &|| {
            format!(
                "forwarded headers from untrusted peer {peer}; add it to trusted_proxies if it is \
                 your proxy"
            )
        });
    }
}

/// An attribute of a request, by the number of a variable; `None` when there is none.
pub(super) fn attribute<'r>(
    r: Request<'r>,
    ready: &'r Ready,
    name: &[u8],
    give: &mut dyn FnMut(&[u8]),
) -> bool {
    let Some(loc) = r.loc() else {
        return false;
    };
    let asked = Asked { r, loc, ready };
    let sent = Sent::new(&asked);
    let bound = ready.catalog.table.attributes();
    let mut derived = bound.attributes().iter();
    let at = match derived.position(|attribute| attribute.name.as_bytes() == name) {
        Some(at) => u8::try_from(at).ok().map(AttributeRef::Derived),
        None => ready
            .catalog
            .table
            .sources()
            .find(name)
            .map(AttributeRef::Source),
    };
    let Some(at) = at else { return false };
    let values = Resolver::new(bound, &sent);
    match values.value(at) {
        Found::Value(value) => give(value),
        Found::Absent | Found::Failed => return false,
    }
    true
}
