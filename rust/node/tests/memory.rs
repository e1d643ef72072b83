//! Compares the computed memory bound with what the allocator measures.
#![allow(clippy::cast_possible_truncation, clippy::unwrap_used)]

mod net;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use gabion_node::{Input, LimiterSpec, Tunables};
use net::{MS, Net, SECOND, config, hour, key};

static FREED: AtomicUsize = AtomicUsize::new(0);

struct Counting;

// SAFETY: every call goes to `System` unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // 16 bytes stand for the allocator's own header.
        FREED.fetch_add(layout.size() + 16, Relaxed);
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Floods each rule in turn from five peers; returns the bytes that the member then holds, and
/// its tunables.
fn measure(cells: u32, rules: u16, keys_per_rule: u64) -> (u64, Tunables) {
    let specs: Vec<_> = (1..=u64::from(rules))
        .map(|short| LimiterSpec { short, ..hour() })
        .collect();
    let mut member = config(1, 1, &specs);
    member
        .tunables
        .set_cell_budget(cells, specs.iter().map(|spec| spec.live_epochs));
    let tunables = member.tunables.clone();
    let mut net = Net::new(1);
    net.add(member);
    for id in 2..7 {
        let peer = net.add(config(id, id, &specs));
        net.handle(peer, Input::Peers(&[net::addr(0)]));
    }
    net.run(2 * SECOND);
    let epoch = net.epoch(&hour());
    for limiter in 0..rules {
        for (member, k) in (0..6).flat_map(|m| (0..keys_per_rule).map(move |k| (m, k))) {
            let input = Input::Own {
                limiter,
                key: key(k),
                epoch,
                count: 60,
            };
            let now = net.clock(member);
            net.members[member].node.handle(input, now);
        }
        (0..6).for_each(|member| net.drain(member));
        net.run(20 * MS);
    }
    let node = net.members.swap_remove(0).node;
    assert!(node.stats().refused_full > 0, "the store overflowed");
    let before = FREED.load(Relaxed);
    drop(node);
    ((FREED.load(Relaxed) - before) as u64, tunables)
}

#[test]
fn memory_grows_no_faster_than_the_stated_bound() {
    // Differences, so that the bound's constant allowance cannot hide a wrong coefficient.
    let (base, base_tunables) = measure(100, 1, 200);
    let base_bound = base_tunables.memory_bound(1);
    assert!(base < base_bound);
    for (cells, rules, keys) in [(8_000, 3, 8_000), (1_000, 500, 3)] {
        let (held, tunables) = measure(cells, rules, keys);
        let allowed = tunables.memory_bound(usize::from(rules)) - base_bound;
        println!(
            "{cells} cells, {rules} rules: {} of {allowed} bytes",
            held - base
        );
        assert!((allowed / 8..allowed).contains(&(held - base)));
    }
}
