//! Exchanges each member's [`Status`] with its peers. spec: link-17, link-18
//!
//! A status is sent when a link comes up, when it changes and when its frame is lost, so an idle
//! link carries none.

use std::net::SocketAddr;

use gabion_wire::{Header, Status};

use crate::limits::SECOND;
use crate::membership::link::Link;
use crate::node::Node;

/// How long a member of wire revision 0 is remembered at least, and how often that is renewed.
const LEGACY_MEMORY_NS: u64 = 600 * SECOND;
const LEGACY_RENEW_NS: u64 = 60 * SECOND;

/// Until when the cluster counts as having members of wire revision 0. spec: link-19
#[derive(Debug, Default)]
pub(crate) struct Legacy {
    /// From this member's own links. Only this is passed on, so that a report cannot circulate.
    heard_until_ns: u64,
    reported_until_ns: u64,
}

/// Both directions of the exchange on one link.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    owed: bool,
    received: Option<Status>,
    received_seq: u64,
}

impl Exchange {
    /// The peer's latest status; `None` before the first, and for an older release.
    pub(crate) fn peer(&self) -> Option<&Status> {
        self.received.as_ref()
    }

    pub(crate) fn is_owed(&self) -> bool {
        self.owed
    }

    pub(crate) fn resend(&mut self) {
        self.owed = true;
    }

    /// The peer's sequence numbers may start again.
    pub(crate) fn restart(&mut self) {
        self.received_seq = 0;
    }

    /// Keeps a status unless a later one has overtaken it.
    fn receive(&mut self, seq: u64, status: Status) -> bool {
        let newer = seq > self.received_seq;
        if newer {
            (self.received, self.received_seq) = (Some(status), seq);
        }
        newer
    }
}

impl Node {
    /// Whether this member or one of its peers has heard a member of wire revision 0 in about the
    /// last ten minutes.
    pub fn has_legacy_peer(&self) -> bool {
        self.now.mono_ns
            < self
                .legacy
                .heard_until_ns
                .max(self.legacy.reported_until_ns)
    }

    pub(crate) fn on_legacy_frame(&mut self) {
        let until_ns = self.now.mono_ns + LEGACY_MEMORY_NS;
        if self.legacy.heard_until_ns < until_ns {
            self.legacy.heard_until_ns = until_ns + LEGACY_RENEW_NS;
            self.announce_status();
        }
    }

    /// Sets the fingerprint of the secret that counter keys are hashed with; 0 means unknown.
    pub fn set_key_fingerprint(&mut self, fingerprint: u32) {
        if std::mem::replace(&mut self.key_fingerprint, fingerprint) != fingerprint {
            self.announce_status();
        }
    }

    /// The peers that hash keys with another secret, and so share no counter with this member.
    pub fn peers_with_other_secret(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        let links = self
            .links
            .iter()
            .filter(|l| l.up && self.has_other_secret(l));
        links.map(|link| link.addr)
    }

    pub(crate) fn has_other_secret(&self, link: &Link) -> bool {
        let theirs = link.status.peer().map_or(0, |peer| peer.key_fingerprint);
        theirs != 0 && self.key_fingerprint != 0 && theirs != self.key_fingerprint
    }

    pub(crate) fn announce_status(&mut self) {
        self.due.invalidate();
        for link in self.links.iter_mut() {
            link.status.resend();
        }
    }

    /// The status for the next frame of a link.
    pub(crate) fn take_status(&self, at: usize, link: &mut Link) -> Status {
        link.status.owed = false;
        let mut status = Status::default();
        status.key_fingerprint = self.key_fingerprint;
        (status.host_offset_ms, status.clock_age_ms) = self.clock.report(self.now);
        status.counts = self.cells.counts();
        status.snapshot_wanted = self.catch_up.wanted_from(at);
        status.snapshot_served = link.snapshot.served();
        let legacy_ns = self.legacy.heard_until_ns.saturating_sub(self.now.mono_ns);
        status.legacy_for_s = u32::try_from(legacy_ns / SECOND).unwrap_or(u32::MAX);
        status
    }

    pub(crate) fn on_status(&mut self, at: usize, header: &Header, status: Status) {
        let Some(link) = self.links.get_mut(at) else {
            return;
        };
        let first = link.status.peer().is_none();
        if !link.status.receive(header.seq, status) {
            return;
        }
        link.snapshot.request(status.snapshot_wanted);
        let report = (status.host_offset_ms, status.clock_age_ms);
        self.clock.on_report(
            header.node,
            report,
            header.sent_at_us * 1_000,
            self.now.mono_ns,
        );
        let until_ns = self.now.mono_ns + u64::from(status.legacy_for_s) * SECOND;
        self.legacy.reported_until_ns = self.legacy.reported_until_ns.max(until_ns);
        if first {
            self.catch_up.offer(at, status.counts);
        }
        if self.catch_up.complete(at, status.snapshot_served) {
            link.status.resend();
            self.drop_matching_repairs();
        }
        self.choose_snapshot_source();
    }
}
