//! A proxy that has only the feature `exact`. `tools/compat/check-embedding` runs it.

use std::borrow::Cow;
use std::sync::Arc;

use gabion::proxy::{Attempt, Config, Member, Request};
use gabion::rule::policy::{yaml, MapReader, Problems};

const LIMITS: &str =
    "limits: [{name: a, domain: d, descriptors: [{key: k}], rate: 1r/h, burst: 1}]";

fn read(text: &str) -> Result<Config, String> {
    let root = yaml::parse_bytes("proxy", text.as_bytes()).unwrap();
    let problems = Problems::new("proxy");
    let mut map = MapReader::new(&root, "", &problems).unwrap();
    let config = Config::read(&mut map, &problems);
    map.finish();
    match problems.into_errors().first() {
        Some(error) => Err(error.to_string()),
        None => Ok(config),
    }
}

fn is_allowed(member: &Member) -> bool {
    let request = Request {
        domain: "d",
        is_implied: false,
        hits: 1,
        estimate: None,
    };
    match member.attempt(request, None, |_| Some(Cow::Borrowed(b"ann"))) {
        Attempt::Decided(admission) => admission.is_allowed(),
        _ => panic!("a member without peers decides at once"),
    }
}

fn main() {
    let member = Member::start(read(LIMITS).unwrap(), Arc::new(|| read(LIMITS)), false).unwrap();
    assert!(is_allowed(&member));
    assert!(!is_allowed(&member));

    for discovery in ["kubernetes: true", "service_allow: [a], gossip_port: 7946"] {
        let text = format!("{LIMITS}\ngossip: {{bind: '127.0.0.1:0'}}\ndiscovery: {{{discovery}}}");
        let error = read(&text).err().expect("Kubernetes is refused");
        assert!(error.contains("feature kubernetes"), "{error}");
    }
}
