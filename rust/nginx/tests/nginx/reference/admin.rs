//! `gabion_admin`, used directly and through gabiond's commands.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::process::Command;

use serde_json::Value;

use crate::common::peer::Gabiond;
use crate::common::server::{Folder, Nginx, check_in, program, token, udp_port, wait_for};
use crate::http::{Connection, Response};

const POLICY: &str = "limits:\n- {name: picked, domain: app, match: request, rate: 1r/w, \
                      descriptors: [{key: user}]}\n";

fn config(more: &str) -> String {
    format!(
        "gabion_limit_zone zone=one:1m; gabion_limit_zone zone=two:1m; gabion_flag f;
        gabion_rules_file policy.yaml; gabion_bind user $arg_user; {more}
        gabion_limit_rule window w:$arg_w rate=1r/w domain=edge zone=two if_flag=f;
        gabion_limit_rule bucket b:$arg_b rate=1r/w burst=1 domain=edge zone=two;
        gabion_limit_req_zone $binary_remote_addr zone=ip:32k rate=1r/m;
        server {{ listen 127.0.0.1:PORT; root DIR/html;
          location / {{ gabion_limit window bucket; gabion_domain app; try_files /x.txt =404; }}
          location /ip {{ gabion_limit_req zone=ip burst=2 nodelay; try_files /x.txt =404; }}
          location /admin/ {{
            gabion_admin token_file=token;
            limit_except GET {{ allow 127.0.0.1; deny all; }}
            location /admin/other {{ try_files /x.txt =404; }}
          }}
          location /open {{ gabion_admin; }} location = /readyz {{ gabion_admin; }}
          location /closed/ {{ gabion_admin; deny all; }} }}"
    )
}

fn start(more: &str) -> Nginx {
    start_workers("2", more)
}

fn start_workers(workers: &'static str, more: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", token::secret());
    folder.write("policy.yaml", POLICY);
    Nginx::start_in(folder, workers, &config(more))
}

/// Sends a request with a body, which the API ignores.
fn send(port: u16, line: &str, token: &str) -> Response {
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: 2");
    let mut connection = Connection::open(port).unwrap();
    let request = format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n{{}}");
    connection.send_raw(&request).unwrap();
    connection.receive().unwrap()
}

fn post(port: u16, path: &str) -> Value {
    let response = send(port, &format!("POST {path}"), token::secret());
    assert_eq!(response.status, 200, "{path}: {}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

fn cli(nginx: &Nginx, words: &str) -> String {
    let url = format!("http://127.0.0.1:{}/admin", nginx.port);
    let mut command = Command::new(program("gabiond"));
    command.args(words.split(' ')).args(["--member", &url]);
    let output = command
        .arg("--token-file")
        .arg(nginx.folder.0.join("token"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_limited_key_is_found_explained_and_reset() {
    for more in [
        "",
        "gabion_state_file DIR/state;",
        "gabion_gossip_bind 127.0.0.1:0;",
    ] {
        let nginx = start(more);
        assert_eq!(nginx.statuses("/?w=other", 2), [200, 429]);
        for (path, domain, rule, key) in [
            ("/?w=a", "edge", "window", "w=a"),
            ("/?b=a\"b", "edge", "bucket", "b=a\"b"),
            ("/?user=a", "app", "picked", "user=a"),
            ("/ip", "limit_req", "ip", "key=127.0.0.1"),
        ] {
            wait_for("a rejection", || nginx.get(path).status != 200);
            let keys = nginx.admin("/admin/keys").body;
            assert!(keys.contains(&Value::from(key).to_string()), "{keys}");
            let explain = || cli(&nginx, &format!("explain {domain} {key}"));
            assert!(explain().contains("answer: OVER_LIMIT"), "{}", explain());
            let reset = cli(&nginx, &format!("reset {rule} --entry {key}"));
            assert!(reset.contains("forgotten"), "{reset}");
            assert!(explain().contains(&format!("{rule}: allows (0 of")));
            assert_eq!(nginx.get(path).status, 200, "{more} {path}");
        }
        let top = cli(&nginx, "top -n 1 -d 0.1");
        assert!(top.contains("\nwindow ") && top.contains("\nip "), "{top}");
        nginx.reload(&config(more));
        assert_eq!(nginx.get("/?w=other").status, 429);
        cli(&nginx, "reset window");
        assert_eq!(nginx.statuses("/?w=other", 2), [200, 429]);
        post(nginx.port, "/admin/flags/f?value=off");
        assert_eq!(nginx.statuses("/?w=other", 3), [200; 3]);
        assert!(nginx.get("/admin/flags/f").body.contains(r#""set":"off""#));
    }
}

// spec: ban-22
#[test]
fn a_command_that_a_reload_interrupts_goes_to_the_next_leader() {
    // A key reset waits for the counts of this peer, which never answers.
    let silent = udp_port();
    let gossip = format!("gabion_gossip_bind 127.0.0.1:0; gabion_peers 127.0.0.1:{silent};");
    let nginx = start_workers("1", &gossip);
    assert_eq!(nginx.statuses("/?w=a", 2), [200, 429]);
    let mut reset = Connection::open(nginx.port).unwrap();
    let line = "POST /admin/reset?limiter=window&entry=w=a HTTP/1.1";
    let request = format!("{line}\r\nHost: localhost\r\n{}\r\n", token::header_line());
    reset.send_raw(&request).unwrap();
    // The leader takes commands in order, so it has the reset after this.
    post(nginx.port, "/admin/flags/f?value=on");
    nginx.reload(&config(&gossip));
    let response = reset.receive().unwrap();
    assert_eq!(response.status, 200, "{}", response.body);
    assert_eq!(nginx.statuses("/?w=a", 2), [200, 429]);
}

#[test]
fn a_key_reset_in_either_adapter_unblocks_it_in_both() {
    let a = udp_port();
    let b = udp_port();
    let limits = "- {name: window, domain: edge, rate: 1r/w, descriptors: [{key: w}]}\n\
                  - {name: bucket, domain: edge, rate: 1r/w, burst: 1, descriptors: [{key: b}]}\n";
    let gabiond = Gabiond::start(limits, b, a);
    let gossip = format!(
        "gabion_gossip_bind 127.0.0.1:{a}; gabion_gossip_cluster test; gabion_peers 127.0.0.1:{b};"
    );
    let nginx = start(&gossip);
    let apis = [(nginx.port, "/admin"), (gabiond.admin, "")];
    for (rule, key) in [("window", "w"), ("bucket", "b")] {
        let both_answer = |value: &str, code: &str| {
            for (port, prefix) in apis {
                let line = format!("GET {prefix}/explain?domain=edge&descriptor={key}={value}");
                wait_for(&line, || send(port, &line, "").body.contains(code));
            }
        };
        gabiond.hit(&[(key, "bystander")]);
        for (round, (port, prefix)) in apis.into_iter().enumerate() {
            // The hit is counted by the member that does not take the reset.
            match round {
                0 => assert_eq!(gabiond.hit(&[(key, "a")]).0, 200),
                _ => assert_eq!(nginx.get(&format!("/?{key}=a")).status, 200),
            }
            both_answer("a", "OVER_LIMIT");
            let path = format!("{prefix}/reset?limiter={rule}&entry={key}=a");
            assert_eq!(post(port, &path)["reach"], "cluster");
            both_answer("a", "\"OK\"");
        }
        both_answer("bystander", "OVER_LIMIT");
    }
}

#[test]
fn routes_access_and_bad_input() {
    let secret = token::secret();
    let nginx = start("");
    for (line, token, status, text) in [
        ("GET /admin/", "", 200, "GET  /keys"),
        ("GET /readyz", "", 200, "ready"),
        ("GET /open/rules?rule=ip", "", 200, "live_keys"),
        ("GET /admin/metrics", "", 200, "gabion_rules 4"),
        ("GET /admin/snapshot", "", 200, "built_for"),
        ("GET /admin/other", "", 200, "x\n"),
        ("GET /admin/nothing", "", 404, "no such page"),
        ("GET /admin/keys?top=x", "", 400, "not a number"),
        ("GET /admin/reset?limiter=ip", secret, 405, "POST"),
        ("GET /closed/keys", "", 403, "Forbidden"),
        ("POST /admin/reset?limiter=ip", "x", 401, "wrong"),
        ("POST /open/reset?limiter=ip", "", 401, "state directory"),
        ("POST /admin/reset?limiter=windo", secret, 404, "window?"),
        ("POST /admin/flags/f?value=x", secret, 400, "25%"),
    ] {
        let response = send(nginx.port, line, token);
        let is_right = response.status == status && response.body.contains(text);
        assert!(is_right, "{line}: {response:?}");
    }
    let shared = "0123456789abcdef";
    nginx.folder.write("shared", shared);
    nginx.reload(&config("gabion_admin_token_file shared;"));
    let reset = |token| send(nginx.port, "POST /open/reset?limiter=ip", token).status;
    assert_eq!([shared, secret].map(reset), [200, 401]);
    for (argument, error) in [
        ("on", "expected token_file=PATH"),
        ("token_file=missing", "cannot be read"),
        ("token_file=html/x.txt", "at least 16"),
    ] {
        let http = format!(
            "server {{ listen 127.0.0.1:PORT; location / {{ gabion_admin {argument}; }} }}"
        );
        let (accepted, printed) = check_in(&Folder::new(), &http);
        assert!(!accepted && printed.contains(error), "{printed}");
    }
}

// spec: rule-20
#[test]
fn an_unlimited_rule_is_explained_as_exempting_only_while_its_flag_is_on() {
    let vip = "- {name: vip, domain: edge, mode: unlimited, if_flag: g, \
               descriptors: [{key: b, value: v}]}";
    for (flag, is_limited) in [("on", false), ("off", true)] {
        let folder = Folder::new();
        let policy = format!("flags: {{g: {{default: {flag}}}}}\n{POLICY}{vip}");
        folder.write("token", token::secret());
        folder.write("policy.yaml", &policy);
        let nginx = Nginx::start_in(folder, "1", &config("gabion_limit_rule vip b:$arg_b;"));
        let explained = cli(&nginx, "explain edge b=v");
        let applies = explained.contains("bucket: allows");
        assert_eq!(applies, is_limited, "{explained}");
    }
}
