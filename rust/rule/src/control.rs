//! The state that control commands change at run time: reset generations and flags.
//!
//! A reset raises a limiter's generation, which is hashed into its keys, so counting starts again
//! from zero. A flag turns rules on or off, for all keys or a percentage of them.
//!
//! Defines the ids by which members refer to limiters and flags, percentage rollouts, and the
//! packed word from which a decision reads a rule's state.

use std::fmt;
use std::hash::Hasher;
use std::str::FromStr;

use siphasher::sip::SipHasher24;

/// Fixed hash keys: every member must compute the same ids, and they are not secret.
const LIMITER_KEY: &[u8; 16] = b"gabion limiter 1";
const FLAG_KEY: &[u8; 16] = b"gabion flag    1";

/// The cluster-wide id of a limiter, used for resets. All rules with this domain and limiter share
/// one reset generation, whatever their windows or descriptors.
// spec: ord-1
pub fn limiter_name(domain: &str, limiter: &str) -> u64 {
    let mut out = SipHasher24::new_with_key(LIMITER_KEY);
    for text in [domain, limiter] {
        out.write(&(text.len() as u64).to_le_bytes());
        out.write(text.as_bytes());
    }
    out.finish()
}

/// The cluster-wide id of a flag.
// spec: ord-2
pub fn flag_name(flag: &str) -> u64 {
    let mut out = SipHasher24::new_with_key(FLAG_KEY);
    out.write(flag.as_bytes());
    out.finish()
}

/// The percentage of keys for which a flag is on. A key's outcome is deterministic, and raising the
/// percentage never turns a key off.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Share(u8);

impl Share {
    /// Off for every key.
    pub const OFF: Share = Share(0);
    /// On for every key.
    pub const ON: Share = Share(100);

    /// Returns `None` above 100.
    pub const fn percent(percent: u8) -> Option<Share> {
        if percent <= 100 {
            Some(Share(percent))
        } else {
            None
        }
    }

    /// The percentage, 0 to 100.
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Whether it is on for some keys and off for others.
    pub const fn is_partial(self) -> bool {
        self.0 > 0 && self.0 < 100
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => f.write_str("off"),
            100 => f.write_str("on"),
            percent => write!(f, "{percent}%"),
        }
    }
}

/// The flag that a rule refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flag {
    /// Its name.
    pub name: String,
    /// Its value until an operator sets it.
    pub default: Share,
    /// The attribute whose values the percentage selects, so that all rules with this flag agree
    /// for a given value. With `None`, it selects among each rule's keys.
    pub by: Option<Vec<u8>>,
}

/// A test on a flag: `if_flag` or `unless_flag`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Switch {
    /// The flag.
    pub flag: Flag,
    /// True for `if_flag`, false for `unless_flag`.
    pub on: bool,
}

impl Switch {
    /// The configuration key.
    pub fn word(&self) -> &'static str {
        if self.on { "if_flag" } else { "unless_flag" }
    }
}

/// The error from parsing an invalid [`Share`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not one of: on, off, a whole percentage like 25%")]
pub struct ShareError(String);

impl FromStr for Share {
    type Err = ShareError;

    fn from_str(text: &str) -> Result<Share, ShareError> {
        let share = match text {
            "on" => Some(Share::ON),
            "off" => Some(Share::OFF),
            _ => parse_percentage(text),
        };
        share.ok_or_else(|| ShareError(crate::duration::shorten(text)))
    }
}

fn parse_percentage(text: &str) -> Option<Share> {
    let digits = text.strip_suffix('%')?;
    if !crate::scalar::is_digits(digits) {
        return None;
    }
    Share::percent(digits.parse().ok()?)
}

/// A rule's reset generation and flag value, packed into one word that can be stored atomically.
///
/// Bits 0 to 31 hold the generation. Bits 32 to 39 hold the flag's percentage plus one, or 0 if the
/// flag has its default. Generation 3 with a flag at 25% is `0x1a_0000_0003`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ControlState(u64);

impl ControlState {
    const GENERATION_MASK: u64 = 0xffff_ffff;
    const SHARE_SHIFT: u32 = 32;
    const SHARE_MASK: u64 = 0xff << Self::SHARE_SHIFT;

    /// Wraps the packed form.
    pub const fn from_word(word: u64) -> ControlState {
        ControlState(word)
    }

    /// The packed form.
    pub const fn word(self) -> u64 {
        self.0
    }

    /// The reset generation; 0 until the first reset.
    pub const fn generation(self) -> u32 {
        (self.0 & Self::GENERATION_MASK) as u32
    }

    /// The value that the rule's flag was set to; `None` if it has its default.
    pub const fn share(self) -> Option<Share> {
        match ((self.0 >> Self::SHARE_SHIFT) & 0xff) as u8 {
            0 => None,
            plus_one => Share::percent(plus_one - 1),
        }
    }

    /// Raises the reset generation to `generation`. Never lowers it.
    #[must_use]
    pub fn with_generation(self, generation: u32) -> ControlState {
        let generation = generation.max(self.generation());
        ControlState((self.0 & !Self::GENERATION_MASK) | u64::from(generation))
    }

    /// Sets the flag, or restores its default with `None`.
    #[must_use]
    pub fn with_share(self, share: Option<Share>) -> ControlState {
        let bits = share.map_or(0, |share| u64::from(share.0) + 1);
        ControlState((self.0 & !Self::SHARE_MASK) | (bits << Self::SHARE_SHIFT))
    }
}

/// A control command: a reset or a flag change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ControlCommand {
    /// A limiter was reset.
    Reset {
        /// The limiter's id, from [`limiter_name`].
        limiter: u64,
        /// Its new reset generation.
        generation: u32,
    },
    /// A flag was set.
    Flag {
        /// The flag's id, from [`flag_name`].
        flag: u64,
        /// Its new value; `None` restores the default.
        share: Option<Share>,
    },
}

/// Whether a command affects a rule, given the ids of the rule's limiter and of its flag.
pub fn concerns(own_limiter: u64, own_flag: Option<u64>, command: ControlCommand) -> bool {
    match command {
        ControlCommand::Reset { limiter, .. } => limiter == own_limiter,
        ControlCommand::Flag { flag, .. } => Some(flag) == own_flag,
    }
}

/// Returns a rule's state after a command. The caller checks [`concerns`] first.
pub fn applied(state: ControlState, command: ControlCommand) -> ControlState {
    match command {
        ControlCommand::Reset { generation, .. } => state.with_generation(generation),
        ControlCommand::Flag { share, .. } => state.with_share(share),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Key;

    #[test]
    fn ids_are_unambiguous_and_stable() {
        assert_ne!(limiter_name("ab", "c"), limiter_name("a", "bc"));
        assert_ne!(limiter_name("", "x"), flag_name("x"));
        // Other releases compute the same ids, so a change would split a mixed cluster.
        assert_eq!(limiter_name("nginx", "api"), 5_317_789_893_328_133_962);
        assert_eq!(flag_name("canary"), 10_735_724_861_572_468_216);
    }

    #[test]
    fn shares_are_read_and_printed() {
        for (text, percent) in [("off", 0), ("0%", 0), ("on", 100), ("100%", 100), ("7%", 7)] {
            assert_eq!(text.parse::<Share>().unwrap().get(), percent, "{text}");
        }
        for text in [
            "", "%", "101%", "50", "-1%", "+5%", "1.5%", "true", "999999%",
        ] {
            assert!(text.parse::<Share>().is_err(), "{text}");
        }
        for percent in 0..=100 {
            let share = Share::percent(percent).unwrap();
            assert_eq!(share.to_string().parse(), Ok(share));
        }
        assert_eq!(Share::percent(101), None);
    }

    #[test]
    fn a_rollout_selects_its_percentage_and_only_grows() {
        let keys = |n: u64| {
            let mix = n.wrapping_mul(0xd134_2543_de82_ef95);
            Key::new(mix >> 7, mix.rotate_left(29).wrapping_mul(n | 1))
        };
        let mut before = vec![false; 20_000];
        for percent in 0..=100 {
            let share = Share::percent(percent).unwrap();
            let now: Vec<bool> = (0..20_000).map(|n| share.admits(keys(n))).collect();
            assert!(before.iter().zip(&now).all(|(was, is)| *is || !*was));
            let on = now.iter().filter(|on| **on).count();
            assert!(
                on.abs_diff(usize::from(percent) * 200) < 600,
                "{percent}: {on}"
            );
            before = now;
        }
        assert!(before.iter().all(|on| *on));
    }

    #[test]
    fn generation_and_flag_are_packed_independently() {
        let none = ControlState::default();
        assert_eq!((none.generation(), none.share()), (0, None));
        let mut state = none.with_generation(u32::MAX).with_share(Some(Share::OFF));
        assert_eq!(
            (state.generation(), state.share()),
            (u32::MAX, Some(Share::OFF))
        );
        state = state.with_share(Some(Share::ON)).with_generation(5);
        assert_eq!(
            (state.generation(), state.share()),
            (u32::MAX, Some(Share::ON))
        );
        state = ControlState::from_word(state.with_share(None).word());
        assert_eq!((state.generation(), state.share()), (u32::MAX, None));
    }
}
