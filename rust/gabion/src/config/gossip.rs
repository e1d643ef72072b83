//! Reads the YAML section `gossip`, which makes gabiond or the Envoy module a member of a cluster
//! that shares its counts over UDP.
//!
//! The section has the address, the cluster id, the key files and the numeric [`SETTINGS`], which
//! nginx also has. The result is a `Gossip`, which later becomes the `Cluster` that starts the
//! gossip thread.
//!
//! Errors are recorded in the `MapReader` and reading continues, so that all of them are reported
//! at once. Settings that are valid but unwise produce *notices*, which the caller logs as
//! warnings.

use std::net::SocketAddr;
use std::path::PathBuf;

use gabion_driver::ClusterId;
use gabion_rule::policy::MapReader;
use gabion_support::files;
use gabion_wire::KeyRing;

use super::discovery::peers;
use super::{Discovery, address, file_of};
use crate::cluster::{Cluster, Peers, STANDALONE};
use crate::settings::{Missing, SETTINGS, Syntax, Tuning};

/// Gossip settings.
#[derive(Clone, Debug)]
pub struct Gossip {
    /// Where the one UDP socket is bound.
    pub bind: SocketAddr,
    /// The cluster's id. Members share counts only if they have the same id.
    pub cluster: ClusterId,
    /// The keys that authenticate gossip packets; `None` disables authentication.
    pub keys: Option<KeyRing>,
    /// The secret for hashing counter keys; `None` derives it from the cluster id.
    pub key_secret: Option<[u8; 16]>,
    /// Protocol parameters.
    pub tunables: gabion_node::Tunables,
    /// The default error budget of rules, in parts per million. A smaller budget makes gossip send
    /// a changed count sooner, so that the cluster exceeds a limit by less.
    pub error_budget_ppm: Option<u32>,
    /// How peers are found.
    pub discovery: Discovery,
}

impl Gossip {
    /// Converts these settings to the form that starts gossip. Without `with_peers`, the result has
    /// no source of peers. That serves a reload in which the running sources of peers are kept.
    pub fn into_cluster(self, with_peers: bool) -> Cluster {
        Cluster {
            self_addr: self.discovery.self_addr,
            id: self.cluster,
            keys: self.keys,
            key_secret: self.key_secret,
            tunables: self.tunables,
            peers: if with_peers {
                peers(self.discovery, self.bind)
            } else {
                Peers::default()
            },
            ..Cluster::new(self.bind)
        }
    }
}

/// Reads the section `gossip`, and adds the files that should be watched to `watched`. Returns
/// `None` if the section is absent.
pub fn gossip(
    map: &mut MapReader<'_, '_>,
    discovery: Option<Discovery>,
    notices: &mut Vec<String>,
    watched: &mut Vec<PathBuf>,
) -> Option<Gossip> {
    let Some(mut map) = map.map("gossip") else {
        // Sources of peers are useless without gossip. Kubernetes is left out of this test, so its
        // settings alone are no error.
        let has_sources = discovery.is_some_and(|found| {
            Discovery {
                kubernetes: None,
                ..found
            } != Discovery::default()
        });
        if has_sources {
            map.problem(
                "discovery",
                "it requires a gossip section; add gossip: {bind: ...} or remove it",
            );
        }
        return None;
    };
    if map.node("bind").is_none() {
        map.problem(
            "bind",
            "this key is required; write the UDP address, such as 0.0.0.0:7946",
        );
    }
    // A missing or invalid address has been reported. The placeholder lets reading continue.
    let bind = address(&mut map, "bind").unwrap_or(STANDALONE);
    let cluster = cluster(&mut map);
    for key in ["auth_key_file", "key_secret_file"] {
        notices.extend(map.text(key).and_then(files::permission_notice));
    }
    if let Some(path) = map.text("auth_key_file") {
        watched.push(PathBuf::from(path)); // keys are rotated by changing the file
    }
    let keys = file_of(&mut map, "auth_key_file", files::key_ring);
    let key_secret = file_of(&mut map, "key_secret_file", files::key_secret);
    let tuning = tuning(&mut map, "gossip.", notices);
    map.finish();
    let discovery = discovery.unwrap_or_default();
    let alone =
        discovery.members_hint() == 0 && discovery.file.is_none() && discovery.kubernetes.is_none();
    // These settings are optional, but leaving one out can earn a notice, depending on the address.
    let missing = Missing {
        cluster_id: cluster.is_none().then_some("gossip.cluster_id"),
        peers: alone.then_some("discovery.static, dns, file or kubernetes"),
        has_keys: keys.is_some(),
        key_secret: key_secret.is_none().then_some("gossip.key_secret_file"),
    };
    notices.extend(missing.notices(bind));
    Some(Gossip {
        bind,
        cluster: cluster.unwrap_or_else(crate::cluster::default_id),
        keys,
        key_secret,
        tunables: tuning.tunables,
        error_budget_ppm: tuning.error_budget_ppm,
        discovery,
    })
}

/// Reads `cluster_id`, or `cluster_id_hash`, which gives the id as a number.
fn cluster(map: &mut MapReader<'_, '_>) -> Option<ClusterId> {
    let name = map.text("cluster_id");
    let hash = map.text("cluster_id_hash");
    let (key, text) = match (name, hash) {
        (Some(_), Some(_)) => {
            map.problem(
                "cluster_id_hash",
                "cluster_id names the cluster already; keep one of them",
            );
            return None;
        }
        (Some(text), None) => ("cluster_id", text),
        (None, Some(text)) => ("cluster_id_hash", text),
        (None, None) => return None,
    };
    if key == "cluster_id_hash" && !text.starts_with(|c: char| c.is_ascii_digit()) {
        map.problem(
            key,
            format!("`{text}` is not a number; write cluster_id: {text} for a name"),
        );
        return None;
    }
    match ClusterId::parse(text) {
        Ok(id) => Some(id),
        Err(error) => {
            map.problem(key, error.to_string());
            None
        }
    }
}

/// Reads the numeric settings of one section, which are shared with nginx. `section` is the prefix
/// of their paths, such as `gossip.`.
pub fn tuning(map: &mut MapReader<'_, '_>, section: &str, notices: &mut Vec<String>) -> Tuning {
    let mut tuning = Tuning::default();
    for setting in SETTINGS {
        let Some(key) = setting.path.strip_prefix(section) else {
            continue;
        };
        // A keyword, such as `fanout: auto`, stands in for the number.
        if let Some(text) = map.node(key).and_then(|node| node.as_text())
            && setting.apply_keyword(text, &mut tuning)
        {
            continue;
        }
        let value = match setting.syntax {
            Syntax::Number => map.u64_in(key, setting.range.clone()),
            Syntax::Size => map.size_bytes(key, setting.range.clone()),
            Syntax::Duration => map.duration_ns(key, setting.range.clone()),
        };
        let Some(value) = value else {
            continue;
        };
        if let Some(notice) = setting.apply(value, &mut tuning) {
            notices.push(format!("{}: {notice}", setting.path));
        }
    }
    tuning
}
