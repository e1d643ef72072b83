//! The readings of Gabion's two clocks, as types that cannot be mixed.
//!
//! A length of time is the same on both clocks, and is a `u64` of nanoseconds.

use std::ops::{Add, AddAssign, Sub};

const NANOS_PER_MILLI: u64 = 1_000_000;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

macro_rules! instant {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        // Without the marks, an unoptimised build would make a call of each sum.
        impl $name {
            /// The clock's origin, before every reading.
            pub const ZERO: Self = Self(0);
            /// Later than every reading.
            pub const MAX: Self = Self(u64::MAX);

            /// The time that is this many nanoseconds after the clock's origin.
            #[inline(always)]
            pub const fn from_nanos(nanos: u64) -> Self {
                Self(nanos)
            }

            /// The nanoseconds since the clock's origin.
            #[inline(always)]
            pub const fn as_nanos(self) -> u64 {
                self.0
            }

            /// The whole milliseconds since the clock's origin.
            #[inline(always)]
            pub const fn as_millis(self) -> u64 {
                self.0 / NANOS_PER_MILLI
            }

            /// The whole seconds since the clock's origin.
            #[inline(always)]
            pub const fn as_secs(self) -> u64 {
                self.0 / NANOS_PER_SECOND
            }

            /// The nanoseconds from `earlier` to this time, or 0 if `earlier` is in fact later.
            #[inline(always)]
            pub const fn nanos_since(self, earlier: Self) -> u64 {
                self.0.saturating_sub(earlier.0)
            }

            /// A later time, at most [`Self::MAX`].
            #[inline(always)]
            #[must_use]
            pub const fn saturating_add(self, nanos: u64) -> Self {
                Self(self.0.saturating_add(nanos))
            }

            /// An earlier time, at least [`Self::ZERO`].
            #[inline(always)]
            #[must_use]
            pub const fn saturating_sub(self, nanos: u64) -> Self {
                Self(self.0.saturating_sub(nanos))
            }

            /// A later or an earlier time, within the clock's range.
            #[inline(always)]
            #[must_use]
            pub const fn saturating_add_signed(self, nanos: i64) -> Self {
                Self(self.0.saturating_add_signed(nanos))
            }
        }

        impl Add<u64> for $name {
            type Output = Self;

            #[inline(always)]
            fn add(self, nanos: u64) -> Self {
                Self(self.0 + nanos)
            }
        }

        impl AddAssign<u64> for $name {
            #[inline(always)]
            fn add_assign(&mut self, nanos: u64) {
                self.0 += nanos;
            }
        }

        impl Sub<u64> for $name {
            type Output = Self;

            #[inline(always)]
            fn sub(self, nanos: u64) -> Self {
                Self(self.0 - nanos)
            }
        }

        impl Sub for $name {
            type Output = u64;

            #[inline(always)]
            fn sub(self, earlier: Self) -> u64 {
                self.0 - earlier.0
            }
        }
    };
}

instant! {
    /// A reading of the host's monotonic clock, which starts at boot and never steps.
    ///
    /// Timers, deadlines and round trips use this clock. A reading is valid in every process of
    /// the host, but means nothing to a peer or after a reboot.
    Monotonic
}

instant! {
    /// A reading of the clock that the members agree on, which starts in 1970.
    ///
    /// It is a member's monotonic clock plus an offset, and a correction can step it in either
    /// direction. Windows, token buckets and bans use this clock, as does every time that is sent
    /// to a peer or stored.
    ClusterTime
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_stops_at_the_ends_of_the_clock() {
        let early = Monotonic::from_nanos(5);
        let late = early + 7;
        assert_eq!(late - early, 7);
        assert_eq!(late.nanos_since(early), 7);
        assert_eq!(early.nanos_since(late), 0);
        assert_eq!(early.saturating_sub(6), Monotonic::ZERO);
        assert_eq!(early.saturating_add_signed(-6), Monotonic::ZERO);
        assert_eq!(early.saturating_add(u64::MAX), Monotonic::MAX);
    }

    #[test]
    fn coarser_units_round_down() {
        let time = ClusterTime::from_nanos(2_999_999_999);
        assert_eq!(time.as_millis(), 2_999);
        assert_eq!(time.as_secs(), 2);
    }
}
