//! Carries the gossip between members, so that a test can cut single links.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gabion_testkit::envoy_config::ANY_PORT;

use crate::drawn::scenario::Member;

#[derive(Default)]
struct Shared {
    /// Both directions of each link that is cut.
    cut: Mutex<BTreeSet<[Member; 2]>>,
    is_stopped: AtomicBool,
}

pub(in crate::drawn) struct Relay {
    shared: Arc<Shared>,
    /// A member, one of its peers, and the address under which it knows that peer.
    addresses: Vec<([Member; 2], SocketAddr)>,
}

fn carry(shared: &Shared, link: [Member; 2], from: &UdpSocket, out: &UdpSocket, to: SocketAddr) {
    let mut datagram = vec![0; 65_536];
    from.set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    while !shared.is_stopped.load(Ordering::Relaxed) {
        if let Ok(length) = from.recv(&mut datagram) {
            if !shared.cut.lock().unwrap().contains(&link) {
                let _ = out.send_to(&datagram[..length], to); // the member may be down
            }
        }
    }
}

impl Relay {
    /// `members` has the address to which each binds its gossip.
    pub(super) fn start(members: &[(Member, SocketAddr)]) -> Self {
        let mut relay = Relay {
            shared: Arc::default(),
            addresses: Vec::new(),
        };
        for (at, &a) in members.iter().enumerate() {
            for &b in &members[..at] {
                let [of_a, of_b] = [(); 2].map(|()| Arc::new(UdpSocket::bind(ANY_PORT).unwrap()));
                relay.open([a.0, b.0], of_b.clone(), of_a.clone(), b.1);
                relay.open([b.0, a.0], of_a, of_b, a.1);
            }
        }
        relay
    }

    fn open(
        &mut self,
        link: [Member; 2],
        from: Arc<UdpSocket>,
        out: Arc<UdpSocket>,
        to: SocketAddr,
    ) {
        self.addresses.push((link, from.local_addr().unwrap()));
        let shared = Arc::clone(&self.shared);
        std::thread::spawn(move || carry(&shared, link, &from, &out, to));
    }

    /// A member's peers, with the addresses under which it knows them.
    pub(in crate::drawn) fn peers_of(&self, member: Member) -> Vec<(Member, SocketAddr)> {
        let own = self.addresses.iter().filter(|(link, _)| link[0] == member);
        own.map(|(link, address)| (link[1], *address)).collect()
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
