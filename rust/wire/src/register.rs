//! The encoding of registers, the cluster-wide values that operators change: reset generations and
//! flags.
//!
//! An entry carries an absolute value and the highest wins, so a frame may be lost, duplicated or
//! delayed without harm. `check` and `read` apply the same bounds, so that a member never sends
//! what its peers would reject.

use crate::error::{WireError, WriteError};
use crate::limits::{MAX_FLAG_PERCENT, MAX_FLAG_VERSION};
use crate::varint::{Cursor, Sink};

/// The percentage byte that stands for the flag's declared default.
const AS_DECLARED: u8 = 0xff;

/// The reset generation of one limiter, which rises each time that an operator resets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GenerationEntry {
    /// A hash of the limiter's domain and name, from `gabion_rule::limiter_name`.
    pub limiter: u64,
    /// The generation, at least 1; the highest wins.
    pub generation: u32,
}

/// The setting of one flag. The highest (version, node, percent) wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlagEntry {
    /// A hash of the flag's name, from `gabion_rule::flag_name`.
    pub flag: u64,
    /// Rises with each change of the flag, from 1 to [`MAX_FLAG_VERSION`].
    pub version: u64,
    /// Node id of the member where it was set; never 0. It breaks a tie between equal versions.
    pub node: u64,
    /// The percentage of keys for which it is on, 0 to 100; `None` for the declared default.
    pub percent: Option<u8>,
}

impl GenerationEntry {
    /// The limiter (8) and the generation (4).
    pub(crate) const BYTES: usize = 12;

    pub(crate) fn check(&self) -> Result<(), WriteError> {
        match self.generation {
            0 => Err(WriteError::OutOfBounds("generation")),
            _ => Ok(()),
        }
    }

    pub(crate) fn write(&self, out: &mut Sink<'_>) {
        out.u64(self.limiter);
        out.u32(self.generation);
    }

    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<GenerationEntry, WireError> {
        let limiter = c.u64(WireError::BadSection)?;
        match c.u32(WireError::BadSection)? {
            0 => Err(WireError::BadCount),
            generation => Ok(GenerationEntry {
                limiter,
                generation,
            }),
        }
    }
}

impl FlagEntry {
    /// The flag, the version and the node (8 each), and the percentage (1).
    pub(crate) const BYTES: usize = 25;

    pub(crate) fn check(&self) -> Result<(), WriteError> {
        if !(1..=MAX_FLAG_VERSION).contains(&self.version) {
            return Err(WriteError::OutOfBounds("version"));
        }
        if self.percent.is_some_and(|p| p > MAX_FLAG_PERCENT) {
            return Err(WriteError::OutOfBounds("percent"));
        }
        match self.node {
            0 => Err(WriteError::OutOfBounds("node")),
            _ => Ok(()),
        }
    }

    pub(crate) fn write(&self, out: &mut Sink<'_>) {
        out.u64(self.flag);
        out.u64(self.version);
        out.u64(self.node);
        out.u8(self.percent.unwrap_or(AS_DECLARED));
    }

    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<FlagEntry, WireError> {
        let flag = c.u64(WireError::BadSection)?;
        let version = c.u64(WireError::BadSection)?;
        let node = c.u64(WireError::BadSection)?;
        let percent = match c.u8(WireError::BadSection)? {
            AS_DECLARED => None,
            percent if percent <= MAX_FLAG_PERCENT => Some(percent),
            _ => return Err(WireError::BadSection),
        };
        if !(1..=MAX_FLAG_VERSION).contains(&version) {
            return Err(WireError::BadSection);
        }
        if node == 0 {
            return Err(WireError::BadOrigin);
        }
        Ok(FlagEntry {
            flag,
            version,
            node,
            percent,
        })
    }
}
