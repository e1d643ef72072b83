//! Tells a broken cluster from routine events.
//!
//! A reload, an upgrade or a rollout leaves the gossip port taken or a peer silent for a moment, so
//! either is an error only after 8 s. A peer that is older than release 0.5 is an error at once. A
//! member that finds no peer at all gets one warning.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion_rule::Monotonic;

use crate::stats::DriverSnapshot;

const SECOND_NS: u64 = 1_000_000_000;
/// How long a condition lasts before it is an error.
const GRACE_NS: u64 = 8 * SECOND_NS;
/// The least time between two errors, and for how long a refused frame counts as recent.
const REPEAT_NS: u64 = 60 * SECOND_NS;
/// A peer that goes down within this time of its last frame cannot have timed out, so it has
/// announced its leave.
const LEAVE_SILENCE_NS: u64 = 4 * SECOND_NS;
const ADDRESSES_SHOWN: usize = 5;

const NO_ANSWER: &str = "check that they run and list this member, and that UDP passes both ways";
/// The counters of dropped frames that explain why a peer is unreachable.
const REFUSALS: [(Refusal, &[&str]); 3] = [
    (
        Refusal::Signature,
        &[
            "bad_mac",
            "unknown_key",
            "not_signed",
            "unexpected_signature",
        ],
    ),
    (Refusal::Cluster, &["wrong_cluster"]),
    (Refusal::Version, &["bad_version", "unknown_flag"]),
];

/// Why this member has dropped frames that it received.
#[derive(Clone, Copy)]
enum Refusal {
    /// The signature is missing, unexpected or wrong.
    Signature,
    /// The frame is of another cluster.
    Cluster,
    /// The frame has a format that this release cannot read.
    Version,
}

/// What an adapter calls the settings that remedies name.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The gossip address.
    pub bind: &'static str,
    /// The signing keys.
    pub keys: &'static str,
    /// The cluster id.
    pub cluster: &'static str,
    /// The sources of peers.
    pub peers: &'static str,
}

/// What the monitor must know of the adapter.
#[derive(Clone, Copy, Debug)]
pub struct Hosting {
    /// Its names of the settings.
    pub terms: Terms,
    /// Whether a process that this one replaces may still have the gossip port.
    pub has_predecessor: bool,
}

impl Default for Hosting {
    fn default() -> Self {
        let terms = Terms {
            bind: "the gossip address",
            keys: "gossip keys",
            cluster: "cluster id",
            peers: "the list of peers or discovery",
        };
        Hosting {
            terms,
            has_predecessor: false,
        }
    }
}

/// Whether a peer hears this member, has announced its leave, or has been unreached since a time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Peer {
    Reached,
    Left,
    UnreachedSince(Monotonic),
}

/// The frames that were refused for one reason.
#[derive(Clone, Copy, Default)]
struct Refused {
    count: u64,
    /// When the count last rose.
    rose_at: Monotonic,
}

/// Whether a condition that began at `since` has outlasted the grace period.
fn has_lasted(since: Monotonic, now: Monotonic) -> bool {
    now.nanos_since(since) >= GRACE_NS
}

/// The error for the peers that are older than release 0.5, if there are any. spec: link-22
fn outdated_peers(driver: &DriverSnapshot) -> Option<String> {
    let outdated = driver.peers.iter().filter(|peer| peer.is_outdated);
    let shown = outdated.take(ADDRESSES_SHOWN);
    let addresses = Vec::from_iter(shown.map(|peer| peer.addr.to_string()));
    if addresses.is_empty() {
        return None;
    }
    Some(format!(
        "limits are not shared correctly with peers older than release 0.5.0 (such as {}): \
         upgrade all members to 0.5.0 first, or stop them all and then start this release",
        addresses.join(" ")
    ))
}

/// Watches the snapshots of one driver.
#[derive(Default)]
pub(crate) struct Monitor {
    /// The time of the first snapshot.
    started_at: Option<Monotonic>,
    /// When the member last had its configured port, or a fallback port while the process that it
    /// replaces was still running.
    bound_at: Monotonic,
    peers: BTreeMap<SocketAddr, Peer>,
    /// Whether a peer was ever up, or the lack of one was reported.
    had_peers: bool,
    /// In the order of [`REFUSALS`].
    refusals: [Refused; REFUSALS.len()],
    /// When the next error may be logged.
    quiet_until: Monotonic,
}

impl Monitor {
    /// Logs the condition that has lasted, if any, and returns it if it is an error. `bind` is the
    /// configured address.
    pub(crate) fn check(
        &mut self,
        driver: &DriverSnapshot,
        bind: SocketAddr,
        hosting: &Hosting,
    ) -> Option<String> {
        let terms = &hosting.terms;
        let now = driver.taken_at;
        let started_at = *self.started_at.get_or_insert(now);
        // `fallback_for` is set while the member uses a fallback port because its own is taken.
        // That is routine only while the process that it replaces still runs.
        let has_port = match driver.fallback_for {
            Some(_) => hosting.has_predecessor,
            None => driver.local_addr.is_some(),
        };
        // The grace period starts at the first snapshot, even if the port was never bound.
        if has_port || now == started_at {
            self.bound_at = now;
        }
        self.observe(driver);
        let peers = self.peers.iter();
        let unreached = peers
            .filter(|(_, peer)| matches!(peer, Peer::UnreachedSince(t) if has_lasted(*t, now)));
        let unreached: Vec<_> = unreached.map(|(address, _)| address).collect();
        let (event, problem) = if let Some(problem) = outdated_peers(driver) {
            ("peers_outdated", problem)
        } else if has_lasted(self.bound_at, now) {
            let problem = format!(
                "the gossip port {bind} cannot be bound. Peers cannot reach this instance \
                 there, so limits may not be shared; free it or change {}",
                terms.bind
            );
            ("gossip_port_unavailable", problem)
        } else if !unreached.is_empty() {
            let shown = unreached.iter().take(ADDRESSES_SHOWN);
            let problem = format!(
                "limits are not shared with peers that do not answer ({} of {}, such as {}): {}",
                unreached.len(),
                self.peers.len(),
                Vec::from_iter(shown.map(ToString::to_string)).join(" "),
                self.remedy(terms, now).unwrap_or(NO_ANSWER.to_owned())
            );
            ("peers_unreachable", problem)
        } else {
            if !self.had_peers && self.peers.is_empty() && has_lasted(started_at, now) {
                self.had_peers = true;
                tracing::warn!(
                    event = "no_peers",
                    "gossip has no peers, so this instance counts alone: {}",
                    self.remedy(terms, now)
                        .unwrap_or(format!("check {}", terms.peers))
                );
            }
            return None;
        };
        if now >= self.quiet_until {
            self.quiet_until = now + REPEAT_NS;
            tracing::error!(event, "{problem}");
        }
        Some(problem)
    }

    /// Updates the state of each peer that is up or listed by discovery, and the refused frames.
    fn observe(&mut self, driver: &DriverSnapshot) {
        let now = driver.taken_at;
        let members = driver.peers.iter().filter(|p| p.configured || p.up);
        let states = members.map(|peer| {
            // A peer has an identity once it has been heard, so this one was up a moment ago.
            let announced_leave = !peer.up && peer.identity.is_some();
            let announced_leave = announced_leave && peer.silent_ns < LEAVE_SILENCE_NS;
            // A peer that has announced its leave is not unreachable, although discovery may go on
            // listing it.
            let state = match self.peers.get(&peer.addr) {
                _ if peer.hears_us => Peer::Reached,
                Some(Peer::Left) if !peer.up => Peer::Left,
                _ if announced_leave => Peer::Left,
                Some(unreached @ Peer::UnreachedSince(_)) => *unreached,
                _ => Peer::UnreachedSince(now),
            };
            (peer.addr, state)
        });
        self.peers = states.collect();
        self.had_peers |= driver.peers.iter().any(|peer| peer.up);
        for ((_, names), refused) in REFUSALS.iter().zip(&mut self.refusals) {
            let counters = driver.node_stats.named();
            let counters = counters.filter(|(name, _)| names.contains(name));
            let count = counters.map(|(_, count)| count).sum();
            if count > refused.count {
                refused.count = count;
                refused.rose_at = now;
            }
        }
    }

    /// The remedy for the frames that were refused last, if that was recently.
    fn remedy(&self, terms: &Terms, now: Monotonic) -> Option<String> {
        let all = self.refusals.iter().zip(REFUSALS);
        let recent =
            all.filter(|(refused, _)| refused.count > 0 && now < refused.rose_at + REPEAT_NS);
        let (_, (refusal, _)) = recent.max_by_key(|(refused, _)| refused.rose_at)?;
        Some(match refusal {
            Refusal::Signature => format!(
                "frames are refused for their signature; give all members the same {}",
                terms.keys
            ),
            Refusal::Cluster => format!(
                "frames of another cluster arrive; give all members the same {}",
                terms.cluster
            ),
            Refusal::Version => {
                "frames of an incompatible release arrive; upgrade all members".to_owned()
            }
        })
    }
}
