//! Compares the search with a linear scan of what was given.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};

use gabion_rule::denied::Dated;

use super::*;

const NOW_MS: u64 = 1_700_000_000_000;

fn give(keys: &DeniedKeys, kind: Kind, network: Network, at_ms: u64, seconds: u32) -> bool {
    let manual = Manual::of_client(kind, network, Dated::new(at_ms, seconds));
    assert!(keys.give(&manual, None));
    keys.refresh_clients(at_ms)
}

fn network(text: &str) -> Network {
    text.parse().unwrap()
}

/// Knuth's linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u8) -> u8 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        u8::try_from((self.0 >> 33) % u64::from(bound)).unwrap()
    }

    /// An address with few bits set, so that networks nest, and the bits of its family.
    fn address(&mut self) -> (IpAddr, u8) {
        let mut bits = 0u128;
        for at in [127, 120, 104, 96, 64, 63, 8, 0] {
            bits |= u128::from(self.below(2)) << at;
        }
        match self.below(2) {
            0 => (Ipv6Addr::from_bits(bits).into(), 128),
            _ => (
                Ipv4Addr::from_bits((bits >> 96).try_into().unwrap()).into(),
                32,
            ),
        }
    }
}

/// The address as a text of bits.
fn bits(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("4{:032b}", address.to_bits()),
        IpAddr::V6(address) => format!("6{:0128b}", address.to_bits()),
    }
}

#[test]
fn the_search_agrees_with_a_linear_scan() {
    for seed in 0..4 {
        let mut random = Random(seed);
        let keys = DeniedKeys::private().unwrap();
        // The bits of each network with what holds for it, in the order of the commands.
        let mut given: Vec<(String, Hold)> = Vec::new();
        for step in 0..120 {
            let now_ms = NOW_MS + step * 250;
            let (address, most) = random.address();
            let length = (random.below(most / 8 + 1) * 8).saturating_sub(random.below(2));
            let kind = Kind::ALL[usize::from(random.below(2))];
            let seconds = u32::from(random.below(5)) * 4;
            let prefix = bits(address)[..=usize::from(length)].to_owned();
            assert!(give(
                &keys,
                kind,
                Network::of(address, length),
                now_ms,
                seconds
            ));
            given.retain(|(own, hold)| (own, hold.kind) != (&prefix, kind));
            let until_ms = now_ms + u64::from(seconds) * 1_000;
            let hold = Hold {
                kind,
                length,
                until_ms,
            };
            given.push((prefix, hold));
            for _ in 0..40 {
                let (address, _) = random.address();
                let text = bits(address);
                let now_ms = now_ms + u64::from(random.below(250));
                let around = given.iter().filter(|(own, _)| text.starts_with(own));
                let active = around
                    .map(|(_, hold)| *hold)
                    .filter(|h| h.until_ms > now_ms);
                let expected = active.max_by_key(|hold| hold.length);
                assert_eq!(
                    keys.client(address, now_ms),
                    expected,
                    "seed {seed}: {address}"
                );
            }
        }
    }
}

#[test]
fn the_flag_is_clear_once_all_are_lifted_or_have_ended() {
    let keys = DeniedKeys::private().unwrap();
    let banned = network("192.0.2.0/24");
    give(&keys, Kind::Ban, banned, NOW_MS, 5);
    assert!(keys.has_clients() && !keys.has_any_manual());
    give(&keys, Kind::Ban, banned, NOW_MS, 0);
    assert!(!keys.has_clients());
    give(&keys, Kind::Ban, banned, NOW_MS + 10, 5);
    assert_eq!(keys.client([10, 0, 0, 1].into(), NOW_MS + 5_010), None);
    assert!(!keys.has_clients());
}

#[test]
fn a_killed_writer_does_not_keep_the_lock() {
    let keys = DeniedKeys::private().unwrap();
    keys.0.swap(AT_LOCK, NOW_MS);
    assert!(!give(&keys, Kind::Ban, network("192.0.2.1"), NOW_MS + 1, 5));
    assert!(keys.refresh_clients(NOW_MS + LOCK_MS));
    assert!(keys.client([192, 0, 2, 1].into(), NOW_MS).is_some());
}

#[test]
fn a_reader_sees_a_ban_throughout_the_changes_of_others() {
    let keys = DeniedKeys::private().unwrap();
    give(&keys, Kind::Ban, network("200.0.0.0/8"), NOW_MS, 60);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|threads| {
        threads.spawn(|| {
            for n in 0..100 {
                let before = Network::of([n, 0, 0, 0].into(), 8);
                give(&keys, Kind::Exemption, before, NOW_MS, 60);
            }
            is_done.store(true, Ordering::Relaxed);
        });
        while !is_done.load(Ordering::Relaxed) {
            let found = keys.client([200, 1, 1, 1].into(), NOW_MS);
            assert_eq!(found.map(|hold| hold.kind), Some(Kind::Ban));
        }
    });
}

#[test]
fn a_reason_belongs_to_one_term() {
    let keys = DeniedKeys::private().unwrap();
    let manual = Manual::of_client(Kind::Ban, network("192.0.2.1"), Dated::new(NOW_MS, 60));
    for reason in [Some(&b"a long one"[..]), Some(b"short"), None] {
        assert!(keys.give(&manual, reason.map(Vec::from)));
        let all = keys.all_manual(Topic::Client, NOW_MS);
        assert_eq!(keys.reason_of(&all[0]).as_deref(), reason);
    }
    assert_eq!(keys.all_manual(Topic::Reason, NOW_MS), []);
}
