//! The directives for Kubernetes discovery.
//!
//! With discovery, the gossip thread watches the endpoints of Kubernetes services and uses their
//! pods as peers. This file parses the directives, and checks them together after the last one.
//! `gossip::peers` calls `Kubernetes::wanted` whenever a worker starts gossiping, and the library
//! does the watching.

use gabion_discovery::kubernetes::{GossipPort, Place, Watched, namespace};
use gabion_node::limits::MAX_PEERS;

use super::Settings;
use super::values::{add, one, words};
use crate::error::ConfError;

/// The settings of Kubernetes discovery.
#[derive(Debug, Default)]
pub struct Kubernetes {
    /// `gabion_discovery_kubernetes`.
    switch: Option<bool>,
    /// The namespaces and services to watch, and which of their ports is for gossip.
    watched: Watched,
    /// `gabion_storage_peer_capacity`.
    pub(super) peers_max: Option<usize>,
    /// How to reach the API server. `finish_kubernetes` sets it only if discovery will run.
    place: Option<Place>,
}

impl Kubernetes {
    /// Whether endpoints are watched. By default they are if a namespace or service is listed.
    pub fn is_on(&self) -> bool {
        let named = !self.watched.namespaces.is_empty() || !self.watched.services.is_empty();
        self.switch.unwrap_or(named)
    }

    /// What to watch, how to reach the API server, and the cap on endpoints; `None` when off.
    pub fn wanted(&self) -> Option<(Watched, Place, usize)> {
        let place = self.place.clone()?;
        let most = self.peers_max.unwrap_or(MAX_PEERS);
        Some((self.watched.clone(), place, most))
    }
}

/// Whether a directive configures Kubernetes discovery.
pub(super) fn is_kubernetes(name: &str) -> bool {
    matches!(
        name,
        "gabion_discovery_kubernetes"
            | "gabion_discovery_namespace_allow"
            | "gabion_discovery_service_allow"
            | "gabion_discovery_gossip_port"
    )
}

impl Settings {
    pub(super) fn kubernetes(&mut self, name: &str, args: &[&str]) -> Result<(), ConfError> {
        let to = &mut self.kubernetes;
        match name {
            "gabion_discovery_namespace_allow" => {
                add(&mut to.watched.namespaces, words(name, args, namespace)?);
            }
            "gabion_discovery_service_allow" => {
                add(&mut to.watched.services, words(name, args, str::parse)?);
            }
            "gabion_discovery_gossip_port" => {
                let text = one(name, args)?;
                let port: Result<GossipPort, _> = text.parse();
                to.watched.port = port.map_err(|e| ConfError::new(name, text, e.to_string()))?;
            }
            // `gabion_discovery_kubernetes`.
            _ => {
                to.switch = Some(match one(name, args)? {
                    "on" => true,
                    "off" => false,
                    text => return Err(ConfError::new(name, text, "write on or off")),
                });
            }
        }
        Ok(())
    }

    /// Validates the directives together, and reads the environment now, because nginx clears it
    /// for workers.
    pub(super) fn finish_kubernetes(&mut self) -> Result<(), ConfError> {
        let to = &mut self.kubernetes;
        to.watched.check().map_err(|error| {
            let name = "gabion_discovery_service_allow";
            ConfError::new(name, "", error.to_string())
        })?;
        if !to.is_on() {
            return Ok(());
        }
        if self.bind.is_none() {
            self.notices.push(
                "discovery through Kubernetes does nothing without gossip; write \
                 gabion_gossip_bind 0.0.0.0:7946"
                    .to_owned(),
            );
            return Ok(());
        }
        let place = Place::here();
        self.notices.extend_from_slice(place.notices());
        to.place = Some(place);
        Ok(())
    }
}
