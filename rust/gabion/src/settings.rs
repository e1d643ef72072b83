//! Defines the numeric cluster settings once, with their names, ranges and effects, so that they
//! mean the same in every configuration format.
//!
//! A setting is `section.key` in the YAML of gabiond and the Envoy module, and `gabion_section_key`
//! in nginx. Each of those readers goes through `SETTINGS`, parses a value by its `Syntax`, checks
//! its range, and calls `Setting::apply` to store it in a `Tuning`.
//!
//! `Missing` has the warnings about advisable settings that a configuration lacks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use gabion_node::limits::MAX_PEERS;
use gabion_node::{Fanout, Tunables};

const MS_NS: u64 = 1_000_000;
const HOUR_NS: u64 = 3_600_000 * MS_NS;
const ANY_COUNT: RangeInclusive<u64> = 0..=u32::MAX as u64;

/// How a value is written.
#[derive(Clone, Copy, Debug)]
pub enum Syntax {
    /// A whole number.
    Number,
    /// A number with an optional suffix, such as `64k`.
    Size,
    /// A duration, read as nanoseconds.
    Duration,
}

/// The values of [`SETTINGS`].
#[derive(Clone, Debug, Default)]
pub struct Tuning {
    /// Protocol settings.
    pub tunables: Tunables,
    /// The default error budget of rules, in parts per million. A smaller budget makes gossip send
    /// a changed count sooner, so that the cluster exceeds a limit by less.
    pub error_budget_ppm: Option<u32>,
    /// The most counts (one key in one time bucket) that gossip tracks. By default it follows from
    /// the table's size.
    pub max_cells: Option<u32>,
    /// The most Kubernetes endpoints that become peers.
    pub peers_max: Option<usize>,
}

#[derive(Debug)]
enum Effect {
    /// Stores the value as this function says.
    Set(fn(&mut Tuning, u64)),
    /// The peers that each round of gossip goes to, which forward it. 0 and `mesh` send directly to
    /// all members, and `auto` leaves the choice to Gabion.
    Fanout,
    /// Sets `Tuning::peers_max`. A value above `MAX_PEERS` is lowered, with a notice.
    PeerCapacity,
}

/// One numeric setting.
#[derive(Debug)]
pub struct Setting {
    /// `section.key`.
    pub path: &'static str,
    /// How its value is written.
    pub syntax: Syntax,
    /// The valid values.
    pub range: RangeInclusive<u64>,
    effect: Effect,
}

const fn setting(
    path: &'static str,
    syntax: Syntax,
    range: RangeInclusive<u64>,
    effect: Effect,
) -> Setting {
    Setting {
        path,
        syntax,
        range,
        effect,
    }
}

/// Every shared numeric setting.
pub const SETTINGS: &[Setting] = &[
    setting(
        "gossip.min_emit_interval",
        Syntax::Duration,
        MS_NS / 10..=HOUR_NS,
        Effect::Set(|to, ns| to.tunables.min_emit_interval_ns = ns),
    ),
    setting(
        "gossip.heartbeat_interval",
        Syntax::Duration,
        10 * MS_NS..=60_000 * MS_NS,
        Effect::Set(|to, ns| to.tunables.heartbeat_ns = ns),
    ),
    setting(
        "gossip.packets_per_second",
        Syntax::Number,
        10..=1_000_000,
        Effect::Set(|to, rate| to.tunables.packets_per_second = rate),
    ),
    setting("gossip.fanout", Syntax::Size, ANY_COUNT, Effect::Fanout),
    setting(
        "gossip.target_err_bps",
        Syntax::Number,
        1..=10_000,
        // One basis point is 100 parts per million.
        Effect::Set(|to, bps| to.error_budget_ppm = u32::try_from(bps * 100).ok()),
    ),
    setting(
        "storage.max_cells",
        Syntax::Size,
        1_024..=1 << 31,
        Effect::Set(|to, cells| to.max_cells = u32::try_from(cells).ok()),
    ),
    setting(
        "storage.peer_capacity",
        Syntax::Size,
        ANY_COUNT,
        Effect::PeerCapacity,
    ),
];

impl Setting {
    /// Applies a keyword that may stand in for a number. Returns whether `text` is one.
    pub fn apply_keyword(&self, text: &str, to: &mut Tuning) -> bool {
        to.tunables.fanout = match (&self.effect, text) {
            (Effect::Fanout, "auto") => Fanout::Auto,
            (Effect::Fanout, "mesh") => Fanout::Mesh,
            _ => return false,
        };
        true
    }

    /// Applies a value within [`Setting::range`]. May return a notice for the operator.
    pub fn apply(&self, value: u64, to: &mut Tuning) -> Option<String> {
        match self.effect {
            Effect::Set(set) => set(to, value),
            Effect::Fanout => to.tunables.fanout = Fanout::of_number(value),
            Effect::PeerCapacity => {
                // Other limiters write 0 for "no limit", so 0 keeps the default.
                let count = usize::try_from(value).ok().filter(|count| *count > 0)?;
                to.peers_max = Some(count.min(MAX_PEERS));
                let notice = format!("above the maximum of {MAX_PEERS} peers; {MAX_PEERS} is used");
                return (count > MAX_PEERS).then_some(notice);
            }
        }
        None
    }
}

/// Parses `127.0.0.1:7946`, `[::1]:7946`, `localhost:7946`, `:7946` or `*:7946`. An empty host is
/// the IPv4 wildcard, and `*` is the IPv6 wildcard.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.rsplit_once(':')?;
    let ip: IpAddr = match host {
        "" => Ipv4Addr::UNSPECIFIED.into(),
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        "*" => Ipv6Addr::UNSPECIFIED.into(),
        _ => return text.parse().ok(),
    };
    Some(SocketAddr::new(ip, port.parse().ok()?))
}

/// The advisable settings that a cluster member lacks, each by the name that the host program, such
/// as gabiond or nginx, has for it. `None` means that a setting is not missing.
#[derive(Clone, Copy, Debug)]
pub struct Missing {
    /// The cluster id.
    pub cluster_id: Option<&'static str>,
    /// Any source of peers.
    pub peers: Option<&'static str>,
    /// Whether gossip has a key, which lets peers in that are not listed.
    pub has_keys: bool,
    /// The secret of counter keys.
    pub key_secret: Option<&'static str>,
}

impl Missing {
    /// The notices for a member that gossips on `bind`.
    pub fn notices(self, bind: SocketAddr) -> impl Iterator<Item = String> {
        // No other host can reach a loopback address, so it needs no secret.
        let key_secret = if bind.ip().is_loopback() {
            None
        } else {
            self.key_secret
        };
        let (listed_peers, signed_peers) = if self.has_keys {
            (None, self.peers)
        } else {
            (self.peers, None)
        };
        let notices = [
            (
                self.cluster_id,
                "{} is not set; `gabion` is used. Give each cluster its own, so that two of them \
                 never share counters",
            ),
            (
                listed_peers,
                "no peers are configured ({}); without a gossip key, this member ignores all \
                 other hosts",
            ),
            (
                signed_peers,
                "no peers are configured ({}); this member learns of others only when they send \
                 to it",
            ),
            (
                key_secret,
                "counter keys are hashed under a secret that follows from the cluster id, so \
                 collisions are computable by anyone who knows it, and whoever sees the gossip \
                 can read denied keys, except those that look like credentials. Set {}, the same \
                 on all members",
            ),
        ];
        notices
            .into_iter()
            .filter_map(|(name, text)| Some(text.replace("{}", name?)))
    }
}
