//! Asks Linux where a process listens.

use std::collections::BTreeSet;
use std::fs::{read_dir, read_link, read_to_string};
use std::net::Ipv4Addr;

use gabion_testkit::procfs::children;

const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";
const UNIX_ACCEPTS: &str = "00010000";
/// The abstract socket over which nginx's workers reach their leader. It serves only their user.
const NGINX_WORKERS: &str = "@gabion-exact-";

/// The addresses at which a process or its children accept connections or datagrams.
pub(super) fn listeners(pid: u32) -> BTreeSet<String> {
    let inodes = BTreeSet::from_iter(children(pid).into_iter().chain([pid]).flat_map(sockets));
    let mut found = BTreeSet::new();
    for table in ["tcp", "tcp6", "udp", "udp6", "unix"] {
        // A kernel without IPv6 lacks two of the tables.
        let text = read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields = Vec::from_iter(line.split_whitespace());
            if table == "unix" {
                let is_open = fields[3] == UNIX_ACCEPTS && !line.contains(NGINX_WORKERS);
                if is_open && inodes.contains(fields[6]) {
                    found.insert(line.to_owned());
                }
            } else if [TCP_LISTEN, UDP_UNCONNECTED].contains(&fields[3])
                && inodes.contains(fields[9])
            {
                found.insert(address(fields[1]));
            }
        }
    }
    found
}

/// The inodes of a process's sockets.
fn sockets(pid: u32) -> Vec<String> {
    let files = read_dir(format!("/proc/{pid}/fd")).unwrap();
    let inodes = files.filter_map(|file| {
        let target = read_link(file.ok()?.path()).ok()?;
        let inode = target.to_str()?.strip_prefix("socket:[")?;
        Some(inode.trim_end_matches(']').to_owned())
    });
    inodes.collect()
}

/// `0100007F:1F90` is `127.0.0.1:8080`. An IPv6 address stays hexadecimal.
fn address(field: &str) -> String {
    let (host, port) = field.split_once(':').unwrap();
    let port = u16::from_str_radix(port, 16).unwrap();
    match u32::from_str_radix(host, 16) {
        Ok(ip) if host.len() == 8 => format!("{}:{port}", Ipv4Addr::from(ip.to_ne_bytes())),
        _ => format!("[{host}]:{port}"),
    }
}
