//! The end of the guide to plans: a warning mail, an invoice after the month's end, and billing
//! cycles.

use std::net::SocketAddr;
use std::process::{Command, Output};

use gabion_envoy_e2e::gabiond;
use gabion_testkit::http::{get_json, post};
use gabion_testkit::member::{Ports, launch};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::wait::{PATIENCE, block_on, wait_for};
use gabion_testkit::{Scratch, ShiftedClock, source_root};
use serde_json::{Value, json};

use super::envoy_site::Gabiond;
use super::page::blocks;
use crate::examples::common::replaced;

blocks! {
    MONTHLY: "plans", "notify:";
    CYCLES: "plans", "column: cycle";
    CYCLE_LIST: "plans", "customer,plan,cycle";
}

/// 2041-01-01T00:00:00Z
const NEW_YEAR_S: u64 = 2_240_611_200;
const DAY_S: u64 = 86_400;

fn python(script: &str) -> Command {
    let mut command = Command::new("python3");
    command.arg(source_root().join("examples/plans").join(script));
    command
}

/// Whether a customer's call is admitted.
fn call(json: SocketAddr, customer: &str, hits: u64) -> bool {
    let entries = json!([{"key": "customer", "value": customer}]);
    let call = json!({"domain": "api", "descriptors": [{"entries": entries, "hitsAddend": hits}]});
    block_on(post(json, "/json", &call.to_string()))
        .unwrap()
        .status
        == 200
}

fn get(admin: SocketAddr, target: &str) -> Value {
    block_on(get_json(admin, target)).unwrap()
}

/// The guide's gabiond, with its clock at a time.
struct Shop {
    process: Process,
    ports: Ports,
    _logs: Scratch,
}

impl Shop {
    fn open(dir: &Scratch, unix_s: u64) -> Shop {
        let logs = Scratch::new();
        let mut command = without_settings(gabiond().unwrap());
        command.arg("monthly.yaml").current_dir(&dir.0);
        let clock = ShiftedClock::starting_at(unix_s, &logs.0).unwrap();
        clock.apply(&mut command);
        let (process, ports) = block_on(launch("gabiond", command, &logs.0.join("ports"))).unwrap();
        let shop = Shop {
            process,
            ports,
            _logs: logs,
        };
        wait_for("the list", || shop.get("/snapshot")["state"] == "ready");
        shop
    }

    fn get(&self, target: &str) -> Value {
        get(self.ports.get("admin").unwrap(), target)
    }

    fn call(&self, customer: &str, hits: u64) -> bool {
        call(self.ports.get("json").unwrap(), customer, hits)
    }

    fn invoice(&self) -> Output {
        let programs = gabiond().unwrap().parent().unwrap().to_owned();
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
        let mut command = python("invoice.py");
        command.env(
            "GABION_MEMBER",
            self.ports.get("admin").unwrap().to_string(),
        );
        let state = Scratch::new();
        gabion_testkit::token::plant(&state.0).unwrap();
        command.env("STATE_DIRECTORY", &state.0);
        command.env("PATH", path).output().unwrap()
    }

    fn close(mut self) {
        block_on(self.process.stop(PATIENCE)).unwrap();
    }
}

/// Also writes the configuration that posts to it.
fn start_mailer(dir: &Scratch) -> Process {
    let mut command = python("mailer.py");
    command
        .arg(dir.file("billing.token", "0123456789abcdef"))
        .arg("0");
    let mailer = Process::start("mailer", command, &dir.0, "install python3").unwrap();
    let line = mailer.log_line("listening on port");
    let port = line.trim().rsplit(' ').next().unwrap();
    let changes = [
        (":8002", &*format!(":{port}")),
        (":8080", ":0"),
        (":9090", ":0"),
    ];
    dir.file("monthly.yaml", &replaced(MONTHLY.as_written(), &changes));
    mailer
}

#[test]
fn customers_are_warned_once_and_invoiced_after_the_month() {
    let dir = Scratch::new();
    let mailer = start_mailer(&dir);
    dir.file(
        "plans.csv",
        "customer,plan\nacme,pro\nhooli,free\nidle,pro\n",
    );

    let shop = Shop::open(&dir, NEW_YEAR_S - 10 * DAY_S);
    assert!((0..4).all(|_| shop.call("hooli", 1)) && shop.call("acme", 7_999));
    mailer.log_line("mail to hooli: you have used 80% of your 5 calls");
    shop.close();

    // The member reports hooli's 80% again, and the mailer knows the id.
    let shop = Shop::open(&dir, NEW_YEAR_S - DAY_S);
    assert_eq!([(); 2].map(|()| shop.call("hooli", 1)), [true, false]);
    assert!(shop.call("acme", 1));
    dir.replace("plans.csv", "customer,plan\nhooli,free\nidle,pro\n");
    wait_for("the cancellation", || {
        shop.get("/snapshot")["lookups"][0]["keys"] == 2
    });
    shop.close();

    let shop = Shop::open(&dir, NEW_YEAR_S - 2);
    wait_for("the new year", || {
        let page = shop.get("/usage?rule=calls&entry=hooli");
        page["usage"][0]["period_start"] == "2041-01-01T00:00:00Z"
    });
    assert!(shop.call("hooli", 4));
    let invoices = shop.invoice();
    assert!(invoices.status.success(), "{invoices:?}");
    assert_eq!(
        String::from_utf8(invoices.stdout).unwrap(),
        "2040-12 hooli: 5 calls, $0.10\n2040-12 acme: 8000 calls, $160.00\n"
    );
    let admin = shop.ports.get("admin").unwrap();
    let reset = block_on(post(admin, "/reset?limiter=calls", "")).unwrap();
    assert_eq!(reset.status, 200, "{}", reset.body);
    let refused = shop.invoice();
    assert!(!refused.status.success() && refused.stdout.is_empty());
    shop.close();

    let mails = || {
        let log = mailer.log();
        Vec::from_iter(
            log.lines()
                .filter_map(|own| Some(own.strip_prefix("mail to ")?.to_owned())),
        )
    };
    wait_for("the last mail", || mails().len() >= 4);
    let expected = [
        "hooli: you have used 80% of your 5 calls",
        "hooli: you have used 100% of your 5 calls",
        "acme: you have used 80% of your 10000 calls",
        "hooli: you have used 80% of your 5 calls",
    ];
    assert_eq!(mails(), expected);
}

#[test]
fn a_new_cycle_starts_a_new_count_and_the_old_one_can_be_read() {
    let dir = Scratch::new();
    let list = dir
        .file("plans.csv", &CYCLE_LIST.text())
        .display()
        .to_string();
    let policy = CYCLES.as_written().replace("plans.csv", &list);
    let gabiond = Gabiond::start(&(policy + "json_bind: 127.0.0.1:0"));
    let (json, admin) = (gabiond.port("json"), gabiond.port("admin"));
    wait_for("the list", || get(admin, "/snapshot")["state"] == "ready");
    assert_eq!(
        [9_000, 1_001].map(|hits| call(json, "acme", hits)),
        [true, false]
    );
    assert_eq!(
        [3, 1].map(|hits| call(json, "stranger", hits)),
        [true, false]
    );
    dir.replace(
        "plans.csv",
        &CYCLE_LIST.text().replace("2026-12", "2027-01"),
    );
    wait_for("the new cycle", || call(json, "acme", 1_001));
    let ended = get(
        admin,
        "/usage?rule=calls&entry=customer=acme&entry=cycle=2026-12-14",
    );
    assert_eq!(ended["complete"], true);
    assert_eq!(ended["usage"][0]["used"], 9_000);
    assert_eq!(get(admin, "/usage?lookup=plan")["usage"][0]["used"], 1_001);
}
