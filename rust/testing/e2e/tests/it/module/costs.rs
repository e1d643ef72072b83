//! An estimate and a cost for each rule.

use std::io::Write as _;

use gabion_testkit::wait::{avoid_midnight, wait_for};

use crate::module::in_flight::{HEAD, Held};

const RULES: &str = "
admin_bind: 127.0.0.1:0
bind: {user: {header: x-user}}
limits:
- {name: input, domain: d, descriptors: [{key: user}], rate: 9000r/d, reserve: true}
- {name: output, domain: d, descriptors: [{key: user}], rate: 1000r/d, reserve: true}
- {name: images, domain: d, descriptors: [{key: user}], rate: 1r/d, burst: 50}
- {name: calls, domain: d, descriptors: [{key: user}], rate: 1r/d, burst: 100}
";

#[test]
fn each_rule_is_charged_its_own_cost_and_a_denial_charges_none() {
    avoid_midnight(120);
    let held = Held::start(&format!(
        "{RULES}estimate: 4000
cost: {{response_header: x-input}}
costs:
  output: {{estimate: 800, cost: {{response_header: x-output}}}}
  images: {{hits: {{header: x-images}}}}"
    ));
    let used = || {
        let page = held.0.json("/explain?domain=d&descriptor=user=ann&hits=0");
        let rules = page["descriptors"][0]["rules"].as_array().unwrap().clone();
        let used = |name| rules.iter().find(|own| own["rule"] == name).unwrap()["used"].clone();
        ["input", "output", "images", "calls"].map(used)
    };
    let mut client = held.send("/", "x-images: 7\r\n");
    let (mut server, _) = held.accept();
    for _ in 0..3 {
        assert_eq!(held.0.as_user("ann").status, 429);
    }
    assert_eq!(used(), [4_000, 800, 7, 1]);
    let usage = "x-input: 1200\r\nx-output: 150";
    write!(server, "{HEAD}{usage}\r\ncontent-length: 0\r\n\r\n").unwrap();
    assert_eq!(client.receive().unwrap().status, 200);
    wait_for("the costs", || used() == [1_200, 150, 7, 1]);
}

#[test]
fn a_request_takes_its_slot_even_if_only_listed_rules_are_charged() {
    let held = Held::start(&format!(
        "{RULES}- {{name: slots, domain: d, descriptors: [{{key: user}}], concurrency: 1}}
hits: 0
costs: {{images: {{hits: 2}}}}"
    ));
    let _running = held.open();
    assert_eq!(held.0.as_user("ann").status, 429);
}

// spec: slt-13
#[test]
fn hits_of_0_that_skip_a_concurrency_rule_are_logged() {
    let held = Held::start(&format!(
        "{RULES}- {{name: parallel, domain: d, descriptors: [{{key: user}}], concurrency: 1}}
hits: 0
estimate: 5"
    ));
    let _running = held.open();
    let line = held.0.envoy.process.log_line("slot_not_taken");
    assert!(line.contains("parallel"), "{line}");
}
