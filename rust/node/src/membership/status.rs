//! Exchanges each member's [`Status`] with its peers, and compares the digests of their limits with
//! this member's.
//!
//! A member sends its status when a link comes up, when it starts to leave, and when a field that
//! peers need changes, so an idle link normally carries none. A lost status is resent, and a status
//! that arrives after a newer one is ignored.
// spec: link-17

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion_wire::{LimitEntry, LookupDigest, Status};

use crate::api::{LimiterSpec, Note};
use crate::context::Context;
use crate::frame::Plan;
use crate::limiters::Limiters;
use crate::membership::Membership;
use crate::membership::link::Link;

/// How a peer's status relates to its last one.
pub(crate) struct StatusChange {
    /// It is the first status of the peer's session.
    pub(crate) is_first: bool,
    /// Its limiters have changed, and it lists them again. spec: link-20
    pub(crate) has_reloaded: bool,
}

impl Membership {
    /// Whether the peer counts keys as this member does, so that the two can share limits.
    pub(crate) fn is_compatible(&self, link: &Link) -> bool {
        !link.is_outdated() && !self.has_other_secret(link)
    }

    pub(crate) fn set_key_fingerprint(&mut self, fingerprint: u32, cx: &mut Context) {
        if std::mem::replace(&mut self.key_fingerprint, fingerprint) != fingerprint {
            self.announce_status(cx);
        }
    }

    pub(crate) fn peers_with_other_secret(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        let up = self.links.iter().filter(|link| link.up);
        up.filter(|link| self.has_other_secret(link))
            .map(Link::addr)
    }

    /// Whether both key fingerprints are known and differ.
    ///
    /// Two such members hash one descriptor to different keys, so they share no counters. Each logs
    /// a warning once a minute and treats the other as unreachable, which adds a full limit to its
    /// bound.
    // defines: link-18
    pub(crate) fn has_other_secret(&self, link: &Link) -> bool {
        let theirs = link.status.peer().map_or(0, |peer| peer.key_fingerprint);
        theirs != 0 && self.key_fingerprint != 0 && theirs != self.key_fingerprint
    }

    /// Sends the status again on every link.
    pub(crate) fn announce_status(&mut self, cx: &mut Context) {
        cx.due.invalidate();
        for link in self.links.iter_mut() {
            link.status.resend();
        }
    }

    /// Starts a status with membership's fields, if one is due on the link and `bytes` fit. The
    /// caller fills in the fields of the other components.
    pub(crate) fn take_status(
        &mut self,
        link_id: usize,
        plan: &mut Plan,
        bytes: usize,
    ) -> Option<Status> {
        let link = self.links.get_mut(link_id)?;
        if !link.status.owed || !plan.take(bytes) {
            return None;
        }
        link.status.owed = false;
        Some(Status {
            key_fingerprint: self.key_fingerprint,
            ..Status::default()
        })
    }

    /// Compares a peer's limit digests with this member's, and warns about differences.
    ///
    /// A limiter whose digest is [`LimiterSpec::UNLISTED`] is not compared.
    pub(crate) fn on_limits(
        &mut self,
        link_id: usize,
        limits: impl IntoIterator<Item = LimitEntry>,
        cx: &mut Context,
    ) {
        let Some(link) = self.links.get_mut(link_id) else {
            return;
        };
        let Some(node) = link.node() else {
            return;
        };
        let limits = limits.into_iter();
        for entry in limits.filter(|entry| entry.digest != LimiterSpec::UNLISTED) {
            let theirs = entry.digest;
            let Some(limiter) = cx.limiters.named(entry.limiter) else {
                link.differences.heard_unknown(entry.limiter, entry.digest);
                continue;
            };
            let digest = cx.limiters[usize::from(limiter)].digest;
            // This member holds the limiter's counts, but does not enforce it with its peers.
            if digest == LimiterSpec::UNLISTED {
                link.differences.heard_unknown(entry.limiter, entry.digest);
                continue;
            }
            link.enforces
                .resize(link.enforces.len().max(usize::from(limiter) + 1), false);
            link.enforces[usize::from(limiter)] = true;
            link.differences.heard(limiter, digest, theirs);
            if digest != theirs {
                cx.note(Note::LimitDiffers {
                    node,
                    limiter,
                    theirs,
                });
            }
        }
    }

    /// Removes what is known of each peer's limits, which is stored by limiter index, and returns
    /// it by link id in the form in which the peer sent it. A reload passes that to
    /// [`Membership::on_limits`] again, to compare it with the new limiters.
    pub(crate) fn take_limits(&mut self, limiters: &Limiters) -> Vec<(usize, Vec<LimitEntry>)> {
        let mut taken = Vec::new();
        for link in self.links.iter_mut() {
            let differences = std::mem::take(&mut link.differences);
            let enforces = std::mem::take(&mut link.enforces);
            // A shared limiter has this member's digest, unless `differing` overwrites that with
            // the peer's. `not_here` adds the limiters that only the peer has.
            let mut digests = BTreeMap::new();
            for (index, is_shared) in (0..limiters.len()).zip(enforces) {
                if is_shared {
                    digests.insert(limiters.listed_name(index), limiters[index].digest);
                }
            }
            for (limiter, digest) in differences.differing {
                digests.insert(limiters.listed_name(limiter.into()), digest);
            }
            digests.extend(differences.not_here);
            let entries = digests
                .into_iter()
                .map(|(limiter, digest)| LimitEntry { limiter, digest });
            taken.push((link.id, entries.collect()));
        }
        taken
    }

    /// Stores the digests of a peer's lookups, unless frame `seq` has an outdated status.
    pub(crate) fn keep_lookups(&mut self, link_id: usize, seq: u64, digests: Vec<LookupDigest>) {
        if let Some(link) = self.links.get_mut(link_id)
            && link.status.received_seq == seq
        {
            link.status.lookups = digests;
        }
    }

    /// Stores a peer's status and returns how it relates to the last; `None` if it is out of date.
    ///
    /// `seq` is the number of its frame.
    pub(crate) fn keep_status(
        &mut self,
        link_id: usize,
        seq: u64,
        status: Status,
        cx: &Context,
    ) -> Option<StatusChange> {
        let link = self.links.get_mut(link_id)?;
        let revision = link.status.peer().map(|last| last.revision);
        if !link.status.receive(seq, status) {
            return None;
        }
        // The same frame lists them again, if the peer still has any.
        link.status.lookups.clear();
        let change = StatusChange {
            is_first: revision.is_none(),
            has_reloaded: revision.is_some_and(|last| last != status.revision),
        };
        if change.has_reloaded {
            link.forget_limiters();
        }
        // The peer has handed over all its counts, and will count no more.
        if status.has_stopped {
            self.on_stop(link_id, cx);
        }
        Some(change)
    }
}
