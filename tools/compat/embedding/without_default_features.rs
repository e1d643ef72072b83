//! Written against commit b706ed4, with `default-features = false`.
//! `tools/compat/check-embedding` runs it against this tree, so change nothing here to make it
//! compile.

use std::error::Error;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::StreamExt;
use gabion::discovery::{DnsPeers, PeerDiscovery};
use gabion::metrics::Scrape;
use gabion::Limiter;
use prometheus_client::encoding::{text, EncodeLabelSet};
use prometheus_client::registry::Registry;

const PEER: [u8; 4] = [127, 0, 0, 42];

#[derive(Clone, Debug, EncodeLabelSet)]
struct Labels {
    shard: u32,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    a_scrape_is_a_collector()?;
    peers_come_from_a_chosen_name_server().await
}

fn a_scrape_is_a_collector() -> Result<(), Box<dyn Error>> {
    let limiter = Limiter::per_key("100r/m")?;
    assert!(limiter.check_key("alice").is_allowed());
    let scrape = Scrape::of(&limiter, 10, 10)
        .with(|page| page.counters("own", "The host's own", [(Labels { shard: 3 }, 7)]));
    let mut registry = Registry::default();
    registry.register_collector(Box::new(scrape));
    let mut page = String::new();
    text::encode(&mut page, &registry)?;
    for line in [
        "gabion_requests_total{decision=\"allowed\"} 1\n",
        "own_total{shard=\"3\"} 7\n",
    ] {
        assert!(page.contains(line), "no {line} in {page}");
    }
    Ok(())
}

async fn peers_come_from_a_chosen_name_server() -> Result<(), Box<dyn Error>> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    let source = DnsPeers::new("peers.test.", 7946).asking(vec![socket.local_addr()?]);
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let _ = socket.send_to(&answer(&query[..length]), client);
        }
    });
    let mut sets = Box::new(source).peers();
    let first = tokio::time::timeout(Duration::from_secs(120), sets.next()).await?;
    assert_eq!(first, Some([SocketAddr::from((PEER, 7946))].into()));
    Ok(())
}

/// Answers a query for an A record with [`PEER`], and any other with no records (RFC 1035, 4.1).
fn answer(query: &[u8]) -> Vec<u8> {
    let name_end = 12 + query[12..].iter().take_while(|byte| **byte != 0).count() + 1;
    let is_a = query[name_end..name_end + 2] == [0, 1];
    let mut answer = query[..name_end + 4].to_vec();
    answer[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, u8::from(is_a), 0, 0, 0, 0]);
    if is_a {
        // A pointer to the question's name, type A, class IN, a TTL of 60 s, and four bytes.
        answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
        answer.extend(PEER);
    }
    answer
}
