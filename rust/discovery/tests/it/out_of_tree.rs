//! A custom source needs only the trait's one method to compose with the built-in sources.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use futures_util::StreamExt;
use gabion_discovery::{ListedPeers, MergedPeers, PeerAddress, PeerDiscovery, PeerSet, PeerStream};
use tokio::sync::mpsc;

/// Peers announced through a channel.
struct Announced {
    sets: mpsc::UnboundedReceiver<PeerSet>,
}

/// A stream implemented without combinators.
struct Sets(mpsc::UnboundedReceiver<PeerSet>);

impl Stream for Sets {
    type Item = PeerSet;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<PeerSet>> {
        self.0.poll_recv(cx)
    }
}

impl PeerDiscovery for Announced {
    fn peers(self: Box<Self>) -> PeerStream {
        Box::pin(Sets(self.sets))
    }
}

fn set(addresses: &[&str]) -> PeerSet {
    addresses
        .iter()
        .map(|a| a.parse().expect("an address"))
        .collect()
}

#[tokio::test]
async fn a_fixed_list_loses_repetitions_and_unusable_addresses() {
    let list = set(&[
        "10.0.0.1:1",
        "[::ffff:10.0.0.1]:1",
        "10.0.0.3:0",
        "0.0.0.0:1",
        "224.0.0.1:1",
        "255.255.255.255:1",
    ]);
    let mut peers = Box::new(ListedPeers::new(list.into_iter().map(PeerAddress::from))).peers();
    assert_eq!(peers.next().await, Some(set(&["10.0.0.1:1"])));
}

#[tokio::test]
async fn a_merged_stream_outlives_a_custom_source() {
    let (announce, sets) = mpsc::unbounded_channel();
    let fixed = ListedPeers::new([PeerAddress::new("10.0.0.9", 1)]);
    let all = MergedPeers::new(vec![Box::new(fixed), Box::new(Announced { sets })]);
    let mut peers = Box::new(all).peers();
    assert_eq!(peers.next().await, Some(set(&["10.0.0.9:1"])));
    announce
        .send(set(&["10.0.0.1:1", "10.0.0.9:1"]))
        .expect("announced");
    let both = set(&["10.0.0.1:1", "10.0.0.9:1"]);
    assert_eq!(peers.next().await, Some(both));
    announce.send(set(&["10.0.0.2:1"])).expect("announced");
    drop(announce);
    assert_eq!(peers.next().await, Some(set(&["10.0.0.2:1", "10.0.0.9:1"])));
    let mut rest = Box::pin(peers.next());
    let waker = std::task::Waker::noop();
    let polled = std::future::Future::poll(rest.as_mut(), &mut Context::from_waker(waker));
    assert!(
        polled.is_pending(),
        "the stream goes on after one source has ended"
    );
}

#[tokio::test]
async fn remembered_peers_stay_until_each_source_has_answered() {
    let (one, sets) = mpsc::unbounded_channel();
    let first = Box::new(Announced { sets });
    let (two, sets) = mpsc::unbounded_channel();
    let second = Box::new(Announced { sets });
    let all = MergedPeers::new(vec![first, second]).remembering(set(&["10.0.0.7:1"]));
    let mut peers = Box::new(all).peers();
    assert_eq!(peers.next().await, Some(set(&["10.0.0.7:1"])));
    one.send(set(&["10.0.0.1:1"])).expect("announced");
    let wanted = set(&["10.0.0.1:1", "10.0.0.7:1"]);
    assert_eq!(peers.next().await, Some(wanted));
    two.send(PeerSet::new()).expect("announced");
    assert_eq!(peers.next().await, Some(set(&["10.0.0.1:1"])));
}

#[tokio::test]
async fn no_sources_are_an_empty_set() {
    let mut peers = Box::new(MergedPeers::new(Vec::new())).peers();
    assert_eq!(peers.next().await, Some(PeerSet::new()));
}
