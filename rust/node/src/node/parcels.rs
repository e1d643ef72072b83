//! Sends and receives [`Parcel`]s: single messages to one peer, each of which goes out once, in the
//! link's next frame. The node does not resend a lost parcel. spec: wire-96

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use gabion_wire::{Envelope, LeaseRole, Parcel, Surveying, origin_weight};

use crate::LimiterSpec;
use crate::frame::Plan;
use crate::membership::link::Link;
use crate::node::Node;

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
    /// The peer has sent its leave message: it has stopped, or its gossip thread has.
    Left(u64),
}

/// A node's queues, with separate arrivals for leases, surveys and envelopes. It takes no parcels
/// about leases until it is [opened](Node::open_for_parcels).
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// What this member does with leases; `None` while nobody reads the arrivals.
    pub(super) role: Option<LeaseRole>,
    /// Encoded parcels that wait to be sent, by link id. No queue is empty.
    by_link: BTreeMap<usize, VecDeque<Vec<u8>>>,
    /// What has arrived about leases, and the peers that have left.
    arrivals: VecDeque<Arrival>,
    /// The survey messages that have arrived.
    pub(super) surveys: VecDeque<SurveyArrival>,
    /// The envelopes of the frame that is being read. They are handled after it.
    pub(super) envelopes: Vec<Envelope>,
}

impl Queues {
    pub(super) fn has_any(&self, link_id: usize) -> bool {
        self.by_link.contains_key(&link_id)
    }

    /// Queues a parcel for a link, or drops it if the link's queue is full.
    pub(super) fn push(&mut self, link_id: usize, parcel: &Parcel) {
        let queue = self.by_link.entry(link_id).or_default();
        if queue.len() < QUEUED_MAX {
            queue.push_back(parcel.encode());
        }
    }

    /// Queues an arrival for its reader. It is dropped if that queue is full, or if it is not part
    /// of a survey and nobody reads about leases.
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

    /// Moves as many of a link's parcels into a frame as fit.
    pub(super) fn plan(&mut self, link_id: usize, plan: &mut Plan) {
        let Some(queue) = self.by_link.get_mut(&link_id) else {
            return;
        };
        let room = plan.free_bytes.saturating_sub(Parcel::HEAD_BYTES);
        while let Some(next) = queue.front()
            && plan.parcels.len() + next.len() <= room
        {
            plan.parcels.extend(next);
            queue.pop_front();
        }
        if !plan.parcels.is_empty() {
            plan.free_bytes = room - plan.parcels.len();
        }
        if queue.is_empty() {
            self.by_link.remove(&link_id);
        }
    }

    /// Drops what waits for a link that went down. Its next peer may be another member.
    pub(super) fn forget(&mut self, link_id: usize) {
        self.by_link.remove(&link_id);
    }
}

/// The most entries that [`CarriesSurveys::lacking`] returns.
const LACKING_MAX: usize = 64;

/// Whether a peer can be asked in a survey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Respondent {
    /// It can, under this member id.
    Member(u64),
    /// Its link is down.
    Down,
    /// It is older than release 0.5.
    Outdated,
    /// It counts under another secret, so its keys mean nothing here.
    OtherSecret,
}

/// A message of a survey that has arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurveyArrival {
    /// The sender's member id.
    pub from: u64,
    /// Identifies the survey.
    pub token: u64,
    /// What it says.
    pub message: Surveying,
}

/// A node as a carrier of surveys.
pub trait CarriesSurveys {
    /// The peers that are up or configured. Scans every link.
    fn respondents(&self) -> Vec<(SocketAddr, Respondent)>;
    /// The wire names of the limiters that a peer lacks, each with its address. The list is capped.
    fn lacking(&self) -> Vec<(SocketAddr, u64)>;
    /// Queues a message, unless the member's link is down or busy.
    fn send_survey(&mut self, member: u64, token: u64, message: Surveying);
    /// The next message from a peer.
    fn next_survey_arrival(&mut self) -> Option<SurveyArrival>;
}

impl Node {
    /// Starts taking parcels, and tells the peers this member's role.
    pub fn open_for_parcels(&mut self, role: LeaseRole) {
        let old = self.parcels.role.replace(role);
        // Until now, the status has said that this member has no leases.
        if old.unwrap_or(LeaseRole::Without) != role {
            self.membership.announce_status(&mut self.cx);
        }
    }

    /// The peers that parcels can be sent to. Scans every link.
    pub fn parcel_peers(&self) -> Vec<Peer> {
        self.reachable_links()
            .filter_map(|link| {
                let status = link.status().peer()?;
                Some(Peer {
                    member: origin_weight(link.origin()?),
                    // `exact` says that the peer has exact rules or concurrency slots.
                    role: status.exact.then_some(status.lease_role),
                    is_leaving: status.leaving,
                })
            })
            .collect()
    }

    /// Queues a parcel, unless the member's link is down or busy.
    pub fn send_parcel(&mut self, member: u64, parcel: &Parcel) {
        // `link_to` is a quick lookup, but knows only the peers with exact rules or slots.
        let known = self.link_to(member).filter(|link| link.is_up());
        let link = known.or_else(|| {
            self.reachable_links()
                .find(|link| link.origin().map(origin_weight) == Some(member))
        });
        let Some(link_id) = link.map(Link::id) else {
            return;
        };
        self.parcels.push(link_id, parcel);
        self.touch(link_id);
    }

    /// Whether a peer is known to lack the limiter with this wire name. False until the peer's list
    /// of limiters has arrived.
    pub fn lacks_limiter(&self, member: u64, name: u64) -> bool {
        let (Some(link), Some(limiter)) = (self.link_to(member), self.limiter_named(name)) else {
            return false;
        };
        let is_listed = self.cx.limiters[usize::from(limiter)].digest != LimiterSpec::UNLISTED;
        is_listed && link.has_listed_limiters() && !link.enforces(limiter)
    }

    /// Whether a peer has other settings for one of this member's limiters.
    pub fn differs_in_limiter(&self, member: u64, name: u64) -> bool {
        let (Some(link), Some(limiter)) = (self.link_to(member), self.limiter_named(name)) else {
            return false;
        };
        let mut differing = link.differences().differing.iter();
        differing.any(|(known, _)| *known == limiter)
    }

    /// The next thing that a peer has said.
    pub fn next_arrival(&mut self) -> Option<Arrival> {
        self.parcels.arrivals.pop_front()
    }

    /// The links that are up, and whose peers are compatible with this member.
    fn reachable_links(&self) -> impl Iterator<Item = &Link> {
        let links = self.membership.links().live();
        links.filter(|link| self.membership.is_compatible(link))
    }

    fn respondent(&self, link: &Link) -> Respondent {
        if !link.is_up() {
            return Respondent::Down;
        }
        if self.membership.has_other_secret(link) {
            return Respondent::OtherSecret;
        }
        if link.is_outdated() {
            return Respondent::Outdated;
        }
        match (link.origin(), link.status().peer()) {
            (Some(origin), Some(_)) => Respondent::Member(origin_weight(origin)),
            // The status is still on its way.
            _ => Respondent::Down,
        }
    }
}

impl CarriesSurveys for Node {
    fn respondents(&self) -> Vec<(SocketAddr, Respondent)> {
        let peers = self.membership.links().members();
        peers
            .map(|link| (link.addr(), self.respondent(link)))
            .collect()
    }

    fn lacking(&self) -> Vec<(SocketAddr, u64)> {
        let links = Vec::from_iter(self.membership.links().live());
        let limiters = &self.cx.limiters;
        let mut lacking = Vec::new();
        for index in 0..limiters.configured() {
            if limiters[index].digest == LimiterSpec::UNLISTED {
                continue;
            }
            let Ok(limiter) = index.try_into() else {
                continue;
            };
            let name = limiters.listed_name(index);
            for link in links.iter().filter(|link| !link.enforces(limiter)) {
                lacking.push((link.addr(), name));
                if lacking.len() == LACKING_MAX {
                    return lacking;
                }
            }
        }
        lacking
    }

    fn send_survey(&mut self, member: u64, token: u64, message: Surveying) {
        self.send_parcel(member, &Parcel::Survey(token, message));
    }

    fn next_survey_arrival(&mut self) -> Option<SurveyArrival> {
        self.parcels.surveys.pop_front()
    }
}
