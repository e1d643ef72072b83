//! Decides whether a default state file is worth writing.
//!
//! Most members have only short limits, and their operators expect no disk I/O from them. Such a
//! member writes at its stop, if at all.

use std::io;

use super::{SECOND_NS, Worker};
use crate::state::access::Moment;
use crate::state::{LEASES_INFIX, secret, store};

/// What expires sooner than this is not worth a write at every interval. It is longer than the two
/// minutes for which a limit per minute keeps its counts.
pub(super) const LASTING_S: u64 = 300;
/// What expires sooner than this is gone by the time that a restart is over.
pub(super) const RESTART_S: u64 = 10;
/// For how long a file is kept for the sake of the leases beside it, whose keys need its secret.
const LEASES_KEPT_S: u64 = 35 * 86_400;

impl Worker {
    pub(super) fn has_leases(&self) -> bool {
        !store::companions(&self.files[0].path, LEASES_INFIX).is_empty()
    }

    /// Whether a successor waits for the first file, to read this member's secret from it.
    pub(super) fn is_requested(&self) -> bool {
        let path = &self.files[0].path;
        self.files[0].stamp.is_none() && !self.save_failed && secret::request_of(path).exists()
    }

    /// Whether the node has something that lasts for `least_s`, or the file is needed anyway.
    pub(super) fn is_worth_saving(&mut self, least_s: u64, moment: Moment) -> io::Result<bool> {
        if !self.is_default || self.is_awaited || self.files[0].rejection.is_some() {
            return Ok(true);
        }
        let needed_until_s = self.node.call(|node, _| node.needed_until_s())?;
        if needed_until_s > moment.now.cluster.as_secs() + least_s {
            return Ok(true);
        }
        // The operator should learn of a read-only directory before there are quotas to lose.
        if self.node.call(|node, _| node.longest_window_ns())? > LASTING_S * SECOND_NS {
            store::check_writable(&self.files[0].path)?;
        }
        Ok(false)
    }

    /// The earliest expiry that the file may state, whatever the node has.
    pub(super) fn least_until_s(&self, moment: Moment) -> u64 {
        if self.is_default && self.has_leases() {
            moment.now.cluster.as_secs() + LEASES_KEPT_S
        } else {
            0
        }
    }
}
