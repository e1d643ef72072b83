//! Carries the gossip between members, so that a test can cut single links.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gabion_testkit::envoy_config::ANY_PORT;

use crate::drawn::scenario::Member;

/// A member's place in the network.
struct Port {
    member: Member,
    /// The address to which it binds its gossip.
    bound: SocketAddr,
    /// Stands in for it. All peers know it under this one address, as on a network without NAT.
    public: UdpSocket,
}

struct Shared {
    ports: Vec<Port>,
    /// Both directions of each link that is cut.
    cut: Mutex<BTreeSet<[Member; 2]>>,
    is_stopped: AtomicBool,
}

pub(in crate::drawn) struct Relay {
    shared: Arc<Shared>,
}

/// Passes on what arrives for one member, from the public address of its sender.
fn carry(shared: &Shared, to: &Port) {
    let mut datagram = vec![0; 65_536];
    let timeout = Duration::from_millis(200);
    to.public.set_read_timeout(Some(timeout)).unwrap();
    while !shared.is_stopped.load(Ordering::Relaxed) {
        let Ok((length, source)) = to.public.recv_from(&mut datagram) else {
            continue;
        };
        let Some(from) = shared.ports.iter().find(|port| port.bound == source) else {
            continue;
        };
        let link = [from.member, to.member];
        if !shared.cut.lock().unwrap().contains(&link) {
            let _ = from.public.send_to(&datagram[..length], to.bound); // the member may be down
        }
    }
}

impl Relay {
    /// `members` has the address to which each binds its gossip.
    pub(super) fn start(members: &[(Member, SocketAddr)]) -> Self {
        let ports = members.iter().map(|&(member, bound)| Port {
            member,
            bound,
            public: UdpSocket::bind(ANY_PORT).unwrap(),
        });
        let shared = Arc::new(Shared {
            ports: ports.collect(),
            cut: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        for at in 0..members.len() {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || carry(&shared, &shared.ports[at]));
        }
        Relay { shared }
    }

    /// A member's peers, with the addresses under which it knows them.
    pub(in crate::drawn) fn peers_of(&self, member: Member) -> Vec<(Member, SocketAddr)> {
        let ports = self.shared.ports.iter();
        ports
            .filter(|port| port.member != member)
            .map(|port| (port.member, port.public.local_addr().unwrap()))
            .collect()
    }

    pub(in crate::drawn) fn cut(&self, [a, b]: [Member; 2]) {
        self.shared.cut.lock().unwrap().extend([[a, b], [b, a]]);
    }

    pub(in crate::drawn) fn is_cut(&self, link: [Member; 2]) -> bool {
        self.shared.cut.lock().unwrap().contains(&link)
    }

    pub(in crate::drawn) fn heal(&self) {
        self.shared.cut.lock().unwrap().clear();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}
