//! The guides' configurations for a service that calls gabiond itself.

use gabion_testkit::http::{Reply, post};
use gabion_testkit::source_root;
use gabion_testkit::wait::block_on;
use serde_json::Value;

use super::envoy_site::Gabiond;
use super::page::blocks;
use crate::examples::common::replaced;

blocks! {
    SERVICE: "services", "json_bind";
    IN_FLIGHT: "in-flight", "json_bind";
}

fn call(gabiond: &Gabiond, body: &str) -> Reply {
    block_on(post(gabiond.port("json"), "/json", body)).unwrap()
}

/// The calls in a guide's commands, which quote them as `'{...}'`.
fn bodies<const N: usize>(guide: &str) -> [String; N] {
    let path = source_root().join(format!("docs/guides/{guide}.md"));
    let text = std::fs::read_to_string(path).unwrap();
    let bodies = text.lines().filter_map(|line| {
        let start = line.find("'{\"")?;
        let end = line.rfind("}'")?;
        Some(line[start + 1..=end].to_owned())
    });
    Vec::from_iter(bodies).try_into().unwrap()
}

#[test]
fn the_guide_s_call_is_denied_after_a_hundred() {
    let gabiond = Gabiond::start(&SERVICE.text());
    let [body] = &bodies("services");
    let check = || block_on(post(gabiond.port("json"), "/check", body)).unwrap();
    assert!((0..100).all(|_| check().status == 200));
    assert_eq!(check().status, 429);
}

#[test]
fn the_second_call_frees_the_slot_and_charges_the_cost() {
    let gabiond = Gabiond::start(&IN_FLIGHT.text());
    let [before, after] = &bodies("in-flight");
    let begin = || {
        let reply = call(&gabiond, before);
        assert_eq!(reply.status, 200);
        let body: Value = serde_json::from_str(&reply.body).unwrap();
        let slot = body["dynamicMetadata"]["slot"].as_str().unwrap();
        replaced(after.clone(), &[("'$(cat slot)'", slot)])
    };
    let ends = [(); 4].map(|()| begin());
    assert_eq!(call(&gabiond, before).status, 429);
    for end in ends {
        assert_eq!(call(&gabiond, &end).status, 200);
    }
    call(&gabiond, &replaced(begin(), &[("1250", "30000000000")]));
    assert_eq!(call(&gabiond, before).status, 429);
}
