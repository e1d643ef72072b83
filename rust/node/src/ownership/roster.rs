//! Finds the owner of a key, and makes sure that only one member answers for it.
//!
//! There is no election. A member's *view* is the set of members that it takes for owners. It asks
//! the member of its view that ranks highest for the key, by rendezvous hashing, so a change of
//! members moves only that member's keys. spec: exa-2
//!
//! Views differ while members join and leave, and two owners of one key could each grant its whole
//! limit. So every member announces its view to every peer. An owner answers for a key only while
//! it is in every announced view, and ranks highest in their union. spec: exa-4, exa-5
//!
//! A channel begins with a *greeting*: the sender's exact rules, itself if it is an owner, and
//! `Greeted`. The peer replies with its view and `Synced`. A view travels as changes, `Added` and
//! `Removed`. View changes wait until the receiver has the sender's counts, and follow the
//! registration of held grants, so a new owner knows every earlier grant or its hits. spec: exa-3,
//! exa-6
//!
//! A member starts over as an owner when it has lost all its channels, and again when it gets its
//! first view after that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion_admit::exact::Counter;
use gabion_wire::Message;

use super::{Event, Outgoing, send};
use crate::limits::{MAX_LIMITERS, MAX_PEERS};

/// A member's rank for a counter, by rendezvous hashing. The member id breaks ties. spec: exa-2
pub fn rank(member: u64, counter: Counter) -> (u64, u64) {
    let (_, key) = counter;
    (mix(mix(member ^ key.a) ^ key.b), member)
}

/// The finalizer of SplitMix64: every input bit affects every output bit.
fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// What a peer with an open channel has said, and has been told.
#[derive(Clone, Debug, Default, Hash)]
struct Peer {
    /// The wire names of its exact limiters.
    rules: Arc<BTreeSet<u64>>,
    /// The rules of a greeting that is not complete yet.
    next_rules: BTreeSet<u64>,
    /// The peer's view, as it has announced it.
    view: BTreeSet<u64>,
    /// Whether its first greeting is complete, so that its rules are known.
    has_greeted: bool,
    /// Whether it has answered a greeting, so that its view, grants and counts have arrived.
    has_synced: bool,
    /// This member's view, as last announced to the peer.
    told: BTreeSet<u64>,
    /// Each greeting is answered by one `Synced`. These count the answers that are still to be sent
    /// and to be received.
    syncs_owed: u32,
    syncs_awaited: u32,
}

/// This member's view, and its peers'.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Roster {
    /// This member's id.
    me: u64,
    rules: Arc<BTreeSet<u64>>,
    /// The rules that a reload has added. This member answers no ask under them until every peer
    /// has answered its new greeting. spec: exa-18
    joining: BTreeSet<u64>,
    peers: BTreeMap<u64, Peer>,
    /// Whether this member has its peers' counts, and is not leaving.
    is_ready: bool,
    /// Whether some peer's channel is not open yet.
    is_opening: bool,
    /// Whether this member is starting, and still waits for a listed peer to answer.
    awaits_peer: bool,
    /// Whether this member offers itself as an owner, by putting itself in its own view.
    is_owner: bool,
    /// Whether the view must be computed again.
    is_stale: bool,
    view: BTreeSet<u64>,
    /// The union of this member's view and its peers'.
    named: BTreeSet<u64>,
    /// Whether this member is in its own view and in every view that a peer has announced.
    is_accepted: bool,
}

impl Roster {
    pub(super) fn new(me: u64, rules: BTreeSet<u64>) -> Roster {
        Roster {
            me,
            rules: Arc::new(rules),
            ..Roster::default()
        }
    }

    /// Takes the rules of a reload, and greets every peer again. spec: exa-18
    pub(super) fn set_rules(&mut self, rules: BTreeSet<u64>, out: &mut Vec<Outgoing>) {
        self.joining.extend(rules.difference(&self.rules));
        self.rules = Arc::new(rules);
        for (&member, peer) in &mut self.peers {
            let rules = self.rules.iter().copied().map(Message::Rule);
            for message in rules.chain([Message::Greeted]) {
                send(out, member, message);
            }
            peer.syncs_awaited += 1;
        }
        self.is_stale = true;
    }

    /// Whether every peer has answered every greeting.
    pub(super) fn is_answered(&self) -> bool {
        self.peers.values().all(|peer| peer.syncs_awaited == 0)
    }

    pub(super) fn me(&self) -> u64 {
        self.me
    }

    /// The members that have an open channel.
    pub(super) fn peers(&self) -> impl Iterator<Item = u64> + '_ {
        self.peers.keys().copied()
    }

    /// Whether this member may be an owner. It must have heard from all peers, since any may hold
    /// grants.
    pub(super) fn is_qualified(&self) -> bool {
        self.is_ready && (self.is_owner || self.has_heard_from_all())
    }

    pub(crate) fn rules(&self) -> &BTreeSet<u64> {
        &self.rules
    }

    /// A member's exact rules; `None` if they are unknown.
    fn rules_of(&self, member: u64) -> Option<&Arc<BTreeSet<u64>>> {
        if member == self.me {
            return Some(&self.rules);
        }
        let peer = self.peers.get(&member)?;
        peer.has_greeted.then_some(&peer.rules)
    }

    pub(crate) fn has_rule(&self, member: u64, name: u64) -> bool {
        self.rules_of(member)
            .is_some_and(|rules| rules.contains(&name))
    }

    /// The members of the view that have the rule with this wire name.
    pub(crate) fn owners(&self, name: u64) -> impl Iterator<Item = u64> + '_ {
        let view = self.view.iter().copied();
        view.filter(move |member| self.has_rule(*member, name))
    }

    pub(crate) fn all_owners(&self) -> impl Iterator<Item = (u64, Arc<BTreeSet<u64>>)> + '_ {
        self.view
            .iter()
            .filter_map(|&member| Some((member, Arc::clone(self.rules_of(member)?))))
    }

    /// Whether every peer has announced the same view as this member's.
    pub(crate) fn is_agreed(&self) -> bool {
        self.peers
            .values()
            .all(|peer| peer.has_synced && peer.view == self.view)
    }

    /// Whether any view, this member's included, has this member as an owner.
    pub(super) fn is_named(&self) -> bool {
        self.named.contains(&self.me)
    }

    /// The member to ask.
    pub(super) fn owner(&self, counter: Counter) -> Option<u64> {
        let (name, _) = counter;
        let owners = self.owners(name);
        owners.max_by_key(|member| rank(*member, counter))
    }

    /// `Ok` if this member may answer for a counter. Otherwise names the member, if any, that
    /// someone may be asking instead. spec: exa-5
    pub(super) fn may_answer(&self, counter: Counter) -> Result<(), Option<u64>> {
        let (name, _) = counter;
        if self.joining.contains(&name) {
            return Err(None);
        }
        // A member whose rules are unknown may have this one.
        let named = self.named.iter().copied().filter(|member| {
            self.rules_of(*member)
                .is_none_or(|rules| rules.contains(&name))
        });
        match named.max_by_key(|member| rank(*member, counter)) {
            Some(first) if first == self.me && self.is_accepted => Ok(()),
            // This member ranks highest, but some view lacks it, and may give the key to another.
            Some(first) if first == self.me => Err(None),
            other => Err(other),
        }
    }

    pub(super) fn has_greeted(&self, member: u64) -> bool {
        self.peers.get(&member).is_some_and(|peer| peer.has_greeted)
    }

    /// Whether a member's grants and counts from before the channel opened have arrived.
    pub(super) fn has_synced(&self, member: u64) -> bool {
        member == self.me || self.peers.get(&member).is_some_and(|peer| peer.has_synced)
    }

    pub(super) fn set_ready(&mut self, is_ready: bool, is_opening: bool) {
        self.is_ready = is_ready;
        self.is_opening = is_opening;
    }

    pub(super) fn set_awaits_peer(&mut self, awaits_peer: bool) {
        self.awaits_peer = awaits_peer;
    }

    /// Whether this member should not become an owner yet, although it may.
    ///
    /// A silent peer may be running, and ignore this member until its discovery lists it. That peer
    /// could not ask for this member's keys, and no other owner would answer for them. But the peer
    /// may also be down, so no rule is left without an owner for its sake. spec: exa-3
    fn leaves_keys_to_peers(&self) -> bool {
        self.awaits_peer && self.rules.iter().all(|name| self.has_other_owner(*name))
    }

    /// Whether a peer offers itself as an owner for the rule with this wire name.
    fn has_other_owner(&self, name: u64) -> bool {
        let mut peers = self.peers.iter();
        peers.any(|(id, peer)| peer.view.contains(id) && peer.rules.contains(&name))
    }

    fn review_role(&mut self) {
        let is_owner = self.is_qualified() && (self.is_owner || !self.leaves_keys_to_peers());
        if self.is_owner != is_owner {
            self.is_owner = is_owner;
            self.is_stale = true;
        }
    }

    fn has_heard_from_all(&self) -> bool {
        if self.is_opening {
            return false;
        }
        // A peer's view can name a member whose channel does not exist yet.
        self.peers.values().all(|peer| {
            peer.has_synced
                && peer
                    .view
                    .iter()
                    .all(|member| *member == self.me || self.peers.contains_key(member))
        })
    }

    pub(super) fn handle(&mut self, event: Event, out: &mut Vec<Outgoing>) {
        match event {
            Event::Opened(member) => {
                let told = BTreeSet::from_iter(self.is_owner.then_some(self.me));
                let rules = self.rules.iter().copied().map(Message::Rule);
                let greeting = rules.chain(told.iter().copied().map(Message::Added));
                for message in greeting.chain([Message::Greeted]) {
                    send(out, member, message);
                }
                let peer = Peer {
                    told,
                    syncs_awaited: 1,
                    ..Peer::default()
                };
                self.peers.insert(member, peer);
            }
            Event::Closed(member) => {
                let had_synced = self.peers.remove(&member).is_some_and(|p| p.has_synced);
                // A member that loses its last synced peer stops being an owner, and qualifies
                // anew. It may have been stalled, and all peers may have given its keys to others.
                self.is_owner &= !had_synced || self.peers.values().any(|peer| peer.has_synced);
                self.is_stale = true;
            }
            Event::Message(from, message) => self.on_message(from, message, out),
        }
    }

    fn on_message(&mut self, from: u64, message: Message, out: &mut Vec<Outgoing>) {
        if message == Message::Synced {
            // If this is the first peer to sync, the member was alone until now. It stops being an
            // owner until it has heard from all others, as a new member must.
            self.is_owner &= self.peers.values().any(|peer| peer.has_synced);
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        // The caps bound the memory that a peer can take. Messages beyond them are ignored.
        match message {
            Message::Rule(name) if peer.next_rules.len() < MAX_LIMITERS => {
                peer.next_rules.insert(name);
                return;
            }
            Message::Greeted => {
                peer.rules = Arc::new(std::mem::take(&mut peer.next_rules));
                peer.has_greeted = true;
                peer.syncs_owed += 1;
            }
            Message::Synced => {
                peer.has_synced = true;
                peer.syncs_awaited = peer.syncs_awaited.saturating_sub(1);
            }
            Message::Added(member) if peer.view.len() < 2 * MAX_PEERS => {
                peer.view.insert(member);
            }
            Message::Removed(member) => {
                peer.view.remove(&member);
                // The peer may have found that member dead, and a ping checks that here too.
                // spec: exa-12
                send(out, member, Message::Ping);
            }
            _ => return,
        }
        self.is_stale = true;
    }

    /// Recomputes the view if anything has changed, and returns whether it did so.
    pub(super) fn review(&mut self) -> bool {
        self.review_role();
        if !std::mem::take(&mut self.is_stale) {
            return false;
        }
        if self.is_answered() {
            self.joining.clear();
        }
        // A peer is an owner if it has put itself in its own view.
        let owners = self.peers.iter();
        let owners = owners.filter(|(id, peer)| peer.has_greeted && peer.view.contains(id));
        let own = self.is_owner.then_some(self.me);
        self.view = owners.map(|(id, _)| *id).chain(own).collect();
        self.is_accepted = self.is_owner;
        self.named.clone_from(&self.view);
        for peer in self.peers.values().filter(|peer| peer.has_synced) {
            self.is_accepted &= peer.view.contains(&self.me);
            self.named.extend(&peer.view);
        }
        true
    }

    /// Sends each peer what has changed in the view.
    ///
    /// The peer may act after any one of those messages. They are therefore ordered so that no
    /// intermediate view lets it answer for a key that neither the old nor the new view gives it.
    pub(super) fn announce(&mut self, out: &mut Vec<Outgoing>) {
        for (&to, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.has_greeted) {
            let added = self.view.difference(&peer.told).copied();
            let removed = peer.told.difference(&self.view).copied();
            let mut changes: Vec<_> = added
                .map(Message::Added)
                .chain(removed.map(Message::Removed))
                .collect();
            // First what restricts the peer: its own removal, and new rivals. Then what lets it
            // answer.
            changes.sort_by_key(|change| match *change {
                Message::Removed(member) if member == to => 0,
                Message::Added(member) if member != to => 1,
                _ => 2,
            });
            let syncs = std::mem::take(&mut peer.syncs_owed);
            changes.extend((0..syncs).map(|_| Message::Synced));
            // With `after_counts`, a message waits until the peer has this member's counts.
            out.extend(changes.into_iter().map(|message| Outgoing {
                to,
                message,
                after_counts: true,
            }));
            peer.told.clone_from(&self.view);
        }
    }
}
