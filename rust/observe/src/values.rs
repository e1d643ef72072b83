//! Counts verdicts for each value of an attribute, for `metric_values`. Clients can choose values,
//! so the table has a fixed size. It is shared atomic words, and no decision locks or allocates.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::ops::Range;
use std::sync::OnceLock;

use gabion_pipeline::stats::{RuleCounts, Said};
use gabion_pipeline::{Entry, Finding};
use gabion_rule::Rule;
use gabion_table::{Mem as _, RawMem};
use siphasher::sip::SipHasher13;

use crate::masking;
use crate::sampling::text::{FNV_START, Formatter, TEXT_BYTES, fnv1a};
use crate::words::{self, load_text, store_bytes};

/// By default, this many sets of values have series of their own, in all rules together.
pub const SERIES_DEFAULT: usize = 1_000;
/// The rows in which rules sum the values that have no row of their own.
const OVERFLOW_ROWS: usize = 1_024;
/// The most rows that a search visits.
const PROBES: usize = 16;

// The words of the header, which has the size of a row. `SEED` keys the hash, so that clients
// cannot choose values that collide. `SERIES` counts the rows of values that are in use.
const SEED: usize = 0;
const SERIES: usize = 1;

// The words of a row. `TAG` is the hash that finds the row. `RULE` is written last, so a row whose
// `RULE` is set has its text. `TEXT_HASH` keeps apart the labels that were cut short.
const TAG: usize = 0;
const RULE: usize = 1;
const TEXT_HASH: usize = 2;
const ALLOWED: usize = 3;
const DENIED: usize = 4;
const WOULD_DENY: usize = 5;
const NEAR_LIMIT: usize = 6;
const HITS: usize = 7;
const TEXT: usize = 8;
const TEXT_WORDS: usize = TEXT_BYTES / 8;
const ROW_WORDS: usize = (TEXT + TEXT_WORDS).next_multiple_of(8);

// The tag of a row in use is odd. A search ends at a row that was never used, but not at a freed
// row, since the value may be in a later row.
const NEVER_USED: u64 = 0;
const FREED: u64 = 2;

/// The row after the header, for the rules that find no overflow row.
const LAST_RESORT: usize = 1;
const OVERFLOW: Range<usize> = 2..2 + OVERFLOW_ROWS;

/// What one verdict adds to a series.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    said: Said,
    is_near_limit: bool,
    hits: u32,
}

impl Outcome {
    pub(crate) fn of(finding: Finding<'_>, is_withheld: bool) -> Self {
        Self {
            said: finding.said(),
            is_near_limit: finding.is_near_limit(),
            hits: finding.recorded_hits(is_withheld),
        }
    }
}

/// The values of a series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// `key=value,key=value`, which may be masked or cut short.
    pub text: String,
    /// A hash of the full text.
    pub hash: u64,
}

/// The counts of one rule for one set of values. Several series can have the same rule and label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Series {
    /// The rule's index; `None` for the sum of the rules that found no room.
    pub rule: Option<usize>,
    /// `None` for the sum of the values that found no room.
    pub label: Option<Label>,
    /// The verdicts.
    pub counts: RuleCounts,
}

/// The counts by value of one member. They outlive reloads.
///
/// A set of values claims a row at its first verdict, by linear probing, and keeps the row until a
/// reload removes its rule or changes the rule's `metric_values`. Values that find no row are
/// summed in an overflow row of their rule, so that no verdict is lost.
#[derive(Debug)]
pub struct ValueCounts {
    series_max: usize,
    /// Private memory is allocated for the first policy that needs it.
    memory: OnceLock<RawMem>,
}

/// Identifies a rule across reloads and processes. The result is odd, as the tag of a row must be.
fn rule_id(rule: &Rule) -> u64 {
    let mut hash = FNV_START;
    for part in [&rule.domain, &rule.name]
        .into_iter()
        .chain(&rule.metric_values)
    {
        hash = fnv1a(fnv1a(hash, part.as_bytes()), b"\0");
    }
    hash | 1
}

/// The index of each rule with `metric_values`, by its id.
fn rules_by_id(rules: &[Rule]) -> BTreeMap<u64, usize> {
    let all = rules.iter().enumerate();
    all.filter(|(_, rule)| !rule.metric_values.is_empty())
        .map(|(index, rule)| (rule_id(rule), index))
        .collect()
}

/// The rows of values. Twice as many as may be used keep the searches short.
const fn value_rows(series_max: usize) -> Range<usize> {
    OVERFLOW.end..OVERFLOW.end + 2 * series_max + PROBES
}

impl ValueCounts {
    /// The memory for `series_max` sets of values. Only the rows in use are written.
    pub const fn bytes(series_max: usize) -> usize {
        8 * ROW_WORDS * value_rows(series_max).end
    }

    /// Counts in the memory of this process.
    pub fn private(series_max: usize) -> Self {
        Self {
            series_max,
            memory: OnceLock::new(),
        }
    }

    /// Counts in [`ValueCounts::bytes`] of shared memory, which is zeroed or has earlier counts.
    pub fn shared(series_max: usize, memory: RawMem) -> Self {
        Self {
            series_max,
            memory: memory.into(),
        }
    }

    /// Makes room for the counts of `rules`. Call it before they decide a request.
    pub fn prepare(&self, rules: &[Rule]) {
        if rules.iter().all(|rule| rule.metric_values.is_empty()) {
            return;
        }
        let bytes = Self::bytes(self.series_max);
        let memory = self.memory.get_or_init(|| words::private(bytes));
        // This fails if an earlier policy has set the seed.
        let _ = memory.cas(SEED, 0, RandomState::new().hash_one(0) | 1);
    }

    /// The memory, if any policy has had `metric_values`.
    fn used_memory(&self) -> Option<&RawMem> {
        self.memory.get().filter(|memory| memory.load(SEED) != 0)
    }

    /// Frees the rows of all rules but `rules`.
    pub fn retain(&self, rules: &[Rule]) {
        let Some(memory) = self.used_memory() else {
            return;
        };
        let kept = rules_by_id(rules);
        let value_rows = value_rows(self.series_max);
        for index in OVERFLOW.start..value_rows.end {
            let row = Row::at(memory, index);
            let rule = row.load(RULE);
            if rule == 0 || kept.contains_key(&rule) {
                continue;
            }
            row.free();
            if value_rows.contains(&index) {
                release_series(memory);
            }
        }
    }

    /// Counts a verdict under the values that the rule names among the entries of its `key`.
    pub(crate) fn add(
        &self,
        rule: &Rule,
        key: &[Entry<'_>],
        outcome: Outcome,
        formatter: &Formatter,
    ) {
        let Some(memory) = self.memory.get() else {
            return;
        };
        let names = &rule.metric_values;
        let is_named = |(name, _): &Entry<'_>| names.iter().any(|named| named.as_bytes() == *name);
        let values = key.iter().copied().filter(is_named);
        let rule = rule_id(rule);
        let mut hasher = SipHasher13::new_with_keys(memory.load(SEED), rule);
        // The lengths keep `ab`, `c` apart from `a`, `bc`.
        for (name, value) in values.clone() {
            hasher.write_usize(name.len());
            hasher.write(name);
            hasher.write_usize(value.len());
            hasher.write(value);
        }
        let describe = |row: Row<'_>| {
            let (text, hash) = masking::label(formatter, values);
            store_bytes(memory, row.start + TEXT, TEXT_WORDS, text.as_bytes());
            row.store(TEXT_HASH, hash);
            row.store(RULE, rule);
        };
        let row = self.value_row(memory, hasher.finish() | 1, describe);
        row.unwrap_or_else(|| overflow_row(memory, rule))
            .add(outcome);
    }

    /// The row with this tag. `describe` fills in a new row. `None` if there is no room.
    fn value_row<'m>(
        &self,
        memory: &'m RawMem,
        tag: u64,
        describe: impl FnOnce(Row<'m>),
    ) -> Option<Row<'m>> {
        // A pass is repeated only if another thread has claimed one of the probed rows meanwhile.
        for _ in 0..PROBES {
            let vacancy = match search(memory, value_rows(self.series_max), tag)? {
                Found::Own(row) => return Some(row),
                Found::Vacant(vacancy) => vacancy,
            };
            if !reserve_series(memory, self.series_max) {
                return None;
            }
            if vacancy.claim(tag) {
                describe(vacancy.row);
                return Some(vacancy.row);
            }
            release_series(memory);
        }
        None
    }

    /// The series of `rules`. Each rule with `metric_values` has one without a label.
    pub fn series(&self, rules: &[Rule]) -> Vec<Series> {
        let indices = rules_by_id(rules);
        let mut all = Vec::from_iter(indices.values().map(|&index| Series {
            rule: Some(index),
            label: None,
            counts: RuleCounts::default(),
        }));
        let Some(memory) = self.used_memory() else {
            return all;
        };
        for index in OVERFLOW.start..value_rows(self.series_max).end {
            let row = Row::at(memory, index);
            if let Some(&rule) = indices.get(&row.load(RULE)) {
                all.push(Series {
                    rule: Some(rule),
                    label: (!OVERFLOW.contains(&index)).then(|| row.label()),
                    counts: row.counts(),
                });
            }
        }
        let counts = Row::at(memory, LAST_RESORT).counts();
        if counts != RuleCounts::default() {
            all.push(Series {
                rule: None,
                label: None,
                counts,
            });
        }
        all
    }
}

/// Counts one more row of values as used, unless `series_max` are.
fn reserve_series(memory: &RawMem, series_max: usize) -> bool {
    let mut used = memory.load(SERIES);
    while used < series_max as u64 {
        match memory.cas(SERIES, used, used + 1) {
            Ok(_) => return true,
            Err(newer) => used = newer,
        }
    }
    false
}

fn release_series(memory: &RawMem) {
    memory.fetch_add(SERIES, 1u64.wrapping_neg());
}

/// The row that sums a rule's values without rows of their own.
fn overflow_row(memory: &RawMem, rule: u64) -> Row<'_> {
    for _ in 0..PROBES {
        match search(memory, OVERFLOW, rule) {
            Some(Found::Own(row)) => return row,
            Some(Found::Vacant(vacancy)) => {
                if vacancy.claim(rule) {
                    vacancy.row.store(RULE, rule);
                    return vacancy.row;
                }
            }
            None => break,
        }
    }
    Row::at(memory, LAST_RESORT)
}

enum Found<'m> {
    Own(Row<'m>),
    Vacant(Vacancy<'m>),
}

/// A row that was unused when it was read.
struct Vacancy<'m> {
    row: Row<'m>,
    /// `NEVER_USED` or `FREED`.
    tag: u64,
}

impl Vacancy<'_> {
    /// Returns false if another thread was first.
    fn claim(&self, tag: u64) -> bool {
        let row = self.row;
        row.memory.cas(row.start + TAG, self.tag, tag).is_ok()
    }
}

/// The row among `rows` that has `tag`, or else the first row that could have it.
fn search(memory: &RawMem, rows: Range<usize>, tag: u64) -> Option<Found<'_>> {
    // The lowest bit of a tag is always set, so it says nothing about the position.
    let first = (tag >> 1) as usize % rows.len();
    let mut vacancy = None;
    for step in 0..PROBES {
        let row = Row::at(memory, rows.start + (first + step) % rows.len());
        let found = row.load(TAG);
        if found == tag {
            return Some(Found::Own(row));
        }
        if found == NEVER_USED || found == FREED {
            vacancy.get_or_insert(Vacancy { row, tag: found });
        }
        if found == NEVER_USED {
            break;
        }
    }
    vacancy.map(Found::Vacant)
}

#[derive(Clone, Copy)]
struct Row<'m> {
    memory: &'m RawMem,
    /// The index of its first word.
    start: usize,
}

impl<'m> Row<'m> {
    fn at(memory: &'m RawMem, index: usize) -> Self {
        let start = index * ROW_WORDS;
        Self { memory, start }
    }

    fn load(self, word: usize) -> u64 {
        self.memory.load(self.start + word)
    }

    fn store(self, word: usize, value: u64) {
        self.memory.swap(self.start + word, value);
    }

    fn add(self, outcome: Outcome) {
        let verdict = match outcome.said {
            Said::Allowed => ALLOWED,
            Said::Denied => DENIED,
            Said::WouldDeny => WOULD_DENY,
        };
        self.memory.fetch_add(self.start + verdict, 1);
        if outcome.is_near_limit && outcome.said == Said::Allowed {
            self.memory.fetch_add(self.start + NEAR_LIMIT, 1);
        }
        if outcome.said != Said::Denied {
            self.memory
                .fetch_add(self.start + HITS, outcome.hits.into());
        }
    }

    /// The tag changes last, so that the next owner finds the counts at 0. A decision that is still
    /// running under the old rule can leave its verdict to that owner, which a metric tolerates.
    fn free(self) {
        for word in RULE..TEXT {
            self.store(word, 0);
        }
        self.store(TAG, FREED);
    }

    fn label(self) -> Label {
        Label {
            text: load_text(self.memory, self.start + TEXT, TEXT_WORDS),
            hash: self.load(TEXT_HASH),
        }
    }

    fn counts(self) -> RuleCounts {
        RuleCounts {
            allowed: self.load(ALLOWED),
            denied: self.load(DENIED),
            would_deny: self.load(WOULD_DENY),
            near_limit: self.load(NEAR_LIMIT),
            hits: self.load(HITS),
            ..RuleCounts::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::policy::parse_limits;

    use super::*;

    const BY_USER: &str = "{name: a, domain: d, rate: 5r/s, metric_values: [user], \
                           descriptors: [{key: user}, {key: route}]}";

    fn rules(limits: &str) -> Vec<Rule> {
        let text = format!("limits: [{limits}]");
        parse_limits("test", &text).expect("good limits").rules
    }

    fn prepared(series_max: usize, rules: &[Rule]) -> ValueCounts {
        let values = ValueCounts::private(series_max);
        values.prepare(rules);
        values
    }

    /// Counts one admitted request for each of the first `users`.
    fn count(values: &ValueCounts, rule: &Rule, users: usize) {
        let outcome = Outcome {
            said: Said::Allowed,
            is_near_limit: false,
            hits: 1,
        };
        for user in 0..users {
            let user = format!("u{user}");
            let key: [Entry<'_>; 2] = [(b"user", user.as_bytes()), (b"route", b"r")];
            values.add(rule, &key, outcome, &Formatter::new(true));
        }
    }

    /// The admitted requests of each series with a label.
    fn labelled(values: &ValueCounts, rules: &[Rule]) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for series in values.series(rules) {
            if let Some(label) = series.label {
                let earlier = all.insert(label.text, series.counts.allowed);
                assert_eq!(earlier, None, "a value has one row");
            }
        }
        all
    }

    fn total(values: &ValueCounts, rules: &[Rule]) -> u64 {
        let all = values.series(rules);
        all.iter().map(|series| series.counts.allowed).sum()
    }

    #[test]
    fn values_have_counters_up_to_the_bound_and_the_rest_is_counted_together() {
        let rules = rules(BY_USER);
        let values = prepared(100, &rules);
        count(&values, &rules[0], 10);
        count(&values, &rules[0], 10_000);
        let labelled = labelled(&values, &rules);
        assert_eq!(labelled.len(), 100);
        assert_eq!(labelled["user=u7"], 2);
        assert_eq!(total(&values, &rules), 10_010, "nothing is lost");
    }

    #[test]
    fn a_policy_without_the_option_takes_no_memory() {
        let rules = rules(&BY_USER.replace("metric_values: [user],", ""));
        let values = prepared(100, &rules);
        assert!(values.memory.get().is_none());
        assert_eq!(values.series(&rules), []);
    }

    #[test]
    fn a_reload_keeps_the_counters_of_rules_that_stay_and_frees_the_others() {
        let before = rules(BY_USER);
        let values = prepared(10, &before);
        count(&values, &before[0], 3);
        let faster = rules(&BY_USER.replace("5r/s", "9r/s"));
        values.retain(&faster);
        count(&values, &faster[0], 4);
        let counts = Vec::from_iter(labelled(&values, &faster).into_values());
        assert_eq!(counts, [2, 2, 2, 1]);

        let wider = rules(&BY_USER.replace("[user]", "[user, route]"));
        values.retain(&wider);
        assert_eq!(total(&values, &before), 0, "the old counts are gone");
        count(&values, &wider[0], 10);
        assert_eq!(labelled(&values, &wider).len(), 10, "their rows are free");
        assert_eq!(total(&values, &wider), 10);
    }

    #[test]
    fn more_rules_than_overflow_rows_lose_no_verdict() {
        let rule = rules(BY_USER).remove(0);
        let rules = Vec::from_iter((0..2 * OVERFLOW_ROWS).map(|number| Rule {
            name: format!("r{number}"),
            ..rule.clone()
        }));
        let values = prepared(0, &rules);
        for rule in &rules {
            count(&values, rule, 1);
        }
        assert_eq!(total(&values, &rules), rules.len() as u64);
    }

    #[test]
    fn threads_that_meet_a_value_at_once_share_its_counter() {
        let rules = rules(BY_USER);
        let values = prepared(64, &rules);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..500 {
                        count(&values, &rules[0], 20);
                    }
                });
            }
        });
        let counts = Vec::from_iter(labelled(&values, &rules).into_values());
        assert_eq!(counts, [2_000; 20]);
        assert_eq!(values.used_memory().unwrap().load(SERIES), 20);
    }
}
