//! Drawn updates of a gateway whose teams share a flag and a lookup.
//!
//! Envoy must accept each of them, and then limit as after a start. It must not wait for old
//! filters to drain.

use std::net::{Ipv4Addr, SocketAddr};

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::envoy_config::route;
use gabion_testkit::wait::{until, wait_for};
use gabion_testkit::{Scratch, port};
use serde_json::Value;

use crate::module::listeners::{draining_for, gateway, gateway_of, named, publish};
use crate::module::proxy::Backend;
use crate::operations::plan::Random;

const UPDATES: usize = 30;
const TEAMS_MAX: usize = 3;
const LIMITS: [u32; 2] = [50, 90];

#[derive(Debug)]
struct Gateway {
    /// The attribute that every team counts by.
    attribute: &'static str,
    /// The input of the lookup. No other is bound.
    input: &'static str,
    /// Whether a binding gives the quota instead of the lookup.
    is_bound: bool,
    quota: u64,
    is_flag_on: bool,
    /// Each listener's teams, as their limits without the flag.
    listeners: [Vec<u64>; 2],
}

impl Gateway {
    fn policy(&self, own_limit: u64) -> String {
        let attribute = self.attribute;
        let quota = self.quota;
        let flag = if self.is_flag_on { "on" } else { "off" };
        let input = self.input;
        let mut bind = format!("{input}: {{header: x-user}}, {attribute}: {{header: x-user}}");
        let mut derived = String::new();
        if self.is_bound {
            bind += &format!(", quota: {{value: {quota}}}");
        } else {
            derived = format!("quota: {{lookup: {{from: {input}, values: {{ann: {quota}}}}}}}");
        }
        let rule = format!("domain: edge, match: request, descriptors: [{{key: {attribute}}}]");
        format!(
            "response_headers: always\n\
             owner: edge\nbind: {{{bind}}}\n\
             flags: {{f: {{default: '{flag}'}}}}\n\
             attributes: {{{derived}}}\n\
             limits:\n- {{name: shared, {rule}, rate: 1r/d, limit_from: quota, if_flag: f}}\n\
             - {{name: own, {rule}, rate: {own_limit}r/d, unless_flag: f}}"
        )
    }

    fn listener(&self, index: usize, at: SocketAddr) -> Value {
        let domain = format!("domain: edge-of-{index}");
        let teams = self.listeners[index].iter();
        let policies = teams.map(|own| self.policy(*own).replace("domain: edge", &domain));
        named(
            &index.to_string(),
            gateway_of(at, &Vec::from_iter(policies)),
        )
    }

    fn change(&mut self, random: &mut Random) {
        for _ in 0..3 {
            let teams = &mut self.listeners[random.below(2)];
            let number = 1_000 + random.word() % 9_000;
            match random.below(8) {
                0 => self.attribute = ["org", "account", "key"][random.below(3)],
                1 => self.quota = number,
                2 => self.is_flag_on = !self.is_flag_on,
                3 if teams.len() < TEAMS_MAX => teams.push(number),
                4 if teams.len() > 1 => teams.truncate(teams.len() - 1),
                5 => self.input = ["user", "login", "token"][random.below(3)],
                6 => self.is_bound = !self.is_bound,
                _ => teams[0] = number,
            }
        }
    }

    fn is_in_effect(&self, addresses: [SocketAddr; 2]) -> bool {
        let mut is_right = true;
        for (teams, at) in self.listeners.iter().zip(addresses) {
            for (team, own) in teams.iter().enumerate() {
                let ideal = if self.is_flag_on { self.quota } else { *own };
                let response = wire::ask(at, &format!("GET /{team}/"), &[("x-user", "ann")]);
                is_right &= response.is_ok_and(|response| {
                    response.header("x-ratelimit-limit") == Some(&ideal.to_string())
                });
            }
        }
        is_right
    }
}

#[test]
fn every_drawn_update_is_accepted_and_applies() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let addresses = [(); 2].map(|()| port::reserve().unwrap());
    let update = |gateway: &Gateway| {
        publish(&dir, &[0, 1].map(|at| gateway.listener(at, addresses[at])));
    };
    let mut gateway = Gateway {
        attribute: "org",
        input: "user",
        is_bound: false,
        quota: 500,
        is_flag_on: true,
        listeners: [vec![600], vec![700, 800]],
    };
    update(&gateway);
    let proxy = draining_for("3600", &backend, &dir);
    let mut random = Random(1);
    for count in (2..).take(UPDATES) {
        gateway.change(&mut random);
        println!("{gateway:?}");
        update(&gateway);
        proxy.wait_for_stat("lds.update_success", count);
        wait_for("the update", || gateway.is_in_effect(addresses));
    }
}

/// The limit in a team's first response from the listener of this update.
fn first_limit(at: SocketAddr, team: usize, update: u64) -> u64 {
    // Envoy updates its workers one by one, so another connection could still get the old listener.
    let mut connection = until("the new listener", || {
        let mut connection = wire::Connection::open(at, Ipv4Addr::LOCALHOST).ok()?;
        let response = connection
            .ask(&format!("GET /update/{update}/"), &[])
            .ok()?;
        (response.status == 200).then_some(connection)
    });
    let response = connection.ask(&format!("GET /{team}/"), &[("x-user", "ann")]);
    response.unwrap().number("x-ratelimit-limit")
}

/// With two limits to draw from, a team often returns to that of a filter which still drains.
#[test]
fn a_teams_first_request_gets_its_newest_rules() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let public = port::reserve().unwrap();
    let publish_update = |update: u64, limits: &[u32]| {
        let mut listener = gateway(public, limits);
        let routes = "/filter_chains/0/filters/0/typed_config/route_config/virtual_hosts/0/routes";
        let routes = listener.pointer_mut(routes).and_then(Value::as_array_mut);
        routes
            .unwrap()
            .push(route(&format!("/update/{update}/"), ""));
        publish(&dir, &[listener]);
    };
    let mut limits = [LIMITS[0]; 6];
    publish_update(0, &limits);
    let _proxy = draining_for("3600", &backend, &dir);
    let mut random = Random(2);
    for update in (1..).take(UPDATES) {
        limits[random.below(limits.len())] = LIMITS[random.below(LIMITS.len())];
        publish_update(update, &limits);
        for (team, limit) in limits.iter().enumerate() {
            let is_idle = random.below(3) == 0;
            if !is_idle {
                let found = first_limit(public, team, update);
                assert_eq!(found, u64::from(*limit), "team {team}, update {update}");
            }
        }
    }
}
