//! What an export of usage needs from the node: room for quotas, and word of the counts that may be
//! missing. spec: use-4 to use-6

use std::net::SocketAddr;

use gabion_admit::period::Priority;
use gabion_rule::{Key, RuleIdx};
use gabion_wire::internal::RELEASE_WITH_PERIODS;

use crate::api::{Count, Input, Now};
use crate::membership::link::Link;
use crate::node::Node;

/// The key under which a member counts that it has lost hits. The count is replicated like any
/// other, is saved even if the store has no room for it, and expires with its epoch.
pub const LOSS_MARK: Key = Key {
    a: 0,
    b: 0x6c6f_7373_6573,
};

/// Whether a member has a peer's counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// All that the peer had published by its last frame.
    Current,
    /// The same, but the peer does not publish what it counts at the very end of a period.
    EarlierRelease,
    /// The link is up, and counts are still arriving.
    CatchingUp,
    /// All of them: the peer has handed them over and stopped. spec: use-15
    Stopped,
    /// The link is down or silent.
    Unreachable,
    /// The peer counts under another secret.
    OtherSecret,
}

/// A peer, as a source of counts.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// Its address.
    pub addr: SocketAddr,
    /// Its node id, once verified.
    pub node: Option<u64>,
    /// Whether this member has its counts.
    pub standing: Standing,
    /// As in its status; 0 without one.
    pub release: u8,
    /// Whether discovery lists it.
    pub is_listed: bool,
    /// Whether its link is up.
    pub is_up: bool,
    /// The time since its last frame.
    pub silent_ns: u64,
}

fn release_of(link: &Link) -> u8 {
    link.status().peer().map_or(0, |status| status.release())
}

impl Node {
    /// Sets which counts a full store keeps.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn set_priority(&mut self, limiter: RuleIdx, priority: Priority) {
        self.cx.cells.set_priority(limiter, priority);
    }

    /// The next limiter and epoch that has lost counts for lack of capacity.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn take_lost_epoch(&mut self) -> Option<(RuleIdx, u64)> {
        self.cx.cells.take_lost_epoch()
    }

    /// Counts the [`LOSS_MARK`] in an epoch.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn mark_loss(&mut self, limiter: RuleIdx, epoch: u64, now: Now) {
        if usize::from(limiter) >= self.cx.limiters.len() {
            return;
        }
        self.cx.cells.keep_loss_mark(limiter, epoch);
        let mark = Input::Own {
            limiter,
            key: LOSS_MARK,
            epoch,
            count: 1,
        };
        self.handle(mark, now);
    }

    /// The loss marks, as counts to be saved.
    pub(super) fn saved_loss_marks(&self) -> impl Iterator<Item = Count> + '_ {
        self.cx.cells.loss_marks().filter_map(|(limiter, epoch)| {
            Some(Count {
                limiter: self.cx.limiters.wire_name(limiter, epoch)?,
                epoch,
                origin: self.cx.me,
                key: LOSS_MARK,
                value: 1,
            })
        })
    }

    /// Every link but the second addresses of members.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn sources(&self, now: Now) -> impl Iterator<Item = Source> + '_ {
        let links = self.membership.links().iter();
        links
            .filter(|link| !link.is_alias())
            .map(move |link| Source {
                addr: link.addr(),
                node: link.origin().map(|origin| origin.node),
                standing: self.standing_of(link, now),
                release: release_of(link),
                is_listed: link.is_configured(),
                is_up: link.is_up(),
                silent_ns: now.mono_ns.saturating_sub(link.last_in_ns()),
            })
    }

    fn standing_of(&self, link: &Link, now: Now) -> Standing {
        let is_away = !link.is_up() || link.is_silent(now.mono_ns, &self.cx.t);
        if is_away && self.presence_at(link).has_stopped {
            Standing::Stopped
        } else if is_away {
            Standing::Unreachable
        } else if self.membership.has_other_secret(link) {
            Standing::OtherSecret
        } else if !link.is_caught_up() || self.replication.is_catching_up() {
            Standing::CatchingUp
        } else if release_of(link) < RELEASE_WITH_PERIODS {
            Standing::EarlierRelease
        } else {
            Standing::Current
        }
    }
}
