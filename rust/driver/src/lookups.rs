//! Compares this member's lookups with its peers', and reports the differences that last.
//!
//! Each member reads its lists by itself, so members gossip a digest of each list. They poll their
//! sources at different times, so a difference is reported only after a grace period and two
//! polling intervals. The grace period starts again when both digests have changed. spec: lkp-7

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use gabion_node::Node;
use gabion_rule::attributes::Attributes;
use gabion_rule::lists::{Followed, Source, followed};
use gabion_rule::{Monotonic, flag_name};
use gabion_wire::LookupDigest;

use crate::status::LookupDifference;
use crate::view::hex;

const SECOND_NS: u64 = 1_000_000_000;
const GRACE_NS: u64 = Source::GRACE_S * SECOND_NS;
/// The least time between two log lines.
const REPEAT_NS: u64 = 60 * SECOND_NS;
/// The most differences in the status.
const SHOWN_MAX: usize = 64;

/// One lookup that differs at one peer: both digests when the difference began, and that time.
#[derive(Clone, Copy)]
struct Difference {
    /// This member's digest.
    ours: u64,
    theirs: u64,
    since: Monotonic,
}

/// The open differences, by the hash of the lookup's name and the peer.
#[derive(Default)]
pub(crate) struct Comparison {
    differences: BTreeMap<(u32, SocketAddr), Difference>,
    /// The lookups in which any peer differs at present, however briefly, for usage exports.
    pub(crate) unsettled: BTreeSet<String>,
    /// When the next line may be logged.
    quiet_until: Monotonic,
}

/// One digest for each name of a lookup. Lookups are among a policy's `attributes`, and `followed`
/// lists those that read a source. A lookup that has not been loaded has the digest 0.
///
/// Policies of different domains can use one name for different lists. The name then has the sum of
/// their distinct digests, which does not depend on their order.
fn digests_of(attributes: &Attributes) -> Vec<(LookupDigest, Followed<'_>)> {
    let mut all = Vec::<(LookupDigest, Followed<'_>)>::new();
    let mut seen = BTreeSet::new();
    for lookup in followed(attributes) {
        // Peers know a lookup by the upper half of the hash of its name. `flag_name` only supplies
        // that hash.
        let name = u32::try_from(flag_name(lookup.name) >> 32).unwrap_or(0);
        let digest = lookup.list.snapshot().map_or(0, |copy| copy.digest());
        if !seen.insert((lookup.name, digest)) {
            continue;
        }
        match all.iter_mut().find(|(_, first)| first.name == lookup.name) {
            Some((sum, _)) => sum.digest = sum.digest.wrapping_add(digest),
            None => all.push((LookupDigest { name, digest }, lookup)),
        }
    }
    all
}

impl Comparison {
    /// Gives the node this member's digests to send, and returns the differences that have lasted.
    pub(crate) fn run(
        &mut self,
        attributes: &Attributes,
        node: &mut Node,
        now: Monotonic,
    ) -> Vec<LookupDifference> {
        let own = digests_of(attributes);
        node.set_lookups(own.iter().map(|(digest, _)| *digest).collect());
        let before = std::mem::take(&mut self.differences);
        let mut lasting = Vec::new();
        self.unsettled.clear();
        for (peer, LookupDigest { name, digest }) in node.lookups_of_peers() {
            let Some((own, lookup)) = own
                .iter()
                .find(|(ours, _)| ours.name == name && ours.digest != digest)
            else {
                continue;
            };
            let new = Difference {
                ours: own.digest,
                theirs: digest,
                since: now,
            };
            // If both digests have changed, both members are following a source that keeps
            // changing, so the time starts again. If either is unchanged, that member may be stuck.
            let difference = match before.get(&(name, peer)) {
                Some(old) if old.ours == new.ours || old.theirs == new.theirs => *old,
                _ => new,
            };
            self.differences.insert((name, peer), difference);
            self.unsettled.insert(lookup.name.to_owned());
            let for_ns = now - difference.since;
            // A file has no polling interval, so it gets only the grace period.
            if for_ns >= GRACE_NS + 2 * lookup.source.every_ns().unwrap_or(0) {
                self.log(lookup, peer, now);
                lasting.push(LookupDifference {
                    lookup: lookup.name.to_owned(),
                    digest: hex(own.digest),
                    peer: peer.to_string(),
                    peer_digest: hex(digest),
                    for_s: for_ns / SECOND_NS,
                });
            }
        }
        lasting.into_iter().take(SHOWN_MAX).collect()
    }

    fn log(&mut self, lookup: &Followed<'_>, peer: SocketAddr, now: Monotonic) {
        let name = lookup.name;
        if now >= self.quiet_until {
            self.quiet_until = now + REPEAT_NS;
            tracing::error!(
                event = "lookup_differs",
                "lookup {name} has had other entries at {peer} for some time, so the two members \
                 can limit a client differently; check that both get the same from its source"
            );
        }
    }
}
