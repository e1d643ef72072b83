//! Sends and receives [`Parcel`]s. Each goes out once, in the link's next frame. spec: wire-96

use std::collections::{BTreeMap, VecDeque};

use gabion_wire::internal::{Envelope, LeaseRole, Parcel};
use gabion_wire::origin_weight;

use crate::LimiterSpec;
use crate::frame::Plan;
use crate::membership::link::Link;
use crate::node::Node;
use crate::node::surveys::SurveyArrival;

/// The most parcels that wait for one link, and the most that wait to be read.
const QUEUED_MAX: usize = 4_096;

/// A peer whose link is up, and whose status is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its member id.
    pub member: u64,
    /// What it does with leases. `None` if it has neither exact rules nor slots.
    pub role: Option<LeaseRole>,
    /// Whether it has begun to stop.
    pub is_leaving: bool,
}

/// What a peer has said, with its member id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// A parcel.
    Parcel(u64, Parcel),
    /// It has stopped, or its driver has.
    Left(u64),
}

/// A node's queues. It takes no parcels about leases until it is
/// [opened](Node::open_for_parcels).
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// `None` while nobody reads the arrivals.
    pub(super) role: Option<LeaseRole>,
    by_link: BTreeMap<usize, VecDeque<Vec<u8>>>,
    arrivals: VecDeque<Arrival>,
    pub(super) surveys: VecDeque<SurveyArrival>,
    /// Those of the frame that is being read. They are handled after it.
    pub(super) envelopes: Vec<Envelope>,
}

impl Queues {
    pub(super) fn has_any(&self, at: usize) -> bool {
        self.by_link.contains_key(&at)
    }

    /// Queues a parcel for a link, unless that is busy.
    pub(super) fn push(&mut self, at: usize, parcel: &Parcel) {
        let queue = self.by_link.entry(at).or_default();
        if queue.len() < QUEUED_MAX {
            queue.push_back(parcel.encode());
        }
    }

    pub(super) fn receive(&mut self, arrival: Arrival) {
        if let Arrival::Parcel(from, Parcel::Survey(token, message)) = arrival {
            let arrival = SurveyArrival {
                from,
                token,
                message,
            };
            if self.surveys.len() < QUEUED_MAX {
                self.surveys.push_back(arrival);
            }
        } else if self.role.is_some() && self.arrivals.len() < QUEUED_MAX {
            self.arrivals.push_back(arrival);
        }
    }

    pub(super) fn plan(&mut self, at: usize, plan: &mut Plan) {
        let Some(queue) = self.by_link.get_mut(&at) else {
            return;
        };
        let room = plan.free_bytes.saturating_sub(Parcel::HEAD_BYTES);
        while let Some(next) = queue.front() {
            if plan.parcels.len() + next.len() > room {
                break;
            }
            plan.parcels.extend(next);
            queue.pop_front();
        }
        if !plan.parcels.is_empty() {
            plan.free_bytes = room - plan.parcels.len();
        }
        if queue.is_empty() {
            self.by_link.remove(&at);
        }
    }

    /// Drops what waits for a link that went down. Its next peer may be another member.
    pub(super) fn forget(&mut self, at: usize) {
        self.by_link.remove(&at);
    }
}

impl Node {
    /// Starts taking parcels, and tells the peers this member's role.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn open_for_parcels(&mut self, role: LeaseRole) {
        let old = self.parcels.role.replace(role);
        if old.unwrap_or(LeaseRole::Without) != role {
            self.membership.announce_status(&mut self.cx);
        }
    }

    /// The peers that parcels can be sent to. Scans every link.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn parcel_peers(&self) -> Vec<Peer> {
        self.reachable_links()
            .filter_map(|link| {
                let status = link.status().peer()?;
                Some(Peer {
                    member: origin_weight(link.origin()?),
                    role: status.exact.then(|| status.lease_role()),
                    is_leaving: status.leaving,
                })
            })
            .collect()
    }

    /// Queues a parcel, unless the member's link is down or busy.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn send_parcel(&mut self, member: u64, parcel: &Parcel) {
        let known = self.link_to(member).filter(|link| link.is_up());
        let link = known.or_else(|| {
            self.reachable_links()
                .find(|link| link.origin().map(origin_weight) == Some(member))
        });
        let Some(at) = link.map(Link::id) else {
            return;
        };
        let status = link.and_then(|link| link.status().peer());
        let earlier = status.and_then(|status| parcel.for_release(status.release()));
        self.parcels.push(at, earlier.as_ref().unwrap_or(parcel));
        self.touch(at);
    }

    /// Whether a peer has listed its limiters, and not the one that has this wire name here.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn lacks_limiter(&self, member: u64, name: u64) -> bool {
        let (Some(link), Some(limiter)) = (self.link_to(member), self.limiter_named(name)) else {
            return false;
        };
        let is_listed = self.cx.limiters[usize::from(limiter)].digest != LimiterSpec::UNLISTED;
        is_listed && link.has_listed_limiters() && !link.enforces(limiter)
    }

    /// Whether a peer has other settings for one of this member's limiters.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn differs_in_limiter(&self, member: u64, name: u64) -> bool {
        let (Some(link), Some(limiter)) = (self.link_to(member), self.limiter_named(name)) else {
            return false;
        };
        let mut differing = link.differences().differing.iter();
        differing.any(|(known, _)| *known == limiter)
    }

    /// The next thing that a peer has said.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn next_arrival(&mut self) -> Option<Arrival> {
        self.parcels.arrivals.pop_front()
    }
}

impl Node {
    fn reachable_links(&self) -> impl Iterator<Item = &Link> {
        let links = self.membership.links().iter();
        links.filter(|link| {
            link.is_up() && !link.is_alias() && !self.membership.has_other_secret(link)
        })
    }
}
