//! The option `queue`, under which a request waits for a slot or for quota instead of being denied.
//!
//! The waiting itself happens in other crates. This module validates the option, ranks a request's
//! queues so that every member takes them in the same order, and finds a request's [`Tenant`]. For
//! example, a rule for a vendor's API has one counter for all customers, and `fair_by: customer`
//! keeps one busy customer from starving the others.

use crate::address_keys::AddressForm;
use crate::attributes::value::Values;
use crate::bindings::UNBOUND;
use crate::duration::shorten;
use crate::error::RuleError;
use crate::identity::CounterIdentity;
use crate::key::KeyHasher;
use crate::limits::IN_FLIGHT_NS;
use crate::rate::Rate;
use crate::rule::{DescriptorPattern, Matching, Mode, Rule, ValuePattern};
use crate::table::{RuleIdx, RuleTable};

/// The largest `size`. It leaves room for other keys among all the waiters of a member.
pub(crate) const SIZE_MAX: u32 = 10_000;
pub(crate) const TIMEOUT_DEFAULT_NS: u64 = 60_000_000_000;
/// The longest `timeout`.
pub const TIMEOUT_MAX_NS: u64 = 3_600_000_000_000;

/// How requests wait for a slot or for quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Queue {
    /// The most requests that wait for one key at one member.
    pub size: u32,
    /// The longest wait.
    pub timeout_ns: u64,
    /// Set for the queue that a rule with `charge` has because it is exact by default. A request
    /// waits in it only for the statuses of parallel attempts, and never for quota to accrue.
    pub is_implied: bool,
}

impl Queue {
    /// It is as long as a queue can be, because a request in it may well be a correct login.
    pub(crate) const IMPLIED: Queue = Queue {
        size: SIZE_MAX,
        timeout_ns: TIMEOUT_DEFAULT_NS,
        is_implied: true,
    };
}

/// A number by which a request sorts its queues of one kind (rates, or slots). The lowest comes
/// first.
///
/// A request can be subject to several queues. While it waits in one, it keeps what the earlier
/// queues have granted, which is called its *turn*. A client's own limit must therefore come before
/// a limit that it shares, or its waiting requests would tie up capacity that other clients could
/// use. The number has three fields, from the most significant:
///
/// 1. Bit 63 is set if the rule is known to be shared: its tenants are the keys of another queue,
///    or its key is a constant.
/// 2. Bits 4 to 62 hold the least rate that any of its keys can have. Several rates can share one
///    key among the same tenants, such as a vendor's calls and tokens, and all of them then count
///    as the least.
/// 3. Bits 0 to 3 count the rates of that group with a larger limit. The largest comes first, since
///    a turn that is kept uses up the least of it.
///
/// For example, an unshared rule of 5 slots has the rank 5 * 16 = 80.
///
/// `template` gives the nginx text, such as `$remote_addr`, that produces the entry at one position
/// of a rule's descriptor. A text without a variable is a constant.
// spec: que-5
pub fn rank<'t>(
    table: &RuleTable,
    index: RuleIdx,
    template: impl Fn(RuleIdx, usize) -> Option<&'t str>,
) -> u64 {
    const SHARED: u64 = 1 << 63;
    const POSITIONS: u64 = 16;
    let Some(rule) = table.rule(index) else {
        return 0;
    };
    let mut least = least_daily(rule);
    let is_constant = |(position, part): (usize, &DescriptorPattern)| {
        part.value == ValuePattern::Any
            && template(index, position).is_some_and(|text| !text.contains('$'))
    };
    let mut is_shared =
        !rule.descriptors.is_empty() && rule.descriptors.iter().enumerate().all(is_constant);
    let mut larger = 0;
    if let Some(tenants) = &rule.queue_fair_by {
        // In nginx `fair_by` is a variable, and a descriptor's key defaults to its variable's name
        // without the `$`.
        let key = tenants.trim_start_matches('$').as_bytes();
        for (other_index, other) in (0..=RuleIdx::MAX).zip(table.rules()) {
            if other.domain != rule.domain || other.stated_queue().is_none() {
                continue;
            }
            // If the other queue is keyed by this rule's tenant, the other is the client's own
            // limit, and this rule is shared.
            let mut parts = other.descriptors.iter().enumerate();
            is_shared |= parts.any(|(position, part)| {
                part.key == key || template(other_index, position) == Some(tenants)
            });
            // Rates with the same key and the same tenants form one group, as described above.
            let are_rates = !rule.is_concurrency() && !other.is_concurrency();
            if are_rates
                && other.queue_fair_by.as_ref() == Some(tenants)
                && other.descriptors == rule.descriptors
            {
                least = least.min(least_daily(other));
                larger += u64::from(other.algorithm.limit() > rule.algorithm.limit());
            }
        }
    }
    u64::from(is_shared) * SHARED
        + least.min(SHARED / POSITIONS - 1) * POSITIONS
        + larger.min(POSITIONS - 1)
}

/// The lowest limit that any key of a rule can have, in a unit that makes rules comparable: slots,
/// or thousandths of a hit a day. `1r/s` gives 86,400,000. `limit_from` can give any limit, so it
/// counts as 0.
fn least_daily(rule: &Rule) -> u64 {
    const DAY_NS: u128 = 86_400_000_000_000;
    if rule.limit_from().is_some() {
        return 0;
    }
    let daily = |rate: Rate| match rule.algorithm.window_ns() {
        // This window length marks a `concurrency` rule, whose hits are its slots.
        Some(IN_FLIGHT_NS) => u128::from(rate.hits),
        _ => u128::from(rate.hits).saturating_mul(DAY_NS * 1_000) / u128::from(rate.per_ns.max(1)),
    };
    // Tiers of 0 and `unlimited` are left out.
    let tiers = rule.all_tiers().filter(|tier| tier.is_finite());
    let rates = tiers.map(|tier| tier.rate);
    let least = rates.map(daily).fold(daily(rule.rate), u128::min);
    least.try_into().unwrap_or(u64::MAX)
}

/// The group that a waiting request belongs to, as a hash of its value of `fair_by`. A queue serves
/// the tenants in turn.
// spec: que-12
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenant(u32);

impl Tenant {
    /// The length of the hash.
    pub const BITS: u32 = 26;
    /// The tenant of all requests without a value.
    pub const NONE: Tenant = Tenant(0);

    /// The tenant with this value. All members that share counters agree on it.
    pub fn of(hasher: &KeyHasher, value: &[u8]) -> Tenant {
        if value.is_empty() {
            return Tenant::NONE;
        }
        let network = AddressForm::Text.counted(value);
        let value = network.as_deref().unwrap_or(value);
        // The identity is a constant, so that a value is the same tenant under every rule.
        let key = hasher.key(&CounterIdentity([0; 16]), &[(b"tenant", value)], 0);
        Tenant::from_bits(key.a)
    }

    /// The tenant of a request under a rule.
    pub fn of_request(
        table: &RuleTable,
        hasher: &KeyHasher,
        rule: RuleIdx,
        values: &impl Values,
    ) -> Tenant {
        let Some(name) = table.fair_by(rule) else {
            return Tenant::NONE;
        };
        let bindings = table.step(rule).and_then(|step| step.bindings.as_ref());
        // A rule without resolved references (`bindings`) finds the attribute by its name.
        let attribute = bindings.map_or(UNBOUND, |bindings| bindings.fair_by);
        let value = values.value(name.as_bytes(), attribute).value();
        Tenant::of(hasher, value.unwrap_or_default())
    }

    /// Takes the lowest [`Tenant::BITS`].
    pub fn from_bits(bits: u64) -> Tenant {
        Tenant(u32::try_from(bits % (1 << Tenant::BITS)).unwrap_or(0))
    }

    /// The reverse of [`Tenant::from_bits`].
    pub fn to_bits(self) -> u64 {
        self.0.into()
    }
}

/// Whether a rule's requests wait for quota. Each request then asks the key's owner, which is the
/// one member that grants that key's quota. spec: que-10
pub fn is_for_rate(rule: &Rule) -> bool {
    rule.queue.is_some() && !rule.is_concurrency()
}

/// The number by which members name a rule's counters to each other, if the rule's requests can
/// wait in a queue. Only an enforced rule makes requests wait.
pub fn name(table: &RuleTable, rule: RuleIdx) -> Option<u64> {
    if table.rule(rule)?.mode != Mode::Enforce || table.queue(rule).is_none() {
        return None;
    }
    table.counter_name(rule)
}

/// The rules whose requests can wait in a queue, each with its [`name`].
pub fn rules(table: &RuleTable) -> impl Iterator<Item = (RuleIdx, u64)> + '_ {
    let all = (0..=RuleIdx::MAX).take(table.rules().len());
    all.filter_map(|rule| Some((rule, name(table, rule)?)))
}

pub(crate) fn bad_fair_by(setting: &'static str, text: &str, why: &str) -> RuleError {
    RuleError::Malformed {
        setting,
        text: shorten(text),
        why: why.to_owned(),
        hint: "an attribute that tells apart those who share one counter, such as tenant",
    }
}

/// Checks that a rule of a policy file can read its `fair_by`, and that one counter can have
/// waiters with several values of it. `setting` is the key under which it is written.
pub(crate) fn check_fair_by(rule: &Rule, setting: &'static str) -> Result<(), RuleError> {
    let Some(name) = &rule.queue_fair_by else {
        return Ok(());
    };
    let mut parts = rule.descriptors.iter();
    let why = match parts.find(|part| part.key == name.as_bytes()) {
        _ if name.contains('$') => "a policy names attributes, and not nginx's variables",
        // An entry is usable only if it is `shared`, so that its values have one counter, and if
        // its pattern matches more than one value.
        Some(part) if !part.shared || matches!(part.value, ValuePattern::Exact(_)) => {
            "fair_by is part of the rule's key, so each value has a limit and a queue of its own"
        }
        None if rule.matching != Matching::Request => {
            "fair_by is not among the descriptors that the rule sees; give it match: request"
        }
        _ => return Ok(()),
    };
    Err(bad_fair_by(setting, name, why))
}

/// Rejects the options that cannot be combined with a queue for a rate.
pub(crate) fn check(rule: &Rule) -> Result<(), RuleError> {
    if !is_for_rate(rule) {
        return Ok(());
    }
    let (first, why) = if rule.delay.is_some() {
        ("delay", "both make a request wait for this rule; keep one")
    } else if rule.overdraft.is_stated() {
        (
            "overdraft",
            "a cost that is recorded in any case cannot wait",
        )
    } else if rule.pace.is_strict() {
        ("pace", "a rate with a queue is exact; remove pace")
    } else {
        return Ok(());
    };
    Err(RuleError::Conflict {
        first,
        second: "queue",
        why,
    })
}
