//! Host names resolve with the system's configuration.

use std::time::Duration;

use futures_util::StreamExt;
use gabion_discovery::{DnsPeers, FilePeers, ListedPeers, PeerAddress, PeerDiscovery};

#[tokio::test]
async fn every_source_resolves_localhost() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("peers");
    std::fs::write(&file, "localhost:7946\n").expect("a file");
    let sources: [Box<dyn PeerDiscovery>; 3] = [
        Box::new(ListedPeers::new([PeerAddress::new("localhost", 7946)])),
        Box::new(DnsPeers::new("localhost", 7946)),
        Box::new(FilePeers::new(file)),
    ];
    for source in sources {
        let first = tokio::time::timeout(Duration::from_secs(120), source.peers().next()).await;
        let peers = first.expect("no peer set").expect("the stream ended");
        assert!(peers.contains(&([127, 0, 0, 1], 7946).into()), "{peers:?}");
    }
}
