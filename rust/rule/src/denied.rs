//! What members record and replicate about a key that was denied. See `docs/spec/bans.md`.

use crate::key::Key;

/// How long a key is listed after its last denial.
pub const RECENT_MS: u64 = 600_000;
/// The longest sealed text of a key.
pub const SEALED_BYTES_MAX: usize = 127;
/// How far in the future a time may be, because of another member's clock.
const SKEW_MS: u64 = 60_000;
const VALUE_BITS: u32 = 22;
const VALUE_MAX: u32 = (1 << VALUE_BITS) - 1;

/// A rule's counters in one reset generation. Dry runs and local rules have scopes of their own.
// spec: ban-1
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope(pub u64);

impl Scope {
    const LOCAL: u64 = 1;
    const DRY_RUN: u64 = 2;

    /// That of an enforced, shared rule whose counters have this name on the wire.
    #[inline]
    pub fn new(name: u64, generation: u32) -> Scope {
        let mixed = (u64::from(generation) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Scope(name ^ mixed).base()
    }

    /// The same counters in a dry run, or in a rule that is not shared.
    #[inline]
    pub fn with(self, is_dry_run: bool, is_shared: bool) -> Scope {
        let dry_run = if is_dry_run { Self::DRY_RUN } else { 0 };
        let local = if is_shared { 0 } else { Self::LOCAL };
        Scope(self.base().0 | dry_run | local)
    }

    /// The inverse of [`Scope::with`].
    #[inline]
    pub fn base(self) -> Scope {
        Scope(self.0 & !(Self::LOCAL | Self::DRY_RUN))
    }

    /// Every result of [`Scope::with`].
    pub fn variants(self) -> [Scope; 4] {
        [0, Self::LOCAL, Self::DRY_RUN, Self::LOCAL | Self::DRY_RUN]
            .map(|flags| Scope(self.base().0 | flags))
    }

    /// Whether its denials and bans are only reported.
    pub fn is_dry_run(self) -> bool {
        self.0 & Self::DRY_RUN != 0
    }

    /// Whether peers learn of them.
    pub fn is_shared(self) -> bool {
        self.0 & Self::LOCAL == 0
    }
}

/// A number with a time, in one word. The later of two is the greater.
///
/// The time is above the 22 bits of the number: 5 at 1 ms is `0x40_0005`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dated(pub u64);

impl Dated {
    /// The value saturates at 22 bits.
    #[inline]
    pub fn new(at_ms: u64, value: u32) -> Dated {
        Dated((at_ms << VALUE_BITS) | u64::from(value.min(VALUE_MAX)))
    }

    /// Cluster time.
    #[inline]
    pub fn at_ms(self) -> u64 {
        self.0 >> VALUE_BITS
    }

    /// The number.
    #[inline]
    pub fn value(self) -> u32 {
        u32::try_from(self.0 & u64::from(VALUE_MAX)).unwrap_or(0)
    }

    /// Itself, or nothing if only a wrong clock can have written it.
    #[inline]
    pub fn credible(self, now_ms: u64) -> Dated {
        if self.at_ms() <= now_ms + SKEW_MS {
            self
        } else {
            Dated(0)
        }
    }

    /// The end of a ban, whose value is its length in seconds. One of 0 seconds records a reset.
    #[inline]
    pub fn until_ms(self) -> u64 {
        match self.value() {
            0 => 0,
            seconds => self.at_ms() + u64::from(seconds) * 1_000,
        }
    }

    /// The time of the reset that a ban records; 0 if it is a real one.
    pub fn reset_ms(self) -> u64 {
        if self.value() == 0 { self.at_ms() } else { 0 }
    }

    /// Whether these strikes count towards a ban of `seconds`, given the key's latest `ban`.
    // spec: ban-3
    #[inline]
    pub fn counts(self, ban: Dated, seconds: u32, now_ms: u64) -> bool {
        let first_ms = self.credible(now_ms).at_ms();
        first_ms > ban.at_ms() && now_ms < first_ms + u64::from(seconds) * 1_000
    }
}

/// The denials of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denials {
    /// Its rule.
    pub scope: Scope,
    /// The key.
    pub key: Key,
    /// Cluster time of the latest.
    pub last_ms: u64,
    /// How many there were.
    pub count: u64,
    /// The limit that applied.
    pub limit: u32,
    /// The rule's `ban`; 0 without one.
    pub ban_seconds: u32,
    /// Those that count towards a ban, dated by the first.
    pub strikes: Dated,
    /// The key's text, encrypted under the counter secret; empty if it is unknown.
    pub sealed: Vec<u8>,
}
