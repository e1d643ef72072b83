//! Tracks what a usage export from this member may lack (spec: use-8).
//!
//! A usage export must say when it is incomplete. It lacks a peer that is up or listed by
//! discovery, unless its link is caught up and has carried a frame within 2.5 keepalives, or the
//! peer has announced its stop (spec: use-15). A peer that has timed out and is no longer listed
//! may still be counting behind a network partition, so it is missing for an hour too.
//!
//! For a rule's previous period, such as yesterday for a daily quota, a peer is missing only if it
//! was not caught up at any time from 750 ms after the period's end. The hits that a crashed member
//! had neither published nor saved are a gap of another kind (spec: use-16).
// defines: use-5

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use gabion_node::{Node, Now, Source, SourceStanding};
use gabion_rule::{ClusterTime, Monotonic};

use crate::status::{Departure, ExportStatus, FormerKeys, Lag, PeerBehind};

const SECOND_NS: u64 = 1_000_000_000;
/// A peer that goes down within this time of its last frame cannot have timed out, so it has
/// announced its leave.
const LEAVE_SILENCE_NS: u64 = 4 * SECOND_NS;
/// How long a peer that has timed out, and that discovery no longer lists, is assumed to be still
/// counting.
const VANISHED_NS: u64 = 3_600 * SECOND_NS;
/// A link that is up and caught up is assumed to have delivered all counts older than this.
/// Keepalives are rare in large clusters, so a longer silence does not mean that counts are
/// missing.
const DELIVERY_NS: u64 = 2 * SECOND_NS;
/// The most peers that are remembered after their links are gone.
const PEERS_MAX: usize = 8_192;
/// The most peers that the status lists as behind.
const SHOWN_MAX: usize = 32;

/// What a member knows of the keys that have left one lookup.
#[derive(Clone, Debug)]
pub struct KnownKeys {
    /// The lookup's name.
    pub lookup: String,
    /// When the latest key left whose text this member does not know; 0 for none.
    pub unnamed_s: u64,
}

/// What a member's state file could not restore.
#[derive(Clone, Debug)]
pub struct StateLoss {
    /// Whether the member has started without a usable file, and this may not be its first start.
    pub has_no_counts: bool,
    /// The time from the file's last save to a later save that failed, in seconds since 1970. The
    /// hits of that time are not in the file.
    pub unsaved_s: Option<RangeInclusive<u64>>,
}

/// What the driver knows at an exchange with [`Billing`].
pub struct Circumstances {
    /// The time of the exchange.
    pub cluster: ClusterTime,
    /// What the state file could not restore.
    pub loss: StateLoss,
    /// Whether the counter table has the counts of the state file and of the peers.
    pub has_counts: bool,
}

/// The store of customers' names, and of the gaps in usage that members tell each other about.
///
/// A counter has only a hash of its key, so an export needs the names too. `gabion-observe` keeps
/// them, and the gossip node replicates and saves them.
pub trait Billing: Send {
    /// Gives the node what has changed in the store, and takes what peers have sent. Returns what
    /// is known of each lookup, or `None` if nothing has changed.
    fn exchange(
        &mut self,
        node: &mut Node,
        circumstances: &Circumstances,
    ) -> Option<Vec<KnownKeys>>;
}

/// A peer that is up or listed, or has vanished.
#[derive(Clone, Copy)]
struct Peer {
    /// The node's last report on the link to the peer.
    source: Source,
    /// The time up to which its counts have arrived; zero if they never have.
    through: ClusterTime,
    /// The time of its last frame.
    heard_at: Monotonic,
    /// Whether it has timed out without announcing its leave, and so may still be counting.
    has_vanished: bool,
}

impl Peer {
    /// Updates a peer from its link. `before` is the peer at the same address at the last call.
    fn of(source: Source, before: Option<Peer>, now: Now) -> Peer {
        let was_up = before.is_some_and(|before| before.source.is_up);
        let has_vanished = match before {
            _ if source.is_up || source.standing == SourceStanding::Stopped => false,
            // The link has just gone down: by a timeout if the silence was long, or else by a
            // leave.
            _ if was_up => source.silent_ns >= LEAVE_SILENCE_NS,
            Some(before) => before.has_vanished,
            None => false,
        };
        let through = match source.standing {
            SourceStanding::Current => {
                let behind_ns = source.silent_ns.min(DELIVERY_NS);
                now.cluster.saturating_sub(behind_ns)
            }
            // A stopped peer counts nothing more, so its counts stay complete.
            SourceStanding::Stopped => now.cluster,
            // Its counts are not known to be complete now, so the time does not advance.
            _ => before.map_or(ClusterTime::ZERO, |before| before.through),
        };
        Peer {
            source,
            through,
            heard_at: now.mono.saturating_sub(source.silent_ns),
            has_vanished,
        }
    }

    /// Updates a peer to which the node no longer has a link. If it was last seen up, a long
    /// silence means that it has vanished, as in `of`.
    fn unlinked(mut self, now: Now) -> Peer {
        self.has_vanished |=
            now.mono.nanos_since(self.heard_at) >= LEAVE_SILENCE_NS && self.source.is_up;
        self.source.is_up = false;
        self.source.is_listed = false;
        self.source.standing = SourceStanding::Unreachable;
        self
    }

    /// Why the peer's counts may be missing; `None` if they are current.
    ///
    /// A stopped peer is listed too, but `status` marks it with `has_stopped`. A peer under another
    /// secret hashes its keys differently, so its counts match no key here.
    fn lag(&self) -> Option<Lag> {
        match self.source.standing {
            SourceStanding::Current => None,
            SourceStanding::EarlierRelease => Some(Lag::EarlierRelease),
            SourceStanding::CatchingUp => Some(Lag::CatchingUp),
            SourceStanding::Unreachable | SourceStanding::Stopped => Some(Lag::Unreachable),
            SourceStanding::OtherSecret => Some(Lag::OtherSecret),
        }
    }
}

/// The state of every peer whose counts an export needs.
#[derive(Default)]
pub(crate) struct Exports {
    peers: BTreeMap<SocketAddr, Peer>,
    /// The last result of `Billing::exchange`: what is known of each lookup's former keys.
    pub(crate) former: Vec<KnownKeys>,
    /// The last peer to be neither up nor listed any more, and the time of its last frame.
    departed: Option<(SocketAddr, ClusterTime)>,
}

impl Exports {
    /// Updates each peer from the node's links, and forgets the peers that can no longer have
    /// counts.
    pub(crate) fn observe(&mut self, sources: impl Iterator<Item = Source>, now: Now) {
        let mut before = std::mem::take(&mut self.peers);
        for source in sources {
            let peer = Peer::of(source, before.remove(&source.addr), now);
            self.peers.insert(source.addr, peer);
        }
        for (addr, peer) in before.into_iter().take(PEERS_MAX) {
            self.peers.insert(addr, peer.unlinked(now));
        }
        let up = self.peers.values().filter(|peer| peer.source.is_up);
        let up = Vec::from_iter(up.map(|peer| peer.source.node));
        self.peers.retain(|_, peer| {
            let Source { node, .. } = peer.source;
            // An address that never answered is no departure, nor is a peer that has only moved to
            // another address. `left_at` is the time of its last frame, converted to cluster time.
            let was_met = node.is_some() || peer.through > ClusterTime::ZERO;
            let has_left = was_met && !peer.source.is_listed && !up.contains(&node);
            let left_at = now
                .cluster
                .saturating_sub(now.mono.nanos_since(peer.heard_at));
            if has_left && self.departed.is_none_or(|(_, known)| known < left_at) {
                self.departed = Some((peer.source.addr, left_at));
            }
            // A vanished peer is forgotten early if its node id is up at another address.
            let may_run = peer.has_vanished && now.mono < peer.heard_at + VANISHED_NS;
            peer.source.is_up || peer.source.is_listed || may_run && !up.contains(&node)
        });
    }

    /// Whether a peer has fallen silent without announcing its leave.
    pub(crate) fn has_lost_peer(&self) -> bool {
        self.peers.values().any(|peer| peer.has_vanished)
    }

    /// The `exports` object of the status. `is_loading` says that the counter table still lacks
    /// counts, and `unsettled_lookups` names the lookups in which a peer differs at present.
    pub(crate) fn status(&self, is_loading: bool, unsettled_lookups: Vec<String>) -> ExportStatus {
        let mut peers = Vec::from_iter(&self.peers);
        // The peer that is furthest behind comes first, and sets the time for the whole export.
        peers.sort_by_key(|(_, peer)| peer.through);
        let behind = peers.iter().filter_map(|(addr, peer)| {
            Some(PeerBehind {
                reason: peer.lag()?,
                address: addr.to_string(),
                has_stopped: peer.source.standing == SourceStanding::Stopped,
                through_unix_ms: peer.through.as_millis(),
            })
        });
        let former = self.former.iter().map(|known| FormerKeys {
            lookup: known.lookup.clone(),
            unnamed_unix_s: known.unnamed_s,
        });
        ExportStatus {
            through_unix_ms: peers.first().map(|(_, peer)| peer.through.as_millis()),
            peers_behind: behind.take(SHOWN_MAX).collect(),
            last_departure: self.departed.map(|(addr, left_at)| Departure {
                address: addr.to_string(),
                unix_s: left_at.as_nanos().div_ceil(SECOND_NS),
            }),
            is_loading,
            former_keys: former.collect(),
            unsettled_lookups,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(port: u16, standing: SourceStanding, is_listed: bool, silent_s: u64) -> Source {
        Source {
            addr: ([127, 0, 0, 1], port).into(),
            node: Some(port.into()),
            standing,
            is_listed,
            is_up: standing != SourceStanding::Unreachable,
            silent_ns: silent_s * SECOND_NS,
        }
    }

    /// The ports of the peers that are behind after a look, and through which second each is.
    fn look(exports: &mut Exports, at_s: u64, sources: &[Source]) -> Vec<(String, u64)> {
        let now = Now {
            mono: Monotonic::from_nanos(at_s * SECOND_NS),
            cluster: ClusterTime::from_nanos(at_s * SECOND_NS),
        };
        exports.observe(sources.iter().copied(), now);
        let behind = exports.status(false, Vec::new()).peers_behind;
        let behind = behind.iter().map(|peer| {
            let port = peer.address.replace("127.0.0.1:", "");
            (port, peer.through_unix_ms / 1_000)
        });
        behind.collect()
    }

    #[test]
    fn a_peer_is_missing_while_it_is_listed_or_may_be_cut_off() {
        use SourceStanding::{Current, Unreachable};
        let mut exports = Exports::default();
        let all = [1, 2, 3].map(|port| source(port, Current, true, 0));
        assert_eq!(look(&mut exports, 100, &all), []);
        // 1 is silent, 2 has left and is no longer listed, and 3 has timed out and is not either.
        let later = [
            source(1, Unreachable, true, 9),
            source(2, Unreachable, false, 0),
            source(3, Unreachable, false, 9),
        ];
        let missing = [("1".to_owned(), 100), ("3".to_owned(), 100)];
        assert_eq!(look(&mut exports, 109, &later), missing);
        assert_eq!(look(&mut exports, 3_000, &later[..1]), missing);
        assert_eq!(look(&mut exports, 4_000, &later[..1]), missing[..1]);
        assert_eq!(look(&mut exports, 4_001, &all), []);
    }
}
