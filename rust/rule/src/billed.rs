//! Records which customers have made requests, so that a usage export can list them later.
//!
//! Counter keys are hashes, so a usage export finds its customers through a lookup, such as a list
//! of API keys. A rule that counts by such keys is *billed*. A customer may leave the list before
//! the export runs, so the member records the lookup's entry, called a *name*, when the customer
//! makes a request. This module only decides when to call the [`Namer`] that records it.
//!
//! A name is needed only once in a billing period, and writing one takes a lookup and two hashes.
//! So each counter gets a *mark*, which is a 32-bit fingerprint in a cache, at its first request,
//! and later requests only find that mark. Losing a mark merely repeats the slower path, which
//! finds that the name is already written.
// spec: use-7

use std::fmt;
use std::hash::Hasher as _;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use siphasher::sip::SipHasher13;

use crate::attributes::{AttributeRef, Derivation};
use crate::bindings::{Operand, UNBOUND};
use crate::key::Key;
use crate::request::Values;
use crate::table::{RuleIdx, RuleTable};

/// Every mark is combined with this number, so incrementing it invalidates all marks without
/// touching the caches.
static SALT: AtomicU32 = AtomicU32::new(1);

/// Invalidates all marks, so that the next request of each counter records its customer again. That
/// is needed when a list changes, and when a new period begins.
pub fn forget_marks() {
    // Release: a request that sees the new salt also sees the new list.
    SALT.fetch_add(1, Release);
}

/// The marks of a policy's counters, in a four-way set-associative cache. One half of a key selects
/// the set, and the other half is the mark.
#[derive(Clone)]
pub struct Marks(Arc<[[AtomicU32; 4]]>);

impl Marks {
    /// Creates a cache with room for about twice this many counters, within 128 KiB to 4 MiB. A set
    /// has four marks in 16 bytes, and the number of sets is a power of two so that a mask selects
    /// one.
    pub fn new(counters: usize) -> Marks {
        let sets = (counters / 2).clamp(1 << 13, 1 << 18).next_power_of_two();
        Marks((0..sets).map(|_| Default::default()).collect())
    }

    /// Marks a counter. Returns whether it had a mark already.
    #[inline(always)]
    fn test_and_set(&self, key: Key) -> bool {
        #[allow(
            clippy::cast_possible_truncation,
            reason = "any bits of a hash will do"
        )]
        let index = key.a as usize;
        #[expect(
            clippy::cast_possible_truncation,
            reason = "any bits of a hash will do"
        )]
        let mark = key.b as u32 ^ SALT.load(Acquire);
        let Some(set) = self.0.get(index & (self.0.len() - 1)) else {
            return false;
        };
        let is_marked = set.iter().any(|way| way.load(Relaxed) == mark);
        if !is_marked {
            push_front(set, mark);
        }
        is_marked
    }
}

/// Adds a mark to a set, and evicts the oldest.
#[cold]
fn push_front(set: &[AtomicU32; 4], mark: u32) {
    set.iter().fold(mark, |newer, way| way.swap(newer, Relaxed));
}

/// A callback that records the entry of one lookup that has the given key, if there is such an
/// entry.
pub type Namer = Box<dyn Fn(&[u8]) + Send + Sync>;

/// What a billed rule does for each request.
pub(crate) struct Billed {
    marks: Marks,
    /// Whether several customers can share a counter, as the API keys of an organisation do.
    is_shared: bool,
    /// For each lookup, the attribute whose value is looked up, and the callback that records the
    /// entry.
    lookups: Vec<(Operand, AssertUnwindSafe<Namer>)>,
}

impl fmt::Debug for Billed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Billed")
    }
}

impl Billed {
    /// A key for one customer of a shared counter, so that each customer gets a mark of its own.
    /// Otherwise only the counter's first customer would be recorded.
    #[inline(never)]
    fn key_of_customer(&self, counter: Key, values: &(impl Values + ?Sized)) -> Key {
        let mut hasher = SipHasher13::new_with_keys(counter.a, counter.b);
        // The inputs of the lookups, such as the API key, tell the customers apart.
        for (from, _) in &self.lookups {
            hasher.write(from.read(values).value().unwrap_or_default());
        }
        let hash = hasher.finish();
        Key::new(hash >> 32, hash)
    }

    /// Records the request's entry in each lookup whose input the request has.
    #[cold]
    #[inline(never)]
    fn name(&self, values: &(impl Values + ?Sized)) {
        for (from, namer) in &self.lookups {
            if let Some(key) = from.read(values).value() {
                namer(key);
            }
        }
    }
}

/// Makes a rule billed. Each of `namers` comes with the name of the attribute that has its lookup's
/// keys, and is called with a request's value of that attribute. Only the first call for a rule has
/// an effect.
pub fn attach(table: &RuleTable, index: RuleIdx, marks: &Marks, namers: Vec<(&str, Namer)>) {
    let (Some(rule), Some(step)) = (table.rule(index), table.step(index)) else {
        return;
    };
    // All values of an entry with `shared: true` have one counter, so such an entry does not tell
    // customers apart.
    let is_in_key = |from: &str| {
        let mut parts = rule.descriptors.iter();
        parts.any(|part| part.key == from.as_bytes() && !part.shared)
    };
    // An input is a derived attribute, or else a raw one from the adapter. `UNBOUND` leaves it to
    // be found by name among a descriptor's entries.
    let operand = |from: &[u8]| {
        let position = table.scope(rule).position(from);
        let derived = position.and_then(|at| u8::try_from(at).ok());
        let raw = table.sources().find(from);
        let raw = raw.map(|index| AttributeRef::raw(from, index));
        Operand::new(
            from,
            derived
                .map(AttributeRef::Derived)
                .or(raw)
                .unwrap_or(UNBOUND),
        )
    };
    let billed = Billed {
        marks: marks.clone(),
        is_shared: !namers.iter().all(|(from, _)| is_in_key(from)),
        lookups: namers
            .into_iter()
            .map(|(from, namer)| (operand(from.as_bytes()), AssertUnwindSafe(namer)))
            .collect(),
    };
    step.billed.get_or_init(|| Box::new(billed));
}

/// Names the customer of a request that a rule counts under `counter`, unless that has been done.
#[inline(always)]
pub fn name_customer(
    table: &RuleTable,
    rule: RuleIdx,
    counter: Key,
    values: &(impl Values + ?Sized),
) {
    let Some(billed) = table.step(rule).and_then(|step| step.billed.get()) else {
        return;
    };
    let key = if billed.is_shared {
        billed.key_of_customer(counter, values)
    } else {
        counter
    };
    if !billed.marks.test_and_set(key) {
        billed.name(values);
    }
}

/// Whether some lookup takes an attribute of the rule's key as its input, so that the rule may be
/// billed.
///
/// An entry with `shared: true` counts too, since its customers are also recorded. The request path
/// asks this before it gives a rule the shortcut that skips `name_customer`.
pub fn may_be_billed(table: &RuleTable, index: RuleIdx) -> bool {
    let Some(rule) = table.rule(index) else {
        return false;
    };
    let is_in_key = |name: &str| {
        rule.descriptors
            .iter()
            .any(|part| part.key == name.as_bytes())
    };
    let mut attributes = table.scope(rule).iter();
    attributes.any(|attribute| match &attribute.derivation {
        Derivation::Lookup { from, .. } => is_in_key(from),
        _ => false,
    })
}
