//! The configuration of an nginx member, and requests to it.
//!
//! `/R?k=KEY` charges a hit to rule `R`. `/R?k=KEY&reader=r` only reads: it turns on a flag that
//! makes each rule charge only for a response status that never occurs here.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use gabion_testkit::http;
use gabion_testkit::nginx::TEMP_PATHS;

use crate::LabError;
use crate::limits::NGINX_WORKERS;
use crate::member::{MemberSpec, inside};
use crate::net::GOSSIP_PORT;

/// Where clients connect.
pub(crate) const HTTP_PORT: u16 = 8080;

/// A status that no response of the lab has.
const NEVER: u16 = 599;

/// The programs that make an nginx member.
#[derive(Clone, Debug)]
pub struct NginxPrograms {
    /// `nginx`.
    pub nginx: PathBuf,
    /// The module.
    pub module: PathBuf,
}

/// The names of the rules of a `limits:` section in the lab's form, one a line.
fn rules(limits: &str) -> Vec<&str> {
    let names = limits.lines().filter_map(|line| line.split_once("name: "));
    names
        .filter_map(|(_, rest)| rest.split([',', '}']).next())
        .collect()
}

/// The rules file, extended so that readers are not charged.
pub(crate) fn rules_text(limits: &str) -> String {
    let mut text = format!("flags:\n  reads: {{default: 99%, by: reader}}\n{limits}");
    for name in rules(limits) {
        let whole = format!("name: {name},");
        let reads = format!(
            "name: {name}, match: request, \
             charge: {{after: response, status: [\"{NEVER}\"], if_flag: reads}},"
        );
        text = text.replacen(&whole, &reads, 1);
    }
    text
}

/// A member's gossip bind address. A pod must identify itself from its environment alone.
pub(crate) fn bind(index: usize, spec: &MemberSpec) -> SocketAddr {
    let ip = match spec.pod {
        None => crate::net::address(index),
        Some(_) => Ipv4Addr::UNSPECIFIED,
    };
    SocketAddr::from((ip, GOSSIP_PORT))
}

fn config_text(
    spec: &MemberSpec,
    programs: &NginxPrograms,
    (gossip, peers): (SocketAddr, &Path),
) -> String {
    let (mut binds, mut locations) = (String::new(), String::new());
    for name in rules(&spec.limits) {
        let _ = writeln!(binds, "    gabion_bind {name} $arg_k;");
        let _ = writeln!(
            locations,
            "        location = /{name} {{ gabion_limit {name}; try_files /x.txt =404; }}"
        );
    }
    let keys = spec.keys.as_ref().map_or_else(String::new, |file| {
        format!("    gabion_auth_key_file {};\n", file.display())
    });
    let discovery = match &spec.pod {
        None => format!("gabion_peers_file {};", peers.display()),
        Some(pod) => pod.directives.clone(),
    };
    format!(
        "load_module {module};
daemon off;
user root;
worker_processes {NGINX_WORKERS};
pid nginx.pid;
error_log error.log notice;
events {{ worker_connections 2048; }}
http {{
    access_log off;
    keepalive_requests 1000000000;
    {TEMP_PATHS}
    gabion_limit_zone zone=lab:{bytes};
    gabion_rules_file limits.yaml;
    gabion_bind reader $arg_reader;
{binds}    gabion_log_level info;
    gabion_gossip_bind {gossip};
    gabion_gossip_cluster {cluster};
    gabion_node_id_seed {name};
    {discovery}
{keys}    server {{
        listen {HTTP_PORT};
        root html;
        location = /snapshot {{ gabion off; gabion_status; }}
        location = /readyz {{ gabion off; gabion_status ready; }}
{locations}    }}
}}
",
        module = programs.module.display(),
        bytes = spec.table_bytes,
        cluster = spec.cluster,
        name = spec.name,
    )
}

/// Writes the member's files and returns the command that starts it in namespace `index`.
pub(crate) fn prepare(
    index: usize,
    spec: &MemberSpec,
    programs: &NginxPrograms,
    (prefix, peers): (&Path, &Path),
) -> Result<Command, LabError> {
    std::fs::create_dir_all(prefix.join("html"))?;
    std::fs::write(prefix.join("html/x.txt"), "x\n")?;
    std::fs::write(prefix.join("limits.yaml"), rules_text(&spec.limits))?;
    let config = config_text(spec, programs, (bind(index, spec), peers));
    std::fs::write(prefix.join("nginx.conf"), config)?;
    let mut command = inside(index, spec.pod.as_ref());
    command.arg(&programs.nginx);
    Ok(command)
}

/// Charges one hit and returns whether it was admitted. Fails on any status but 200 and 429.
pub(crate) async fn ask(to: SocketAddr, rule: &str, key: &str) -> Result<bool, LabError> {
    let reply = http::get(to, &format!("/{rule}?k={key}"), &[]).await?;
    match reply.status {
        200 => Ok(true),
        429 => Ok(false),
        status => Err(LabError::Odd(format!("nginx answered with {status}"))),
    }
}

/// What is left of a key's limit; charges nothing.
pub(crate) async fn left(to: SocketAddr, rule: &str, key: &str) -> Result<u64, LabError> {
    let reply = http::get(to, &format!("/{rule}?k={key}&reader=r"), &[]).await?;
    let said = reply.header("x-ratelimit-remaining");
    said.and_then(|text| text.parse().ok())
        .ok_or_else(|| LabError::Odd(format!("status {} says not what is left", reply.status)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::{LabSpec, rule};

    #[test]
    fn each_rule_lets_readers_read() {
        let spec = LabSpec::alike(1, &[rule("a", 20, "d", ""), rule("bc", 5, "m", "")]);
        let text = rules_text(&spec.members[0].limits);
        assert_eq!(text.lines().count(), 5, "{text}");
        let read = "name: bc, match: request, charge: {after: response, status: [\"599\"], if_flag";
        assert!(text.contains(read) && text.contains("rate: 5r/m"), "{text}");
        let programs = NginxPrograms {
            nginx: "/n".into(),
            module: "/m".into(),
        };
        let to = bind(0, &spec.members[0]);
        let config = config_text(&spec.members[0], &programs, (to, Path::new("/peers")));
        assert!(
            config.contains("location = /bc { gabion_limit bc;"),
            "{config}"
        );
        assert!(config.contains("gabion_bind a $arg_k;"), "{config}");
        let found = "gabion_gossip_bind 10.77.0.1:7946;";
        assert!(config.contains(found), "{config}");
        assert!(config.contains("gabion_peers_file /peers;"), "{config}");
    }
}
