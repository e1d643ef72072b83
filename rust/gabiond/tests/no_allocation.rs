//! A decision allocates nothing but the answer's list of statuses.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::SystemTime;

use gabion_server::config::{Config, Variables};
use gabion_server::member::Member;
use gabion_server::protocol::{
    Code, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, RateLimitUnit, descriptor,
    request,
};

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// The system's allocator, counting per thread.
struct Counting;

// SAFETY: every call is forwarded unchanged to the system allocator, and counting does not
// allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.with(|count| count.set(count.get() + 1));
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: `start` came from `System` with this layout.
        unsafe { System.dealloc(start, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// A member that samples every decision and logs every denial.
fn member() -> Member {
    let rules = "limits:\n\
        - {name: a, domain: d, rate: 1000r/h, descriptors: [{key: k}], metric_values: [k]}\n\
        - {name: b, domain: d, rate: 90r/s, burst: 900, descriptors: [{key: k}]}\n\
        - {name: c, domain: d, rate: 3r/h, descriptors: [{key: tight}]}\n\
        - {name: e, domain: d, rate: 9r/h, descriptors: [{key: flagged}], if_flag: some}\n\
        - {name: x, domain: d, rate: 9r/h, descriptors: [{key: exact}], pace: exact}\n\
        - {name: skip, domain: d, match: request, descriptors: [], mode: unlimited,\n\
           only_if: [{path: /skip*}], if_flag: by, replaces: [f]}\n\
        - {name: f, domain: d, match: request,\n\
           descriptors: [{key: ip}, {key: group, fallback: x}],\n\
           rate: 3r/h, only_if: [{path: [/a/*, \"/b/*/c\", /skip*]}, {method: POST}],\n\
           except_if: [{ip: {networks: [10.0.0.0/8]}}], unless_flag: some,\n\
           tiers: {by: plan, rates: {gold: 90r/h, free: 2r/h}}, metric_values: [group]}\n\
        - {name: late, domain: d, match: request, descriptors: [{key: ip}], rate: 50r/h,\n\
           charge: {after: response, status: [4*], unless_flag: by}}\n\
        - {name: g, domain: d, match: request, descriptors: [], rate: 900r/h,\n\
           only_if: [{path: \"*\"}], last: true}\n\
        - {name: h, domain: d, match: request, descriptors: [], rate: 900r/h,\n\
           only_if: [{path: \"*\"}]}\n\
        flags: {some: {default: 50%}, by: {default: 50%, by: group}}\n\
        attributes:\n  ip: {client_address: {trusted_proxies: [127.0.0.1], ipv6_prefix: 64}}\n  \
        id: {capture: {from: path, pattern: \"/a/{}/*\"}}\n  \
        group: {lookup: {from: id, values: {one: acme, two: umbrella}}}\n";
    // The counter secret selects the keys of a flag at 50%. A lone member's secret is random, but
    // a cluster's name gives the same secret in every run.
    let settings = "gossip: {bind: '127.0.0.1:0', cluster_id: test}\n\
                    response_headers: off\ndynamic_metadata: off\nobserve: {sample: 1}\n\
                    log: {denials: 1000}\nstorage: {table_bytes: 4MiB, state_file: off}\n";
    let config = Config::parse("test", &format!("{settings}{rules}"), &Variables::default());
    let mut config = config.unwrap();
    // The clock starts on the hour, so that no window ends during a test.
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    config.runtime.clock_ahead_ns = (3_600 - now.as_secs() % 3_600) * 1_000_000_000;
    let member = Member::start(config).unwrap();
    // A thread's first decision allocates the buffers that it then keeps.
    member
        .service()
        .answer(&request("d", vec![descriptor(&[("k", "first")])]));
    member
}

/// The number of allocations that one decision makes.
fn allocations(member: &Member, request: &RateLimitRequest, expected: Code) -> u64 {
    let before = ALLOCATIONS.with(Cell::get);
    let answer = member.service().answer(request);
    let after = ALLOCATIONS.with(Cell::get);
    assert_eq!(answer.overall_code(), expected);
    after - before
}

#[test]
fn an_answer_allocates_its_statuses_and_nothing_else() {
    let member = member();
    let many: Vec<_> = (0..8)
        .map(|i| descriptor(&[("k", &i.to_string())]))
        .collect();
    let requests = [
        (request("d", vec![descriptor(&[("k", "new")])]), Code::Ok),
        (request("d", vec![descriptor(&[("k", "new")])]), Code::Ok),
        (
            request("d", vec![descriptor(&[("unknown", "x")])]),
            Code::Ok,
        ),
        (request("d", many), Code::Ok),
    ];
    for (request, expected) in &requests {
        assert_eq!(allocations(&member, request, *expected), 1, "{request:?}");
    }
    // A reset raises the rule's generation, which changes how its keys are hashed.
    let reset = member.reset_limiter("e", None);
    gabion_testkit::wait::block_on(reset).unwrap();
    for n in 0..20 {
        let value = n.to_string();
        let flagged = request("d", vec![descriptor(&[("flagged", &value)])]);
        assert_eq!(allocations(&member, &flagged, Code::Ok), 1);
    }
    let own = |hits: u32| {
        let limit = RateLimitOverride {
            requests_per_unit: hits,
            unit: RateLimitUnit::Hour.into(),
            unit_multiplier: None,
        };
        let own = RateLimitDescriptor {
            limit: Some(limit),
            ..descriptor(&[("own", "limit"), ("k", "x")])
        };
        request("d", vec![own])
    };
    for expected in [Code::Ok, Code::Ok, Code::OverLimit, Code::OverLimit] {
        assert_eq!(allocations(&member, &own(2), expected), 1);
    }
    assert_eq!(allocations(&member, &own(0), Code::OverLimit), 1);
    let tight = request("d", vec![descriptor(&[("tight", "x")])]);
    for expected in [
        Code::Ok,
        Code::Ok,
        Code::Ok,
        Code::OverLimit,
        Code::OverLimit,
    ] {
        assert_eq!(allocations(&member, &tight, expected), 1);
    }
    let sampled: u64 = member.limiter().samples().latency.read().0.iter().sum();
    assert!(sampled >= 9, "{sampled}: all of these were sampled");
    assert!(
        member.limiter().denial_queue().logged() >= 2,
        "and denials noted"
    );
}

#[test]
fn a_policy_with_everything_in_it_allocates_no_more() {
    let member = member();
    let mut applied = 0;
    let mut denied = 0;
    for n in 0..200u32 {
        let path = ["/a/one/x?q", "/a/two/y", "/b/z/c", "/skip/it", "/else"][n as usize % 5];
        let peer = ["127.0.0.1", "192.0.2.1", "2001:db8::1", "10.2.3.4"][n as usize % 4];
        let plan = ["gold", "free", "other"][n as usize % 3];
        let status = ["", "", "404"][n as usize % 3];
        let entries = [
            ("path", path),
            ("peer", peer),
            ("forwarded", "192.0.2.7, 2001:db8:1::7"),
            ("plan", plan),
            ("method", "GET"),
            ("status", status),
        ];
        let asked = request("d", vec![descriptor(&entries)]);
        let before = ALLOCATIONS.with(Cell::get);
        let answer = member.service().answer(&asked);
        assert_eq!(ALLOCATIONS.with(Cell::get) - before, 1, "{asked:?}");
        applied += u32::from(answer.statuses[0].current_limit.is_some());
        denied += u32::from(answer.overall_code() == Code::OverLimit);
    }
    assert!(applied > 100 && denied > 5, "{applied} {denied}");
}

#[test]
fn the_allocator_counts_allocations() {
    let before = ALLOCATIONS.with(Cell::get);
    drop(std::hint::black_box(Box::new(1)));
    assert_eq!(ALLOCATIONS.with(Cell::get) - before, 1);
}
