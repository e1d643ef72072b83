//! Collects the reasons why the ban or exemption of a network may hit a proxy, or miss its clients.
//!
//! Banning a proxy would lock out every client behind it. A *doubt* stops the command until the
//! operator confirms it. A *caveat* is only added to the answer. Each member knows only its own
//! requests and trusted proxies, so the member that takes the command asks the others, and adds
//! what it has not found itself. spec: ban-21, ban-22

use std::collections::BTreeMap;

use gabion_driver::{DriverHandle, Gap};
use gabion_rule::attributes::given::rival_client_addresses;
use gabion_rule::manual::Kind;
use gabion_rule::network::Network;
use gabion_rule::{Mode, RuleTable};
use gabion_support::prose::listed;
use serde::{Deserialize, Serialize};

use crate::instance::Limit;
use crate::peers::{Inquiry, NO_KEYS, Replies, json_len};
use crate::service::Admin;
use crate::survey::unanswered;

/// The most doubts, and the most caveats, of peers in one answer.
const SHOWN: usize = 3;

/// A command that a member is about to carry out.
#[derive(Serialize, Deserialize)]
pub(crate) struct Proposal {
    is_ban: bool,
    network: String,
    /// Whether that member trusts any proxy.
    has_proxies: bool,
}

/// The objections to a command. It is also the reply that a peer sends.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Concerns {
    /// What needs a confirmation, as phrases that follow the network's name.
    pub(crate) doubts: Vec<String>,
    /// Warnings that are appended to the answer, and do not stop the command.
    pub(crate) caveats: Vec<String>,
}

/// Warns if the policy has two `client_address` attributes that can find different clients. Bans
/// and exemptions go only by the first.
pub(crate) fn ignored_client_address(rules: &RuleTable) -> Option<String> {
    let (first, other) = rival_client_addresses(rules)?;
    Some(format!(
        "bans and exemptions of networks go by the client_address {first}, and miss the clients \
         that only {other} finds; give both the same proxies"
    ))
}

/// Says that the ban of a client stops nobody at this member, if its rules show that.
fn why_idle(admin: &dyn Admin) -> Option<String> {
    let is_idle = Limit::all(admin).all(|limit| match limit.rule {
        Some(rule) => rule.mode == Mode::Disabled || limit.is_dry_run(),
        None => true,
    });
    is_idle.then(|| "every rule here is a dry run or disabled, and denies nothing".to_owned())
}

/// Whether the adapter or the policy is set up to take a client's address from a proxy's headers.
fn has_proxies(admin: &dyn Admin) -> bool {
    !admin.trusted_proxies().is_empty() || admin.rules().attributes().client_name().is_some()
}

fn trusts_any_of(admin: &dyn Admin, network: Network) -> bool {
    let mut trusted = admin.trusted_proxies().iter();
    admin.rules().attributes().trusts_any_of(network)
        || trusted.any(|proxy| proxy.overlaps(network))
}

impl Concerns {
    /// The concerns that follow from this member's sampled requests and its configuration.
    pub(crate) fn own(admin: &dyn Admin, kind: Kind, network: Network) -> Self {
        let mut own = Concerns::default();
        if let Some(events) = admin.events() {
            own.doubts.extend(events.history().doubt(kind, network));
            own.caveats.extend(events.history().caveat(kind, network));
        }
        if kind == Kind::Ban && trusts_any_of(admin, network) {
            own.doubts.push("covers a trusted proxy".to_owned());
        }
        own.caveats.extend(ignored_client_address(admin.rules()));
        own.caveats.extend(admin.why_clients_are_missed());
        if kind == Kind::Ban {
            own.caveats.extend(why_idle(admin));
        }
        own
    }

    /// This member's concerns about a peer's command, in about `room` bytes of JSON. The first
    /// doubt and the first caveat are sent even if they do not fit.
    pub(crate) fn reply(admin: &dyn Admin, proposal: &Proposal, room: usize) -> Option<Self> {
        let kind = if proposal.is_ban {
            Kind::Ban
        } else {
            Kind::Exemption
        };
        let mut own = Concerns::own(admin, kind, proposal.network.parse().ok()?);
        // A member with samples has seen whether its requests come through a proxy. Without
        // samples, the only sign is that the asking member trusts proxies and this member trusts
        // none.
        let has_samples = admin.samples().is_some_and(|all| all.keys.is_some());
        if !has_samples && proposal.has_proxies && !has_proxies(admin) {
            let why = "this member trusts no proxy, so behind one it misses all clients";
            own.caveats.push(why.to_owned());
        }
        if json_len(&own) > room {
            own.doubts.truncate(1);
            own.caveats.truncate(1);
        }
        Some(own)
    }

    /// Adds the peers' concerns about a network, and returns the peers that have not answered.
    pub(crate) async fn ask_peers(
        &mut self,
        admin: &dyn Admin,
        driver: Option<&DriverHandle>,
        kind: Kind,
        network: Network,
    ) -> Vec<String> {
        let inquiry = Inquiry::Concerns(Proposal {
            is_ban: kind == Kind::Ban,
            network: network.to_string(),
            has_proxies: has_proxies(admin),
        });
        self.ask(admin, driver, inquiry).await
    }

    /// As `ask_peers`, for any inquiry that peers answer with their concerns.
    pub(crate) async fn ask(
        &mut self,
        admin: &dyn Admin,
        driver: Option<&DriverHandle>,
        inquiry: Inquiry,
    ) -> Vec<String> {
        // This lists every peer as silent, and is used if the survey cannot be taken.
        let silence = unanswered(admin);
        let Some(driver) = driver else {
            return Vec::new();
        };
        if silence.peers == 0 {
            return Vec::new();
        }
        let survey = driver.survey(NO_KEYS, inquiry.sealed(admin)).await;
        let replies = Replies::<Concerns>::of(admin, &survey.unwrap_or(silence));
        for (doubt, peers) in self.lacking(&replies, |concerns| &concerns.doubts) {
            self.doubts.push(format!("{doubt} at {peers}"));
        }
        for (caveat, peers) in self.lacking(&replies, |concerns| &concerns.caveats) {
            self.caveats.push(format!("according to {peers}, {caveat}"));
        }
        replies.lacking(Gap::NoAnswer)
    }

    /// The doubts or caveats that only peers have, each with a list of the peers that have it.
    fn lacking(
        &self,
        replies: &Replies<Concerns>,
        texts: fn(&Concerns) -> &Vec<String>,
    ) -> Vec<(String, String)> {
        let mut peers_by_text = BTreeMap::<_, Vec<_>>::new();
        for (peer, reply) in &replies.all {
            for text in texts(reply)
                .iter()
                .filter(|text| !texts(self).contains(text))
            {
                peers_by_text.entry(text).or_default().push(peer);
            }
        }
        let shown = peers_by_text.into_iter().take(SHOWN);
        shown
            .filter_map(|(text, peers)| Some((text.clone(), listed(peers)?)))
            .collect()
    }
}
