//! Says what a page of usage may lack, so that nobody invoices from incomplete counts. A *gap* is
//! one reason for doubt, and a page without gaps is complete.
//!
//! The evidence comes from the table, which records lost counts (spec: use-6), from the gossip
//! thread's status, which lists the peers that are behind (spec: use-5), and from the history. The
//! history has each rule's *coverage*, which is the time since when it has been counted, and its
//! *lapses*, which are times whose hits may be missing.
//!
//! Lost hits are a gap in any period. A reset or a change of the rule is a gap only in the previous
//! period, which is what gets invoiced: the running usage is exact from that moment on, and
//! `counted_since` says so.

use std::collections::BTreeMap;
use std::ops::Range;

use gabion_driver::{GossipStatus, Lag};
use gabion_observe::history::{Coverage, Lapse, Origin, rule_id};
use gabion_rule::attributes::Attribute;
use gabion_rule::lists::{Status, list_of};
use gabion_rule::{ClusterTime, RuleIdx, RuleTable, dependencies};
use gabion_table::Loss;

use super::period::{Period, SECOND_NS, start_of_second, text_of};
use crate::instance::{Instance, Limit, State, Summary};
use crate::reply::{GapReason, UsageGap, UsagePage};

const MS_NS: u64 = 1_000_000;
/// By this time after a period's end, a peer has published its last hits.
const SETTLED_NS: u64 = 750 * MS_NS;
/// An older gossip status is not trusted. In nginx the status comes from another process, which
/// normally renews it far more often than this.
const STATUS_AGE_MS_MAX: u64 = 5_000;
/// The message for a member whose table may still lack counts.
const LOADING: &str = "this member is still loading its counts";

fn coverage_of(instance: &dyn Instance, limit: &Limit<'_>) -> Option<Coverage> {
    let rule = rule_id(instance.rules(), RuleIdx::try_from(limit.index).ok()?);
    instance.events()?.history().rules.coverage(rule)
}

/// The derived attributes on which a rule's usage depends.
fn inputs_of(rules: &RuleTable, rule: RuleIdx) -> impl Iterator<Item = &Attribute> {
    let read = Vec::from_iter(dependencies::of_usage(rules, rule));
    let scope = rules.scope(&rules.rules()[usize::from(rule)]);
    scope.iter().filter(move |attribute| {
        read.iter()
            .any(|name| scope.follows(name, attribute.name.as_bytes()))
    })
}

/// The lapses that concern a rule, with their times. spec: use-14
fn lapses_of<'i>(
    instance: &'i dyn Instance,
    limit: &Limit<'_>,
) -> Vec<(Lapse<'i>, Range<ClusterTime>)> {
    let rule = limit.rule.and(RuleIdx::try_from(limit.index).ok());
    let (Some(events), Some(rule)) = (instance.events(), rule) else {
        return Vec::new();
    };
    let lookups = inputs_of(instance.rules(), rule).map(|attribute| &*attribute.name);
    let mut all = Vec::new();
    for lapse in lookups
        .map(Lapse::WithoutList)
        .chain([Lapse::Unsaved, Lapse::Crash])
    {
        for span in events.history().rules.lapses(lapse) {
            all.push((
                lapse,
                start_of_second(*span.start())..start_of_second(span.end() + 1),
            ));
        }
    }
    all
}

/// The gaps of one page.
pub(super) struct Gaps {
    summary: Summary,
    gossip: GossipStatus,
    period: Period,
    now: ClusterTime,
    /// The latest end of the page's periods, if they are over.
    end: Option<ClusterTime>,
    /// The latest start of counting that is later than that of its period.
    counted_since: Option<ClusterTime>,
    /// The time that the page's rows cover under each rule with a calendar, by the rule's index.
    spans: BTreeMap<usize, Range<ClusterTime>>,
    /// The gaps so far, without repeats.
    found: Vec<UsageGap>,
}

impl Gaps {
    pub(super) fn new(summary: Summary, period: Period, now: ClusterTime) -> Gaps {
        Gaps {
            gossip: summary.gossip.clone(),
            summary,
            period,
            now,
            end: None,
            counted_since: None,
            spans: BTreeMap::new(),
            found: Vec::new(),
        }
    }

    /// Sets the time that the page's rows cover under a rule whose keys have periods of their own.
    pub(super) fn narrow(&mut self, limit: &Limit<'_>, span: Range<ClusterTime>) {
        self.spans.insert(limit.index, span);
    }

    fn span(&self, limit: &Limit<'_>) -> Option<Range<ClusterTime>> {
        let of_rows = self.spans.get(&limit.index).cloned();
        of_rows.or_else(|| self.period.span(limit, self.now))
    }

    fn add(&mut self, reason: GapReason, member: Option<&str>, message: String) {
        self.push(UsageGap {
            reason,
            member: member.map(str::to_owned),
            message,
            from: None,
            until: None,
        });
    }

    /// Adds a gap whose seconds are known. `cause` is followed by them in the message.
    fn add_time(&mut self, reason: GapReason, cause: &str, time: Range<ClusterTime>) {
        let from = text_of(start_of_second(time.start.as_secs())).unwrap_or_default();
        let end_s = time.end.as_nanos().div_ceil(SECOND_NS);
        let until = text_of(start_of_second(end_s)).unwrap_or_default();
        self.push(UsageGap {
            reason,
            member: None,
            message: format!("{cause}, so hits between {from} and {until} may be missing"),
            from: Some(from),
            until: Some(until),
        });
    }

    fn push(&mut self, gap: UsageGap) {
        if !self.found.contains(&gap) {
            self.found.push(gap);
        }
    }

    fn has(&self, reason: GapReason) -> bool {
        self.found.iter().any(|gap| gap.reason == reason)
    }

    /// Adds a gap while the gossip thread has yet to publish what the state file says of a rule:
    /// its customers, its crashes and its start. Call it before the rule's rows are read.
    pub(super) fn of_loading(&mut self, instance: &dyn Instance, limit: &Limit<'_>) {
        let coverage = coverage_of(instance, limit);
        if coverage.is_some_and(|coverage| coverage.origin.is_none()) && self.has_loaded_state() {
            self.add(GapReason::CatchingUp, None, LOADING.to_owned());
        }
    }

    /// Adds the gaps of a rule that has rows on the page.
    pub(super) fn of_rule(&mut self, instance: &dyn Instance, limit: &Limit<'_>) {
        let Some((table, at)) = limit.state.table else {
            return;
        };
        let of_rows = self.spans.get(&limit.index);
        let of_calendar = of_rows.map(|span| table.losses_in(at, span.start..=self.now));
        let mut losses = of_calendar
            .clone()
            .unwrap_or_else(|| table.losses_at(at, self.now));
        if self.period == Period::Previous {
            let Some(span) = self.span(limit) else {
                return;
            };
            self.end = self.end.max(Some(span.end));
            losses = of_calendar.unwrap_or_else(|| table.losses_at(at, span.start));
            // With gossip, a rule's reset generation is at least the Unix second of its last reset.
            // So a greater value means a reset since the period began. spec: ord-3
            if u64::from(limit.state.generation) > span.start.as_secs() {
                losses.push(Loss::Reset);
            }
        }
        if self.period == Period::Current {
            // What a key has used of its present quota starts at the reset.
            losses.retain(|loss| *loss != Loss::Reset);
        }
        let rule = &limit.name;
        for loss in losses {
            let (reason, message) = match loss {
                // Memory was full at this member, or at a member whose hits then reached nobody.
                Loss::Here | Loss::Everywhere => (
                    GapReason::MemoryFull,
                    format!(
                        "rule {rule} has lost counts because memory was full; give every member a \
                         larger table or zone. Restart only one at a time, unless they have state \
                         files"
                    ),
                ),
                Loss::Reset => (
                    GapReason::Reset,
                    format!(
                        "rule {rule} was reset since the period began, which dropped its counts"
                    ),
                ),
            };
            self.add(reason, None, message);
        }
        for (lapse, time) in lapses_of(instance, limit) {
            self.of_lapse(limit, lapse, time);
        }
        match coverage_of(instance, limit) {
            Some(coverage) => self.of_coverage(limit, coverage),
            // Members share no start of a rule that no lookup bills, so any peer is taken to have
            // brought its counts.
            None if self.summary.state_file.may_have_lost_counts() && !self.has_met_peer() => {
                self.of_lost_start(limit, table.counting_since());
            }
            None => {}
        }
    }

    fn has_met_peer(&self) -> bool {
        let mut exports = self.gossip.exports.iter();
        self.gossip.peers.iter().any(|peer| peer.up)
            || exports.any(|exports| exports.last_departure.is_some())
    }

    /// The part of `time` whose hits belong to the page's usage of a rule, if there is any.
    fn overlap(&self, limit: &Limit<'_>, time: Range<ClusterTime>) -> Option<Range<ClusterTime>> {
        let span = self.span(limit);
        let span = span.unwrap_or_else(|| self.period.since(limit, self.now)..self.now);
        let overlap = time.start.max(span.start)..time.end.min(span.end);
        (!overlap.is_empty()).then_some(overlap)
    }

    fn of_lapse(&mut self, limit: &Limit<'_>, lapse: Lapse<'_>, time: Range<ClusterTime>) {
        let Some(time) = self.overlap(limit, time) else {
            return;
        };
        match lapse {
            Lapse::Unsaved => {
                let cause = "a state file could not be saved before all members stopped";
                self.add_time(GapReason::NoState, cause, time);
            }
            Lapse::Crash => {
                let cause = "a member crashed, or was cut off and has not returned";
                self.add_time(GapReason::Crash, cause, time);
            }
            Lapse::WithoutList(lookup) => {
                let cause = format!(
                    "a member lacked the whole or the present list of lookup {lookup}, which rule \
                     {} needs to count and price requests",
                    limit.name
                );
                self.add_time(GapReason::LookupMissing, &cause, time);
            }
        }
    }

    /// Adds the gap before `since`, when a member began to count without any earlier counts.
    fn of_lost_start(&mut self, limit: &Limit<'_>, since: ClusterTime) {
        if let Some(time) = self.overlap(limit, ClusterTime::ZERO..since) {
            let cause = "a member started with neither a usable state file nor a peer's counts";
            self.add_time(GapReason::NoState, cause, time);
        }
    }

    /// Adds the gaps of a rule that has not been counted for the whole period. A first installation
    /// has lost nothing, so it only moves `counted_since`. spec: use-9
    fn of_coverage(&mut self, limit: &Limit<'_>, coverage: Coverage) {
        let since = start_of_second(coverage.since_s);
        let is_lost = match coverage.origin {
            Some(origin) => origin == Origin::StateLost,
            None => self.summary.state_file.may_have_lost_counts(),
        };
        if is_lost {
            self.of_lost_start(limit, since);
        }
        let Some(span) = self.span(limit) else {
            // This rule has no periods, so no later export will report an interruption or a reset.
            // Its usage counts from the later of the two; a generation is the second of its reset.
            // spec: ord-3
            let restart_s = coverage.resumed_s.max(limit.state.generation.into());
            let since = since.max(start_of_second(restart_s));
            if since > self.period.since(limit, self.now) {
                self.counted_since = self.counted_since.max(Some(since));
            }
            return;
        };
        let rule = &limit.name;
        let replaced_at = start_of_second(coverage.replaced_s);
        // Another rule took this rule's place at some member from `replaced_s` to `resumed_s`, and
        // that time overlaps the period. A time of 0 means never.
        let is_interrupted = replaced_at > ClusterTime::ZERO
            && replaced_at < span.end
            && coverage.resumed_s >= span.start.as_secs();
        if is_interrupted && self.period == Period::Previous {
            let message = format!(
                "from {} on, some member counted under another rule in place of {rule}",
                text_of(replaced_at).unwrap_or_default()
            );
            self.add(GapReason::RuleChanged, None, message);
        }
        if since <= span.start {
            // Counting began in time. But until `overlap_s`, some member still had this rule's
            // predecessor, and counted under that. If it had it even after the period, it is taken
            // to differ on purpose.
            let overlap_until = start_of_second(coverage.overlap_s);
            if span.contains(&overlap_until) && self.period == Period::Previous {
                let message = format!(
                    "until {} or later, some member still counted under the rule that {rule} has \
                     replaced",
                    text_of(overlap_until).unwrap_or_default()
                );
                self.add(GapReason::RuleChanged, None, message);
            }
            return;
        }
        self.counted_since = self.counted_since.max(Some(since));
        if self.period == Period::Previous && coverage.origin == Some(Origin::RuleChanged) {
            let message = format!(
                "rule {rule} has been counted only since {}, in place of one with another name, \
                 key or window",
                text_of(since).unwrap_or_default()
            );
            self.add(GapReason::RuleChanged, None, message);
        }
    }

    /// The number of members, including this one.
    pub(super) fn members(&self) -> u64 {
        self.gossip.members.unwrap_or(1)
    }

    /// Adds the gap of counters that must belong to keys of a lookup, but to none that is known.
    pub(super) fn of_unlisted(&mut self, rule: &str, lookup: &str, counters: usize, hits: u64) {
        // A reset changes every key's hash and leaves such counters behind, and is already
        // reported.
        if self.has(GapReason::Reset) {
            return;
        }
        let message = format!(
            "rule {rule} has {hits} more hits, in {counters} of its counters that no key of \
             lookup {lookup} leads to; they are of keys that are missing from the list, or whose \
             entry has changed. Put those back by a reload, without removing others, and export \
             again"
        );
        self.add(GapReason::UnlistedKeys, None, message);
    }

    /// Adds the gap of usage without a row, under a list that has changed with the upgrade from an
    /// earlier release. spec: use-13
    pub(super) fn of_unseen_change(&mut self, rule: &str, hits: u64, lookup: &str, unseen_s: u64) {
        // Either of these gaps already accounts for usage without a row.
        if self.has(GapReason::Reset) || self.has(GapReason::UnlistedKeys) {
            return;
        }
        let message = format!(
            "until about {}, release 0.4 had a version of lookup {lookup} that no later release \
             has loaded. Rule {rule} has {hits} more hits, which may be of its keys. At a member \
             that serves no requests, load that version and then the present one by reloads",
            text_of(start_of_second(unseen_s)).unwrap_or_default()
        );
        self.add(GapReason::UnlistedKeys, None, message);
    }

    /// Adds the gap of usage without a row, after some member has had no room to record the key
    /// (the *name*) of a customer whom it counted.
    pub(super) fn of_lost_names(&mut self, rule: &str, hits: u64) {
        let message = format!(
            "a member had no room for the names of all its customers, and rule {rule} has {hits} \
             more hits, which may be of customers who have left"
        );
        self.add(GapReason::FormerKeys, None, message);
    }

    /// Adds the gap of a key whose earlier counters were not all searched.
    pub(super) fn of_many_changes(&mut self, rule: &str) {
        let message =
            format!("a key has changed too often to find all its counters of rule {rule}");
        self.add(GapReason::FormerKeys, None, message);
    }

    /// Adds the gap of a list whose next poll may bring keys that already have usage.
    pub(super) fn of_pending_poll(&mut self, name: &str, status: &Status) {
        let confirmed_at = start_of_second(status.confirmed_unix_s.unwrap_or(0));
        // A source that fails is reported by `of_source` instead.
        if status.error.is_none() && Some(confirmed_at) < self.end {
            let message = format!(
                "lookup {name} has not been polled since the period ended, and may lack new keys"
            );
            self.add(GapReason::CatchingUp, None, message);
        }
    }

    /// Whether this member has loaded counts from its state file.
    pub(super) fn has_loaded_state(&self) -> bool {
        self.summary.state_file.has_loaded()
    }

    /// Adds a gap for a rule without any usage, if this member began to count only after the
    /// period.
    pub(super) fn of_unused_rule(&mut self, limit: &Limit<'_>) {
        let span = self.span(limit);
        let (Some(span), Some((table, _))) = (span, limit.state.table) else {
            return;
        };
        if table.counting_since() >= span.end && !self.has(GapReason::NoState) {
            let message = format!(
                "this member started after the period, and knows no usage of rule {} in it",
                limit.name
            );
            self.add(GapReason::NoState, None, message);
        }
    }

    /// Adds the gaps of a lookup whose keys are listed from `since_s` on. Peers can withhold the
    /// text of a former customer's key; `withheld_s` is the last second in which such a key may
    /// have been counted, or 0.
    pub(super) fn of_lookup(&mut self, name: &str, withheld_s: u64, since_s: u64) {
        let mut lookups = self
            .gossip
            .exports
            .iter()
            .flat_map(|exports| &exports.former_keys);
        let departures = lookups.find(|former| former.lookup == name);
        let departed_s = departures.map(|former| former.unnamed_unix_s);
        if withheld_s.max(departed_s.unwrap_or(0)) >= since_s.max(1) {
            let message = format!(
                "keys have left lookup {name} that this member cannot name; ask one that has \
                 counted them, or was running when they left. Members with a counter secret share \
                 more keys, but setting one resets all counts, so export both periods first"
            );
            self.add(GapReason::FormerKeys, None, message);
        }
        self.of_versions(name);
    }

    /// Adds the gaps of peers that have other entries in a lookup.
    pub(super) fn of_versions(&mut self, name: &str) {
        let differences = self
            .gossip
            .lookup_differences
            .iter()
            .filter(|difference| difference.lookup == name);
        let peers = differences.map(|difference| difference.peer.clone());
        for peer in Vec::from_iter(peers) {
            let message = format!("lookup {name} has other entries at {peer}");
            self.add(GapReason::LookupDiffers, Some(&peer), message);
        }
    }

    /// Adds the gaps of the lists on which a rule's usage depends. Call `of_rule` for the page's
    /// rules first, since that finds the end of the period.
    pub(super) fn of_sources(&mut self, rules: &RuleTable, limit: &Limit<'_>) {
        let (Some(_), Ok(rule)) = (limit.rule, RuleIdx::try_from(limit.index)) else {
            return;
        };
        for attribute in inputs_of(rules, rule) {
            if let Some(list) = list_of(attribute).filter(|list| !list.has_networks) {
                self.of_source(&attribute.name, &list.status());
            }
        }
    }

    /// Adds the gap of a list that may have gained keys since its source was last read. Call
    /// `of_rule` for the page's rules first, since that finds the end of the period.
    pub(super) fn of_source(&mut self, name: &str, status: &Status) {
        let confirmed_at = start_of_second(status.confirmed_unix_s.unwrap_or(0));
        let covers_period = self.end.is_some_and(|end| confirmed_at >= end);
        // A list that was read after the period has every key of that period.
        if covers_period {
            return;
        }
        let mut unsettled = self
            .gossip
            .exports
            .iter()
            .flat_map(|exports| &exports.unsettled_lookups);
        if let Some(error) = &status.error {
            let message = format!("lookup {name} is stale, and may lack new keys: {error}");
            self.add(GapReason::LookupStale, None, message);
        } else if self.end.is_some() && unsettled.any(|lookup| lookup == name) {
            let message = format!(
                "a peer has another version of lookup {name}, which this member has not polled \
                 since the period ended"
            );
            self.add(GapReason::CatchingUp, None, message);
        }
    }

    /// Adds the gaps of this member itself. An outdated or missing status counts as loading.
    fn of_member(&mut self) {
        let gossip = &self.gossip;
        let is_outdated = gossip.age_ms > Some(STATUS_AGE_MS_MAX);
        let is_unknown = gossip.is_configured && (gossip.exports.is_none() || is_outdated);
        let is_loading = gossip
            .exports
            .as_ref()
            .is_some_and(|exports| exports.is_loading);
        let has_peers = gossip.peers.iter().any(|peer| peer.up);
        if self.summary.state == State::Starting || is_unknown || is_loading {
            self.add(GapReason::CatchingUp, None, LOADING.to_owned());
        }
        // A peer that is up replicates the counts that the file had.
        if self.summary.state_file.has_failed_to_load()
            && !has_peers
            && !self.has(GapReason::NoState)
        {
            let message = "this member could not load its state file; see its log".to_owned();
            self.add(GapReason::NoState, None, message);
        }
    }

    /// Adds a gap for each peer whose counts may not have arrived.
    fn of_peers(&mut self) {
        let Some(exports) = self.gossip.exports.take() else {
            return;
        };
        // A peer that was heard after the period had ended has delivered all of it.
        let needed_ms = self
            .end
            .map_or(u64::MAX, |end| (end + SETTLED_NS).as_millis());
        let before = self.found.len();
        for peer in &exports.peers_behind {
            let address = &peer.address;
            let (reason, text) = match peer.reason {
                Lag::EarlierRelease => (GapReason::EarlierRelease, "is older than release 0.5.0"),
                // The peer handed over all its counts before it stopped.
                _ if peer.has_stopped => continue,
                _ if peer.through_unix_ms >= needed_ms => continue,
                Lag::CatchingUp => (GapReason::CatchingUp, "is still sending its counts"),
                Lag::OtherSecret => (GapReason::OtherSecret, "has another counter secret"),
                Lag::Unreachable | Lag::Unknown => (GapReason::Unreachable, "does not answer"),
            };
            self.add(reason, Some(address), format!("member {address} {text}"));
        }
        // Even if no peer is to blame, the counts of all peers must have arrived up to that time.
        let through_ms = exports.through_unix_ms.unwrap_or(u64::MAX);
        if self.end.is_some() && through_ms < needed_ms && self.found.len() == before {
            let message = "the period has just ended, and its last hits are on their way";
            self.add(GapReason::CatchingUp, None, message.to_owned());
        }
    }

    /// The page without its rows, also with the gaps of the member and its peers.
    pub(super) fn finish(mut self) -> UsagePage {
        self.of_member();
        self.of_peers();
        UsagePage {
            counted_since: self.counted_since.and_then(text_of),
            ..UsagePage::new(self.found)
        }
    }
}
