//! `cost=`, `reserve=` and limits beyond 32 bits.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use crate::common::backend::Backend;
use crate::common::server::*;

fn start(backend: &Backend) -> Nginx {
    let pass = format!("proxy_pass http://{};", backend.address());
    let http = "lingering_close off;
        gabion_limit_rule before $arg_k rate=100r/d cost=$arg_cost;
        gabion_limit_rule tokens $arg_k rate=1000r/d reserve=$arg_cost cost=$upstream_http_x_used;
        gabion_limit_rule sent $arg_k rate=10r/d cost=$body_bytes_sent charge=response;
        gabion_limit_rule huge $arg_k rate=5TB/d cost=$arg_cost;
        gabion_limit_rule never $arg_k mode=deny only_if=$arg_deny;";
    let locations = format!(
        "location /before {{ gabion_limit before; empty_gif; }}
        location /huge {{ gabion_limit huge;
          add_header X-Variables $gabion_remaining/$gabion_limit; empty_gif; }}
        location /tokens {{ gabion_limit tokens never; {pass} }}
        location /sent {{ gabion_limit sent; {pass} }}"
    );
    Nginx::start("2", &site(http, &locations))
}

#[test]
fn a_cost_is_read_from_a_variable_and_one_that_is_no_number_counts_as_1() {
    let nginx = start(&Backend::new());
    for (cost, left) in [
        ("30", 70),
        ("0", 70),
        ("2.5", 67),
        ("-9", 66),
        ("x%0Ay", 65),
        ("", 64),
    ] {
        assert_eq!(
            nginx.left(&format!("/before?k=a&cost={cost}")),
            left,
            "{cost}"
        );
    }
    nginx.log_line(
        "a cost is not a number, so the estimate or 1 was used, rule \"before\", value=-9",
    );
    for cost in ["65", "4294967297", "99999999999999999999999"] {
        assert_eq!(nginx.get(&format!("/before?k=a&cost={cost}")).status, 429);
    }
    assert_eq!(nginx.left("/before?k=a&cost=64"), 0);
}

// spec: slt-8
#[test]
fn a_reservation_counts_while_it_runs_and_is_settled_by_the_response() {
    let backend = Backend::new();
    let nginx = start(&backend);
    let open = |cost: u32| backend.open(nginx.port, &format!("/tokens?k=a&cost={cost}"));
    let first = open(400).unwrap();
    let second = open(400).unwrap();
    assert!(open(201).is_none());
    assert_eq!(nginx.get("/tokens?k=a&cost=200&deny=1").status, 429);
    first.finish("X-Used: 50\r\n", "");
    second.finish("X-Used: lots\r\n", "");
    assert!(open(551).is_none());
    let last = open(550).unwrap().finish("X-Used: 2000\r\n", "");
    assert_eq!(last.number("X-RateLimit-Remaining"), 0);
    assert!(open(0).is_none());
    assert_eq!(nginx.count("tokens", "hits"), 2_450);
}

#[test]
fn bytes_are_charged_after_the_response_until_the_budget_is_spent() {
    let backend = Backend::new();
    let nginx = start(&backend);
    for (body, left) in [("1234", 10), ("", 6), ("12345", 6), ("123", 1)] {
        let response = backend
            .open(nginx.port, "/sent?k=a")
            .unwrap()
            .finish("", body);
        assert_eq!(response.number("X-RateLimit-Remaining"), left);
    }
    assert!(backend.open(nginx.port, "/sent?k=a").is_none());
}

// spec: prc-1
#[test]
fn the_price_of_a_rule_with_charge_is_read_when_the_body_has_been_sent() {
    let folder = Folder::new();
    let policy = "limits: [{name: r, domain: d, match: request, descriptors: [], rate: 100r/d,
        cost: bytes, charge: {after: response, status: [2xx]}}]";
    folder.write("policy.yaml", policy);
    let http = "gabion_rules_file policy.yaml; gabion_bind bytes $body_bytes_sent;";
    let nginx = Nginx::start_in(
        folder,
        "1",
        &site(http, "location / { gabion_domain d; empty_gif; }"),
    );
    // The image has 43 bytes.
    assert_eq!(
        [(); 4].map(|()| nginx.get("/").status),
        [200, 200, 200, 429]
    );
}

// spec: bud-1
#[test]
fn five_terabytes_a_day_hold() {
    let nginx = start(&Backend::new());
    let path = |cost: u64| format!("/huge?k=a&cost={cost}");
    nginx.expect(
        &path(7),
        "",
        "200 | X-RateLimit-Limit: 5000000000000 | X-Variables: 4999999999993/5000000000000",
    );
    assert_eq!(nginx.left(&path(4_999_999_999_990)), 3);
    assert_eq!(
        [4, 3, 1].map(|cost| nginx.get(&path(cost)).status),
        [429, 200, 429]
    );
    nginx.log_line("rule \"huge\", limit 5000000000000");
}

#[test]
fn costs_that_cannot_work_are_refused() {
    for (options, part) in [
        ("rate=1r/s cost=many", "write a number of hits in digits"),
        ("rate=1r/s cost=$body_bytes_sent", "add charge=response"),
        ("rate=1r/s reserve=$upstream_http_cost", "move its variable"),
        ("rate=1r/s cost=1 cost=2", "given already"),
        ("rate=1r/s charge=later", "write charge=response"),
        ("rate=1r/s cots=$a", "did you mean cost=?"),
        ("concurrency=2 cost=$pid", "a request takes one slot"),
        ("concurrency=2 rate=1r/s", "write two rules"),
        ("concurrency=0", "a whole number from 1"),
        ("concurrency=2 reserve=5", "a reservation needs a rate"),
    ] {
        refused(
            &site(&format!("gabion_limit_rule a $uri {options};"), ""),
            part,
        );
    }
}
