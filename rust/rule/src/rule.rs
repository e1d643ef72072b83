//! A validated rule, its parts and its one-line description.
//!
//! A rule says which requests it counts, how many it admits, and what happens to the excess.
//!
//! A [`Rule`] made by [`crate::RuleConfig::build`] has been validated on its own. Conflicts between
//! rules are checked when their table is built.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::address_keys::AddressForm;
pub use crate::algorithm::{Algorithm, Sliding};
use crate::bindings::STATUS;
use crate::calendar::Calendar;
use crate::condition::{Alternative, Clause, Shown};
use crate::config::TiersConfig;
use crate::control::Switch;
use crate::denial::Denial;
use crate::duration::DurationText;
use crate::error::Place;
use crate::limits::DEFAULT_ERROR_BUDGET_PPM;
use crate::log_line::LogLine;
use crate::notify::Thresholds;
use crate::overdraft::Overdraft;
use crate::pace::Pace;
use crate::price::{self, Price};
use crate::queue::{self, Queue};
use crate::rate::Rate;
use crate::reference::entry::Entry;
use crate::scalar::quoted_if_needed;
use crate::tier::{ChargeAfter, Tier, Tiers};

/// What a rule does with its verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum Mode {
    /// Count and deny.
    #[default]
    Enforce,
    /// Count and report the verdict, but never deny.
    DryRun,
    /// Neither count nor deny: the rule matches nothing.
    Disabled,
    /// Deny whatever matches, count nothing.
    DenyAll,
    /// Admit whatever matches and count nothing.
    ///
    /// With `match: all` or `match: path`, the descriptor is also exempt from every rule that
    /// matches all the values that this rule does. Narrower rules still apply. For example, an
    /// unlimited `user=admin` is exempt from a limit on `user`. If the rule has a flag, it exempts
    /// only the keys that pass its flag test.
    ///
    /// With `match: request`, the rule exempts a request only through `replaces` and `last`, and
    /// never appears in response headers.
    // defines: rule-20, pol-19
    Unlimited,
}

/// The mode keyword for a dry run whose verdicts are reported in response metadata.
const QUOTA: &str = "quota";

impl Mode {
    /// The configuration keyword.
    pub fn word(self) -> &'static str {
        match self {
            Mode::Enforce => "enforce",
            Mode::DryRun => "dry_run",
            Mode::Disabled => "disabled",
            Mode::DenyAll => "deny",
            Mode::Unlimited => "unlimited",
        }
    }

    /// Whether the rule holds counters.
    pub fn counts(self) -> bool {
        matches!(self, Mode::Enforce | Mode::DryRun)
    }
}

/// How a rule is matched against descriptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Matching {
    /// The rule matches a descriptor of its domain that has the same keys, in any
    /// order, if every value matches. Every rule that matches applies, in configuration order, with
    /// no cap on their number or on the length of a value. A disabled rule never matches.
    ///
    /// The cost is one ordered lookup for each combination of exact, any and prefix lengths over
    /// the same keys, however many rules there are. More than 256 combinations are a configuration
    /// error.
    // defines: rule-10
    #[default]
    All,
    /// The entries must also be in the rule's order. Of a domain's path rules, only the first that
    /// matches applies, so rules listed from most to least specific give each descriptor one limit.
    /// Rules with [`Matching::All`] apply as well.
    ///
    /// The first match wins whatever its mode, so a dry run beside an enforced path rule needs
    /// `match: all`.
    // defines: rule-19
    Path,
    /// The rule picks its key from a request's attributes. Every rule that applies is evaluated.
    ///
    /// It names 0 to 32 attributes in `descriptors` and ignores the rest. With none, it has a
    /// single counter. It applies only if each of them is present and matches its pattern. The
    /// values are hashed like a descriptor's, so a rule that matches descriptors and has the same
    /// identity has the same counters.
    // spec: pol-3
    Request,
}

impl Matching {
    /// The configuration keyword.
    pub fn word(self) -> &'static str {
        match self {
            Matching::All => "all",
            Matching::Path => "path",
            Matching::Request => "request",
        }
    }
}

/// A pattern for one value of a descriptor.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ValuePattern {
    /// These bytes and no others.
    Exact(Vec<u8>),
    /// Anything; each value has its own counter, unless the entry is `shared`.
    Any,
    /// Anything that starts with these bytes; each value has its own counter, unless the entry is
    /// `shared`.
    Prefix(Vec<u8>),
}

impl ValuePattern {
    /// Parses a pattern: `*` matches anything, `abc*` is a prefix, and other text is exact.
    ///
    /// Only a trailing star is a wildcard. A literal trailing star is written `\*`, and literal
    /// backslashes directly before a trailing star are doubled: `a\\*` is the prefix `a\`. The
    /// empty text matches only the empty value. Values are bytes, and need not be UTF-8.
    // defines: rule-9
    pub fn parse(text: &[u8]) -> ValuePattern {
        let Some(body) = text.strip_suffix(b"*") else {
            return ValuePattern::Exact(text.to_vec());
        };
        let slashes = body.iter().rev().take_while(|b| **b == b'\\').count();
        let mut value = body[..body.len() - slashes].to_vec();
        value.extend(std::iter::repeat_n(b'\\', slashes / 2));
        // Each pair of backslashes stands for one, and an odd one escapes the star.
        if slashes % 2 == 1 {
            value.push(b'*');
            ValuePattern::Exact(value)
        } else if value.is_empty() {
            ValuePattern::Any
        } else {
            ValuePattern::Prefix(value)
        }
    }

    /// The text that parses to this pattern.
    pub fn text(&self) -> Vec<u8> {
        match self {
            ValuePattern::Any => b"*".to_vec(),
            ValuePattern::Prefix(prefix) => {
                let mut out = double_trailing_backslashes(prefix);
                out.push(b'*');
                out
            }
            ValuePattern::Exact(value) => match value.strip_suffix(b"*") {
                Some(body) => {
                    let mut out = double_trailing_backslashes(body);
                    out.extend_from_slice(b"\\*");
                    out
                }
                None => value.clone(),
            },
        }
    }

    /// Whether a value matches.
    pub fn matches(&self, value: &[u8]) -> bool {
        match self {
            ValuePattern::Exact(exact) => exact == value,
            ValuePattern::Any => true,
            ValuePattern::Prefix(prefix) => value.starts_with(prefix),
        }
    }
}

fn double_trailing_backslashes(body: &[u8]) -> Vec<u8> {
    let slashes = body.iter().rev().take_while(|b| **b == b'\\').count();
    let mut out = body.to_vec();
    out.extend(std::iter::repeat_n(b'\\', slashes));
    out
}

/// One entry of a rule's descriptor.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DescriptorPattern {
    /// Key, compared byte by byte.
    pub key: Vec<u8>,
    /// What the value must look like.
    pub value: ValuePattern,
    /// Whether all matching values share one counter. Has no effect on an exact value.
    pub shared: bool,
    /// The substitute for an absent value, with [`Matching::Request`].
    pub fallback: Option<Fallback>,
}

/// The value under which a request is counted when its own is absent or not in a known set.
///
/// With `known` (at most 4,096 values), every value that a client invents shares the fallback's
/// counter. A fallback requires `match: request`, and excludes a `value` pattern on the same entry.
// defines: pol-6
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Fallback {
    /// The substitute value.
    pub value: Vec<u8>,
    /// The known values, sorted. If empty, every value is accepted.
    pub known: Vec<Vec<u8>>,
}

impl Fallback {
    /// Returns `value` if it is known, and the fallback value otherwise. Does not allocate.
    pub fn known_or_own<'v>(&'v self, value: &'v [u8]) -> &'v [u8] {
        if self.known.is_empty()
            || self
                .known
                .binary_search_by(|k| k.as_slice().cmp(value))
                .is_ok()
        {
            value
        } else {
            &self.value
        }
    }
}

impl DescriptorPattern {
    /// Parses a pattern. Without a value it matches any.
    pub fn new(key: impl Into<Vec<u8>>, value: Option<&[u8]>) -> Self {
        DescriptorPattern {
            key: key.into(),
            value: value.map_or(ValuePattern::Any, ValuePattern::parse),
            shared: false,
            fallback: None,
        }
    }
}

/// One rule: what is counted, how much is admitted, and what happens to the excess.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Name that headers, metrics and logs use; unique in its domain.
    pub name: String,
    /// Namespace of the rule; a request names its domain.
    pub domain: String,
    /// The name of the rule's counters, by which `replaces` and resets refer to the rule. It is the
    /// rule's name by default, and several rules can share it.
    pub limiter: String,
    /// What is counted, as written.
    pub descriptors: Vec<DescriptorPattern>,
    /// How the rule is matched.
    pub matching: Matching,
    /// Whether the author has left `match` out. The rule then has [`Matching::All`], which an
    /// adapter that is given requests changes with [`Rule::apply_to_requests`].
    pub is_match_implied: bool,
    /// How the adapter passes an address in each of `descriptors`. It may be empty, which stands
    /// for [`AddressForm::Text`] in all.
    pub address_forms: Vec<AddressForm>,
    /// Limiters of this domain whose rules are skipped for a request to which this rule applies. A
    /// dry run displaces only other dry runs, unless it comes from an envoyproxy/ratelimit file.
    pub replaces: Vec<String>,
    /// The rate as written; `1r/s` if the mode needs none and none was written.
    pub rate: Rate,
    /// The algorithm and its limit.
    pub algorithm: Algorithm,
    /// Set if the window follows a time zone or a customer's date.
    pub calendar: Option<Box<Calendar>>,
    /// What happens with the verdict.
    pub mode: Mode,
    /// Set by `mode: quota`, which is a [`Mode::DryRun`] whose violations are also listed in the
    /// response metadata. It has the identity and the digest of a dry run, and nginx treats it as
    /// one.
    pub quota: bool,
    /// Keys of the descriptor whose values vary and are not shared. Each combination of their
    /// values gets a metric series of its own, up to a cap. nginx has no such series. Part of
    /// neither identity nor digest.
    // defines: rule-32
    pub metric_values: Vec<String>,
    /// How the members share the limit.
    pub pace: Pace,
    /// Whether the author has left `pace` out, so that it follows from the size of the limit.
    pub is_pace_implied: bool,
    /// A cap on the number of counters the rule may hold.
    pub cardinality: Option<u32>,
    /// The part of the limit, in parts per million, that members may hold back as unreplicated
    /// hits. A smaller budget is more accurate, and needs more traffic between members.
    /// `None` takes the member's default.
    pub error_budget: Option<u32>,
    /// The flag that turns the rule on or off. Not part of the identity, because it does
    /// not change what is counted.
    pub switch: Option<Switch>,
    /// The rule applies only if one of these holds; always when there are none.
    pub only_if: Vec<Alternative>,
    /// The rule does not apply if one of these holds.
    pub except_if: Vec<Alternative>,
    /// Different limits, selected by the value of an attribute.
    pub tiers: Option<Tiers>,
    /// When the rule applies and is not replaced, later ones of its domain do not. A dry run stops
    /// only other dry runs, unless it comes from an envoyproxy/ratelimit file.
    pub last: bool,
    /// Set if hits are charged once the response is known.
    pub charge: Option<ChargeAfter>,
    /// Whether a request's hits are an estimate, which is held until its real cost is known.
    pub reserve: bool,
    /// The hits that a request reserves when it arrives.
    pub estimate: Option<Price>,
    /// The hits that a request is finally charged.
    pub cost: Option<Price>,
    /// How long gabiond keeps a slot or a reservation that is not released.
    pub expiry_ns: Option<u64>,
    /// Whether a cost that crosses the limit is recorded.
    pub overdraft: Overdraft,
    /// How many excess requests of a token bucket are served before the rest are delayed.
    pub delay: Option<u32>,
    /// How requests wait for a slot or for quota instead of being denied.
    pub queue: Option<Queue>,
    /// The attribute whose values the queue serves in turn. An nginx directive has a template
    /// here. Set only together with `queue`.
    pub queue_fair_by: Option<String>,
    /// How long a key that exceeds the limit is banned.
    pub ban_seconds: Option<u32>,
    /// How many denials start a ban. With `None`, the first denial does.
    pub ban_after: Option<u32>,
    /// The percentages of the limit at which an event is reported.
    pub notify: Option<Thresholds>,
    /// Set if the rule is matched as in envoyproxy/ratelimit, as a node of its descriptor tree.
    pub reference: Option<Entry>,
    /// A JSON object for the dynamic metadata of requests that are within the limit.
    pub metadata: Option<String>,
    /// The response to a denied client. Part of neither identity nor digest.
    pub denial: Option<Denial>,
    /// How denials are logged. Part of neither identity nor digest.
    pub log: Option<LogLine>,
    /// Where the rule was written, for messages. Part of neither identity nor digest.
    pub place: Option<Place>,
}

impl Rule {
    /// The configuration keyword for the rule's mode, which may be `quota`.
    pub fn mode_word(&self) -> &'static str {
        if self.quota { QUOTA } else { self.mode.word() }
    }

    /// The error budget in parts per million, which is 1% unless the rule or the member sets one.
    pub fn error_budget_ppm(&self) -> u32 {
        self.error_budget.unwrap_or(DEFAULT_ERROR_BUDGET_PPM)
    }

    /// Gives the rule the member's default error budget, unless it sets its own.
    // spec: rule-7
    pub fn inherit_error_budget(&mut self, ppm: u32) {
        self.error_budget.get_or_insert(ppm);
    }

    /// Whether a request asks its key's *owner* for quota before it is admitted, in adapters that
    /// can wait.
    ///
    /// The owner is the one member that grants a key's quota, which makes the limit exact across
    /// the cluster. It is asked under an enforced rule with `pace: exact` or a queue for a rate.
    // spec: exa-1
    pub fn asks_owner(&self) -> bool {
        let is_exact = self.pace == Pace::Exact || queue::is_for_rate(self);
        is_exact && self.mode == Mode::Enforce
    }

    /// The queue that the rule's author has written, as opposed to an implied one.
    pub fn stated_queue(&self) -> Option<Queue> {
        self.queue.filter(|queue| !queue.is_implied)
    }

    /// Makes a rule without `match` pick its key from a request's attributes, with the same
    /// counters and digest. A rule that can only be meant for descriptors stays as it is: one that
    /// repeats a key, requires an empty value, or counts by `status`, which marks a response.
    pub fn apply_to_requests(&mut self) {
        let sorted = self.sorted_descriptors();
        let repeats_key = sorted.array_windows().any(|[a, b]| a.key == b.key);
        let needs_descriptor = |part: &&DescriptorPattern| {
            part.key == STATUS.as_bytes() || part.value == ValuePattern::Exact(Vec::new())
        };
        if self.is_match_implied && !repeats_key && !sorted.iter().any(needs_descriptor) {
            self.matching = Matching::Request;
        }
    }

    /// The `match` that the author has written, or else `all`.
    pub(crate) fn written_matching(&self) -> Matching {
        if self.is_match_implied {
            Matching::All
        } else {
            self.matching
        }
    }

    /// The time over which the rule remembers a hit: its window, or the longer of a token bucket's
    /// period and the time that it takes to fill. It is 0 under `concurrency`.
    pub fn memory_ns(&self) -> u64 {
        match self.algorithm.burst() {
            _ if self.is_concurrency() => 0,
            Some(_) => self.algorithm.period_ns().max(self.period_ns()),
            None => self.algorithm.period_ns(),
        }
    }

    /// Whether the rule gives its hits back if a later limiter rejects the request. A limit of less
    /// than an hour does not, since it recovers soon and is there to count floods.
    pub fn charges_only_served(&self) -> bool {
        const HOUR_NS: u64 = 3_600 * 1_000_000_000;
        self.mode == Mode::Enforce && self.memory_ns() >= HOUR_NS && !self.overdraft.is_stated()
    }

    /// Whether the rule has `estimate` or `cost`.
    #[inline]
    pub fn has_price(&self) -> bool {
        self.estimate.is_some() || self.cost.is_some()
    }

    /// The smallest limit above 0 among the rule and its tiers; 1 with `limit_from`.
    pub fn limit_min(&self) -> u32 {
        let smallest = self
            .all_tiers()
            .map(|tier| tier.limit)
            .filter(|limit| *limit > 0)
            .fold(self.algorithm.limit(), u32::min);
        if self.limit_from().is_some() {
            // Such a limit comes with the request, and can be as low as 1.
            smallest.min(1)
        } else {
            smallest
        }
    }

    /// The attributes that choose a request's periods.
    pub fn calendar_attributes(&self) -> impl Iterator<Item = &[u8]> {
        let calendar = self.calendar.iter();
        calendar.flat_map(|calendar| calendar.attributes())
    }

    /// The attribute whose value is a request's limit.
    pub(crate) fn limit_from(&self) -> Option<&[u8]> {
        self.tiers.as_ref()?.limit_from()
    }

    /// The rule's tiers, sorted by value. Empty if the rule has none.
    #[inline]
    pub(crate) fn all_tiers(&self) -> std::slice::Iter<'_, Tier> {
        self.tiers.as_ref().map_or(&[][..], Tiers::all).iter()
    }

    /// The flag test inside `charge`, which decides whether the charge waits for the response.
    #[inline]
    pub(crate) fn charge_switch(&self) -> Option<&Switch> {
        self.charge.as_ref()?.switch.as_ref()
    }

    /// Every clause of `only_if`, and then of `except_if`.
    pub(crate) fn clauses(&self) -> impl Iterator<Item = &Clause> {
        let alternatives = self.only_if.iter().chain(&self.except_if);
        alternatives.flat_map(|alternative| &alternative.clauses)
    }

    /// The entries of the rule's descriptor in canonical order, which is a stable sort by key.
    pub(crate) fn sorted_descriptors(&self) -> Vec<&DescriptorPattern> {
        let mut sorted = Vec::from_iter(&self.descriptors);
        sorted.sort_by(|a, b| a.key.cmp(&b.key));
        sorted
    }

    /// Whether the rule has no conditions, flag, tiers or calendar.
    pub(crate) fn is_plain(&self) -> bool {
        let unconditional = self.only_if.is_empty() && self.except_if.is_empty();
        unconditional && self.switch.is_none() && self.tiers.is_none() && self.calendar.is_none()
    }

    /// A one-line summary for people. It omits some settings, such as `log`, and cannot be parsed.
    pub fn describe(&self) -> String {
        self.to_string()
    }

    /// Writes the settings that most rules do not have.
    fn fmt_optional(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.only_if.is_empty() {
            write!(f, " only_if({})", Shown(&self.only_if))?;
        }
        if !self.except_if.is_empty() {
            write!(f, " except_if({})", Shown(&self.except_if))?;
        }
        // `limit_from` is stored with the tiers, but is shown on its own.
        if let Some(tiers) = self
            .tiers
            .as_ref()
            .and_then(|tiers| TiersConfig::of(tiers, self))
        {
            write!(f, " tiers({}:", tiers.by)?;
            for (value, rate) in &tiers.rates.0 {
                write!(f, " {value}={rate}")?;
            }
            f.write_str(")")?;
        }
        if let Some(name) = self.limit_from() {
            write!(f, " limit_from={}", String::from_utf8_lossy(name))?;
        }
        if let Some(switch) = &self.switch {
            write!(f, " {}={}", switch.word(), switch.flag.name)?;
        }
        if let Some(charge) = &self.charge {
            f.write_str(" charge=response")?;
            let texts: Vec<String> = charge
                .statuses
                .iter()
                .map(|pattern| String::from_utf8_lossy(&pattern.text()).into_owned())
                .collect();
            if !texts.is_empty() {
                write!(f, "({})", texts.join("|"))?;
            }
            if let Some(switch) = &charge.switch {
                write!(f, " {}={}", switch.word(), switch.flag.name)?;
            }
        }
        if self.last {
            f.write_str(" last")?;
        }
        if let Some(denial) = &self.denial {
            if let Some(status) = denial.status {
                write!(f, " status={status}")?;
            }
            if let Some(body) = &denial.body {
                write!(f, " raw_body={} bytes", body.len())?;
            }
            if !denial.headers.is_empty() {
                write!(f, " raw_headers={}", denial.headers.len())?;
            }
        }
        Ok(())
    }

    /// Writes the options that say how a request waits, is charged and is reported.
    ///
    /// `overdraft: reference` and a bare `reference: tree` are left out. They only say that the
    /// rule was converted from an envoyproxy/ratelimit file.
    fn fmt_handling(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(queue) = self.stated_queue() {
            let timeout = DurationText(queue.timeout_ns);
            write!(f, " queue={} queue_timeout={timeout}", queue.size)?;
        }
        if let Some(name) = &self.queue_fair_by {
            write!(f, " queue_fair_by={}", quoted_if_needed(name))?;
        }
        if self.reserve {
            f.write_str(" reserve")?;
        }
        if let Some(expiry_ns) = self.expiry_ns {
            write!(f, " expiry={}", DurationText(expiry_ns))?;
        }
        if let Some(delay) = self.delay {
            write!(f, " delay={delay}")?;
        }
        if let Some(ban_ns) = self.ban_ns() {
            write!(f, " ban={}", DurationText(ban_ns))?;
        }
        if let Some(denials) = self.ban_after {
            write!(f, " ban_after={denials}")?;
        }
        if let Some(thresholds) = self.notify {
            write!(f, " notify=\"{thresholds}\"")?;
        }
        if self.overdraft == Overdraft::On {
            f.write_str(" overdraft")?;
        }
        if let Some(entry) = self.reference
            && entry != Entry::default()
        {
            write!(f, " reference={}", quoted_if_needed(&entry.to_string()))?;
        }
        if let Some(metadata) = &self.metadata {
            write!(f, " metadata={}", quoted_if_needed(metadata))?;
        }
        for (kind, price) in price::all(self) {
            write!(f, " {}={price}", kind.key())?;
        }
        Ok(())
    }

    /// The length of a ban.
    pub(crate) fn ban_ns(&self) -> Option<u64> {
        Some(u64::from(self.ban_seconds?) * 1_000_000_000)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} domain={}", self.name, self.domain)?;
        if self.limiter != self.name {
            write!(f, " limiter={}", self.limiter)?;
        }
        f.write_str(" [")?;
        for (position, entry) in self.descriptors.iter().enumerate() {
            let comma = if position == 0 { "" } else { ", " };
            let key = String::from_utf8_lossy(&entry.key);
            write!(
                f,
                "{comma}{key}={}{}",
                String::from_utf8_lossy(&entry.value.text()),
                if entry.shared { " (shared)" } else { "" }
            )?;
            if let Some(fallback) = &entry.fallback {
                write!(f, " or {}", String::from_utf8_lossy(&fallback.value))?;
            }
        }
        f.write_str("]")?;
        // `deny` and `unlimited` do not use their rate, so it is not shown.
        if self.is_concurrency() {
            write!(f, " concurrency={}", self.algorithm.limit())?;
        } else if !matches!(self.mode, Mode::DenyAll | Mode::Unlimited) {
            write!(f, " rate={}", self.rate_text())?;
            match &self.calendar {
                Some(calendar) => write!(f, " window={calendar} (limit {})", self.full_limit())?,
                None => self.algorithm.write_settings(f, self.full_limit())?,
            }
        }
        if let Some(cardinality) = self.cardinality {
            write!(f, " cardinality={cardinality}")?;
        }
        write!(f, " mode={}", self.mode_word())?;
        if self.mode.counts() {
            write!(f, " pace={}", self.effective_pace().word())?;
        }
        if let Some(members) = self.pace.members() {
            write!(f, " members={members}")?;
        }
        if self.written_matching() != Matching::All {
            write!(f, " match={}", self.matching.word())?;
        }
        if !self.replaces.is_empty() {
            write!(f, " replaces={}", self.replaces.join(","))?;
        }
        if self.error_budget_ppm() != DEFAULT_ERROR_BUDGET_PPM {
            write!(f, " error_budget={}ppm", self.error_budget_ppm())?;
        }
        if !self.metric_values.is_empty() {
            write!(f, " metric_values={}", self.metric_values.join(","))?;
        }
        self.fmt_optional(f)?;
        self.fmt_handling(f)
    }
}
