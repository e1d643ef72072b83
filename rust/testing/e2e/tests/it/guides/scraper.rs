//! The guide to stopping a scraper, in nginx.

use std::process::Command;

use gabion_envoy_e2e::doors::wire;
use gabion_envoy_e2e::gabiond;
use gabion_testkit::Scratch;
use gabion_testkit::wait::wait_for;

use super::nginx_site::Nginx;
use super::page::blocks;
use crate::examples::common::replaced;
use crate::module::proxy::Backend;

blocks! {
    POLICY: "scraper", "limits:";
    PROVIDERS: "scraper", "network,asn";
    NGINX: "scraper", "gabion_rules_file";
}

#[test]
fn a_scraper_is_found_challenged_and_banned() {
    let dir = Scratch::new();
    let backend = Backend::start();
    dir.file("policy.yaml", &POLICY.text());
    dir.file("asn.csv", &PROVIDERS.text());
    let token = dir.file("admin.token", &"0123456789abcdef".repeat(2));
    let challenge = [("proxy_pass http://127.0.0.1:3001;", "return 202;")];
    let site = replaced(NGINX.text(), &challenge);
    let nginx = Nginx::start_in(dir, &site, backend.0.address());
    let run = |arguments: &[&str]| {
        let mut command = Command::new(gabiond().unwrap());
        command.env("GABION_MEMBER", format!("http://{}/gabion", nginx.address));
        let output = command.env("GABION_TOKEN_FILE", &token).args(arguments);
        let output = output.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let mut client = wire::Connection::open(nginx.address, [127, 0, 0, 1].into()).unwrap();
    let mut status = |address: &str| {
        let headers = [("x-forwarded-for", address)];
        client.ask("GET /", &headers).unwrap().status
    };
    wait_for("the list", || {
        let ready = wire::ask(nginx.address, "GET /gabion/readyz", &[]);
        ready.unwrap().status == 200
    });

    for n in 0..600 {
        assert_eq!(status(&format!("203.0.113.{}", n % 200)), 200, "{n}");
    }
    // The provider's other network is over the limit too, and nobody else is.
    let others = ["198.51.100.1", "2001:db8::1", "192.0.2.1"];
    assert_eq!(others.map(&mut status), [202, 200, 200]);
    for _ in 1..60 {
        assert_eq!(status("198.51.100.1"), 202);
    }
    assert_eq!(status("198.51.100.1"), 429);

    let top = run(&["top", "--pages", "1"]);
    let first = top.lines().find(|line| line.contains("gabiond ban "));
    let (_, ban) = first.expect(&top).split_once("gabiond ").unwrap();
    assert_eq!(ban, "ban 203.0.113.0/24 --for 1h");
    assert_eq!(status("203.0.113.250"), 202);
    run(&Vec::from_iter(ban.split(' ')));
    let after = ["203.0.113.250", "198.51.100.2", "192.0.2.1"];
    assert_eq!(after.map(&mut status), [429, 202, 200]);
}
