//! Carries the messages of surveys, which travel as parcels. spec: wire-99

use std::net::SocketAddr;

use gabion_wire::internal::{Parcel, Surveying};
use gabion_wire::origin_weight;

use crate::LimiterSpec;
use crate::membership::link::Link;
use crate::node::Node;

const LACKING_MAX: usize = 64;

/// Whether a peer can be asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Respondent {
    /// It can, under this member id.
    Member(u64),
    /// It can, but its release takes no inquiry, and would drop the parcels beside one.
    WithoutInquiries(u64),
    /// Its link is down.
    Down,
    /// Its release has no surveys.
    Earlier,
    /// It counts under another secret, so its keys mean nothing here.
    OtherSecret,
}

/// A message that has arrived.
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
    fn respondent(&self, link: &Link) -> Respondent {
        if !link.is_up() {
            return Respondent::Down;
        }
        if self.membership.has_other_secret(link) {
            return Respondent::OtherSecret;
        }
        match (link.origin(), link.status().peer()) {
            (Some(origin), Some(status))
                if status.release() >= Surveying::RELEASE_WITH_INQUIRIES =>
            {
                Respondent::Member(origin_weight(origin))
            }
            (Some(origin), Some(status)) if status.release() > 0 => {
                Respondent::WithoutInquiries(origin_weight(origin))
            }
            // Its status may be on its way, unless it is of the release that sends none.
            (_, None) if !self.has_legacy_peer() => Respondent::Down,
            _ => Respondent::Earlier,
        }
    }
}

impl CarriesSurveys for Node {
    fn respondents(&self) -> Vec<(SocketAddr, Respondent)> {
        let links = self.membership.links().iter();
        let peers = links.filter(|link| !link.is_alias() && (link.is_up() || link.is_configured()));
        peers
            .map(|link| (link.addr(), self.respondent(link)))
            .collect()
    }

    fn lacking(&self) -> Vec<(SocketAddr, u64)> {
        let links = self.membership.links().iter();
        let links = Vec::from_iter(links.filter(|link| link.is_up() && !link.is_alias()));
        let limiters = &self.cx.limiters;
        let mut lacking = Vec::new();
        for at in 0..limiters.configured() {
            if limiters[at].digest == LimiterSpec::UNLISTED {
                continue;
            }
            let Ok(limiter) = at.try_into() else {
                continue;
            };
            let name = limiters.listed_name(at, false);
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
