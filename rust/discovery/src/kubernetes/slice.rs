//! Parses an EndpointSlice and reduces it to the fields that discovery needs.
//!
//! A slice without the gossip port keeps no endpoints, so unrelated Services cost little memory.
//! Conditions are ignored: an endpoint that is not ready or is terminating is still a peer.

use std::borrow::Cow;
use std::net::IpAddr;

use kube::api::ObjectMeta;
use kube::core::NamespaceResourceScope;
use serde::Deserialize;

use super::names::GossipPort;

/// The label that names a slice's Service.
pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// A port name that is accepted in place of the default, `gossip`.
const ALTERNATE_PORT_NAME: &str = "gabion";

/// The fields of a `discovery.k8s.io/v1` EndpointSlice that are read.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Slice {
    metadata: ObjectMeta,
    #[serde(default)]
    endpoints: Option<Vec<Endpoint>>,
    #[serde(default)]
    ports: Option<Vec<Port>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    #[serde(default)]
    addresses: Option<Vec<String>>,
    /// The pod behind the addresses.
    #[serde(default)]
    target_ref: Option<Target>,
}

#[derive(Clone, Debug, Deserialize)]
struct Target {
    #[serde(default)]
    uid: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
struct Port {
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    port: Option<i32>,
    #[serde(default)]
    protocol: Option<String>,
}

impl Port {
    /// `None` if it has no valid number.
    fn number(&self) -> Option<u16> {
        u16::try_from(self.port?).ok().filter(|number| *number != 0)
    }
}

impl kube::Resource for Slice {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        "EndpointSlice".into()
    }
    fn group((): &()) -> Cow<'_, str> {
        "discovery.k8s.io".into()
    }
    fn version((): &()) -> Cow<'_, str> {
        "v1".into()
    }
    fn plural((): &()) -> Cow<'_, str> {
        "endpointslices".into()
    }
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// One address of one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EndpointAddress {
    pub(super) ip: IpAddr,
    /// The UID of its pod, if known.
    pub(super) pod: Option<Box<str>>,
}

/// The part of a slice that is cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CachedSlice {
    /// Its Service; empty where it has none.
    pub(super) service: Box<str>,
    /// The gossip port or, if it is missing, a description of the ports that exist.
    pub(super) port: Result<u16, Box<str>>,
    /// Whether it stands for a Service that has no pods yet, and so says nothing about its ports.
    pub(super) is_placeholder: bool,
    /// Empty without the port.
    pub(super) endpoints: Box<[EndpointAddress]>,
}

impl Slice {
    /// The slice's name, by which it is replaced and removed.
    pub(super) fn name(&self) -> Box<str> {
        self.metadata.name.as_deref().unwrap_or_default().into()
    }

    /// Reduces the slice. `named` means that its Service was configured by name, in which case a
    /// numeric port need not be listed by the Service.
    pub(super) fn into_cached(self, wanted: &GossipPort, named: bool) -> CachedSlice {
        let labels = self.metadata.labels.unwrap_or_default();
        let ports = self.ports.unwrap_or_default();
        let is_placeholder = ports.is_empty() && self.endpoints.as_ref().is_none_or(Vec::is_empty);
        let port = find(&ports, wanted, named);
        let endpoints = match port {
            Ok(_) => self.endpoints.unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        let endpoints = endpoints.into_iter().flat_map(|endpoint| {
            let pod = endpoint.target_ref.and_then(|target| target.uid);
            let pod: Option<Box<str>> = pod.filter(|uid| !uid.is_empty()).map(Into::into);
            // Host names (addressType FQDN) are skipped. All addresses of an endpoint share its
            // pod.
            let addresses = endpoint.addresses.unwrap_or_default().into_iter();
            addresses.filter_map(move |text| {
                let ip = text.parse().ok()?;
                let pod = pod.clone();
                Some(EndpointAddress { ip, pod })
            })
        });
        CachedSlice {
            service: labels
                .get(SERVICE_LABEL)
                .cloned()
                .unwrap_or_default()
                .into(),
            port,
            is_placeholder,
            endpoints: endpoints.collect(),
        }
    }
}

/// Finds the gossip port, or describes the slice's ports for an error message.
fn find(ports: &[Port], wanted: &GossipPort, named: bool) -> Result<u16, Box<str>> {
    let found = match wanted {
        GossipPort::Named(name) => {
            let mut fits: Vec<&Port> = ports
                .iter()
                .filter(|port| port.name.as_deref() == Some(name) && port.number().is_some())
                .collect();
            if *wanted == GossipPort::default() {
                // UDP only: a TCP port of this name is more likely the gRPC service.
                fits.extend(ports.iter().filter(|port| {
                    port.name.as_deref() == Some(ALTERNATE_PORT_NAME)
                        && port.protocol.as_deref() == Some("UDP")
                }));
            }
            // Gossip uses UDP, so a UDP port is preferred among those that fit.
            fits.sort_by_key(|port| port.protocol.as_deref() != Some("UDP"));
            fits.first().and_then(|port| port.number())
        }
        // A slice without ports, or with a port that has no number, exposes every port.
        GossipPort::Number(wanted) => {
            let all = ports.is_empty() || ports.iter().any(|port| port.port.is_none());
            let is_listed = ports.iter().any(|port| port.number() == Some(*wanted));
            (named || all || is_listed).then_some(*wanted)
        }
    };
    found.ok_or_else(|| list(ports))
}

/// Describes the first eight ports for an error message, such as `http (80 TCP)`.
fn list(ports: &[Port]) -> Box<str> {
    if ports.is_empty() {
        return "none at all".into();
    }
    let described = ports.iter().take(8).map(|port| {
        let name = port.name.as_deref().unwrap_or_default();
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let name = if name.is_empty() {
            "without a name"
        } else {
            name
        };
        format!("{name} ({} {protocol})", port.port.unwrap_or(0))
    });
    described.collect::<Vec<_>>().join(", ").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn cached(ports: Value, wanted: &str, named: bool) -> CachedSlice {
        let slice = json!({
            "metadata": { "name": "a", "labels": { SERVICE_LABEL: "edge" } },
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": [
                { "addresses": ["10.0.0.1"], "targetRef": { "kind": "Pod", "uid": "u1" } },
                { "addresses": ["10.0.0.2"], "conditions": { "ready": false } },
                { "addresses": ["host.example", "10.0.0.3"] },
                { "addresses": null },
            ],
        });
        let slice: Slice = serde_json::from_value(slice).unwrap();
        assert_eq!(&*slice.name(), "a");
        slice.into_cached(&wanted.parse().unwrap(), named)
    }

    #[test]
    fn the_port_is_found_by_name_and_prefers_udp() {
        let ports = json!([
            { "name": "http", "port": 80, "protocol": "TCP" },
            { "name": "gossip", "port": 7946, "protocol": "TCP" },
            { "name": "gossip", "port": 7947, "protocol": "UDP" },
        ]);
        let found = cached(ports.clone(), "gossip", false);
        assert_eq!(found.port, Ok(7947));
        assert_eq!(&*found.service, "edge");
        let ips: Vec<String> = found
            .endpoints
            .iter()
            .map(|end| end.ip.to_string())
            .collect();
        assert_eq!(ips, ["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
        let other = cached(ports, "raft", false);
        let listed = "http (80 TCP), gossip (7946 TCP), gossip (7947 UDP)";
        assert_eq!(other.port, Err(listed.into()));
        assert!(
            other.endpoints.is_empty(),
            "unrelated endpoints are not kept"
        );
    }

    #[test]
    fn the_default_falls_back_to_a_udp_port_named_gabion() {
        let gabion = json!({ "name": "gabion", "port": 9000, "protocol": "UDP" });
        let gossip = json!({ "name": "gossip", "port": 7946, "protocol": "UDP" });
        let grpc = json!({ "name": "gabion", "port": 8081, "protocol": "TCP" });
        assert_eq!(cached(json!([gabion]), "gossip", false).port, Ok(9000));
        assert_eq!(
            cached(json!([gabion, gossip]), "gossip", false).port,
            Ok(7946)
        );
        assert!(cached(json!([grpc]), "gossip", false).port.is_err());
        assert!(cached(json!([gabion]), "mesh", false).port.is_err());
    }

    #[test]
    fn a_number_is_a_port_that_is_listed_or_of_a_service_that_was_named() {
        let web = || json!([{ "name": "http", "port": 80 }]);
        assert_eq!(cached(web(), "80", false).port, Ok(80));
        assert!(cached(web(), "7946", false).port.is_err());
        assert_eq!(cached(web(), "7946", true).port, Ok(7946));
        for all in [json!(null), json!([]), json!([{ "port": null }])] {
            assert_eq!(cached(all, "7946", false).port, Ok(7946));
        }
        for none in [json!(null), json!([{ "name": "gossip", "port": 0 }])] {
            assert!(cached(none, "gossip", true).port.is_err());
        }
    }
}
