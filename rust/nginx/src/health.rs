//! Distinguishes a broken cluster from routine events, since nginx logs only errors by default.
//!
//! A reload, an upgrade or a rollout causes some of the driver's warnings for a moment. Those stay
//! warnings, and [`Monitor`] reports the conditions behind them as errors if they last.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion::driver::DriverSnapshot;

use crate::settings::Settings;

const SECOND_NS: u64 = 1_000_000_000;
/// How long a condition lasts before it is an error.
const GRACE_NS: u64 = 8 * SECOND_NS;
const REPEAT_NS: u64 = 60 * SECOND_NS;
/// A peer that goes down sooner after its last frame did not time out: it announced its leave.
const LEAVE_SILENCE_NS: u64 = 4 * SECOND_NS;
const ADDRESSES_SHOWN: usize = 5;

const NO_ANSWER: &str = "check that they run, and that UDP passes both ways";
/// The counters of dropped frames that explain why a peer is unreachable, and the remedy.
const REFUSALS: [(&str, &str); 3] = [
    (
        "bad_mac unknown_key not_signed unexpected_signature",
        "frames are refused for their signature; give all members the same gabion_auth_key_file",
    ),
    (
        "wrong_cluster",
        "frames of another cluster arrive; give all members the same gabion_gossip_cluster",
    ),
    (
        "bad_version unknown_flag",
        "frames of an incompatible release arrive; upgrade all members",
    ),
];

/// Whether a warning of the driver also occurs in a healthy cluster. All others are errors.
#[cfg(feature = "ngx-module")]
pub(crate) fn is_routine(warning: &str, uptime_ns: u64) -> bool {
    const TRANSIENT: [&str; 6] = [
        "gossip goes through another port",
        "ready without an answer from every peer",
        "a peer has a different limit",
        "BadSignature",
        "ForeignCluster",
        "OneWay",
    ];
    let in_use = std::io::Error::from_raw_os_error(libc::EADDRINUSE).to_string();
    TRANSIENT.iter().any(|part| warning.contains(part))
        || warning.contains("the gossip port cannot be bound") && warning.contains(&in_use)
        // The driver repeats this one every minute.
        || warning.contains("ClockSkew") && uptime_ns < REPEAT_NS
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Peer {
    Reached,
    Left,
    UnreachedSince(u64),
}

/// Watches the snapshots of one driver.
#[derive(Default)]
pub(crate) struct Monitor {
    started_ns: Option<u64>,
    /// When the driver last had its own port, or a reason not to.
    bound_ns: u64,
    peers: BTreeMap<SocketAddr, Peer>,
    /// Whether there ever was a peer, or the lack of one was reported.
    had_peers: bool,
    /// For each of [`REFUSALS`], the count and when it last rose.
    refusals: [(u64, u64); REFUSALS.len()],
    quiet_until_ns: u64,
}

impl Monitor {
    /// The error to log now, if any, and its event name.
    pub(crate) fn check(
        &mut self,
        driver: &DriverSnapshot,
        settings: &Settings,
    ) -> Option<(String, &'static str)> {
        let (bind, now_ns) = (settings.bind?, driver.taken_mono_ns);
        let started_ns = *self.started_ns.get_or_insert(now_ns);
        let has_port = match driver.stands_in_for {
            Some(_) => settings.is_upgrading(),
            None => driver.local_addr.is_some(),
        };
        if has_port || now_ns == started_ns {
            self.bound_ns = now_ns;
        }
        self.observe(driver);
        let lasts = |since_ns: u64| now_ns.saturating_sub(since_ns) >= GRACE_NS;
        let peers = self.peers.iter();
        let unreached =
            peers.filter(|(_, peer)| matches!(peer, Peer::UnreachedSince(t) if lasts(*t)));
        let unreached: Vec<_> = unreached.map(|(address, _)| address).collect();
        let error = if now_ns < self.quiet_until_ns {
            return None;
        } else if lasts(self.bound_ns) {
            let text = format!(
                "the gossip port {bind} cannot be bound. Peers cannot reach this instance \
                 there, so limits may not be shared; free it or change gabion_gossip_bind"
            );
            (text, "gossip_port_unavailable")
        } else if !unreached.is_empty() {
            let shown = unreached.iter().take(ADDRESSES_SHOWN);
            let text = format!(
                "limits are not shared with peers that do not answer ({} of {}, such as {}): {}",
                unreached.len(),
                self.peers.len(),
                Vec::from_iter(shown.map(ToString::to_string)).join(" "),
                self.remedy(now_ns).unwrap_or(NO_ANSWER)
            );
            (text, "peers_unreachable")
        } else if !self.had_peers && self.peers.is_empty() && lasts(started_ns) {
            self.had_peers = true;
            let remedy = "check gabion_peers, gabion_peers_file or discovery";
            let remedy = self.remedy(now_ns).unwrap_or(remedy);
            let text = format!("gossip has no peers, so this instance counts alone: {remedy}");
            return Some((text, "no_peers"));
        } else {
            return None;
        };
        self.quiet_until_ns = now_ns + REPEAT_NS;
        Some(error)
    }

    fn observe(&mut self, driver: &DriverSnapshot) {
        let now_ns = driver.taken_mono_ns;
        let members = driver.peers.iter().filter(|p| p.configured || p.up);
        let states = members.map(|peer| {
            let announced_leave = !peer.up && peer.identity.is_some();
            let announced_leave = announced_leave && peer.silent_ns < LEAVE_SILENCE_NS;
            let state = match self.peers.get(&peer.addr) {
                _ if peer.hears_us => Peer::Reached,
                Some(Peer::Left) if !peer.up => Peer::Left,
                _ if announced_leave => Peer::Left,
                Some(unreached @ Peer::UnreachedSince(_)) => *unreached,
                _ => Peer::UnreachedSince(now_ns),
            };
            (peer.addr, state)
        });
        self.peers = states.collect();
        self.had_peers |= driver.peers.iter().any(|peer| peer.up);
        for ((names, _), seen) in REFUSALS.iter().zip(&mut self.refusals) {
            let counters = driver.node_stats.named();
            let counters = counters.filter(|(name, _)| names.split(' ').any(|n| n == *name));
            let count = counters.map(|(_, count)| count).sum();
            if count > seen.0 {
                *seen = (count, now_ns);
            }
        }
    }

    /// The remedy for the frames that were refused last, if that was recently.
    fn remedy(&self, now_ns: u64) -> Option<&'static str> {
        let all = self.refusals.iter().zip(REFUSALS);
        let recent = all.filter(|((count, at_ns), _)| *count > 0 && now_ns < at_ns + REPEAT_NS);
        let (_, (_, remedy)) = recent.max_by_key(|((_, at_ns), _)| *at_ns)?;
        Some(remedy)
    }
}
