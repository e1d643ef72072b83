//! The end of the guide to plans: a whole product, with warning mails, a grant, an account page and
//! invoices.

use std::net::SocketAddr;
use std::process::{Command, Output};

use gabion_envoy_e2e::gabiond;
use gabion_testkit::http::{get_json, post};
use gabion_testkit::member::{Ports, launch};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::wait::{PATIENCE, block_on, wait_for};
use gabion_testkit::{Scratch, ShiftedClock, source_root};
use serde_json::{Value, json};

use super::page::blocks;
use crate::examples::common::replaced;

blocks! {
    PRODUCT: "plans", "notify:";
    CUSTOMERS: "plans", "customer,plan,since";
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
        command.arg("product.yaml").current_dir(&dir.0);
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

    /// Runs a command of the guide, as the user who runs gabiond.
    fn run(&self, mut command: Command) -> Output {
        let programs = gabiond().unwrap().parent().unwrap().to_owned();
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
        command.env(
            "GABION_MEMBER",
            self.ports.get("admin").unwrap().to_string(),
        );
        let state = Scratch::new();
        gabion_testkit::token::plant(&state.0).unwrap();
        command.env("STATE_DIRECTORY", &state.0);
        command.env("PATH", path).current_dir(&state.0);
        command.output().unwrap()
    }

    fn print(&self, command: Command) -> String {
        let output = self.run(command);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn command(&self, line: &str, reason: &str) -> String {
        let mut command = without_settings(gabiond().unwrap());
        command.args(line.split(' ')).args(["--reason", reason]);
        self.print(command)
    }

    fn account_page(&self, customer: &str) -> String {
        let mut command = python("account.py");
        command.args([customer, "admin-token"]);
        self.print(command)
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
        // The test spends a quota in one call.
        ("pro: 100r/s", "pro: 10000r/s"),
    ];
    dir.file("product.yaml", &replaced(PRODUCT.as_written(), &changes));
    mailer
}

fn mails(mailer: &Process) -> Vec<String> {
    let log = mailer.log();
    let mails = log.lines().filter_map(|own| own.strip_prefix("mail to "));
    mails.map(String::from).collect()
}

#[test]
fn customers_are_warned_helped_and_invoiced_by_their_own_dates() {
    let dir = Scratch::new();
    let mailer = start_mailer(&dir);
    dir.file("plans.csv", &CUSTOMERS.as_written());

    let shop = Shop::open(&dir, NEW_YEAR_S - 10 * DAY_S);
    assert!((0..4).all(|_| shop.call("hooli", 1)) && shop.call("acme", 7_999));
    mailer.log_line("mail to hooli: you have used 80% of your 5 calls");
    let globex = shop.get("/usage?entry=globex&rule=speed");
    assert_eq!(globex["usage"][0]["limit"], 1_000);
    assert!(shop.account_page("globex").contains("0 of 2000000 calls"));
    shop.close();

    // The member reports hooli's 80% again, and the mailer knows the id.
    let shop = Shop::open(&dir, NEW_YEAR_S - 2 * DAY_S);
    assert_eq!([(); 2].map(|()| shop.call("hooli", 1)), [true, false]);
    mailer.log_line("mail to hooli: you have used 100% of your 5 calls");
    for _ in 0..2 {
        shop.command("grant calls hooli 20 --id T-1042", "trial <extended>");
    }
    assert!(shop.call("hooli", 1) && shop.call("acme", 1));
    assert_eq!(
        shop.account_page("hooli"),
        "<h1>hooli</h1>\n\
         <p>You have used 6 of 25 calls. Your quota renews at 2041-01-01T00:00:00Z.</p>\n\
         <p>grant of 20 calls: trial &lt;extended&gt;</p>\n"
    );
    dir.replace(
        "plans.csv",
        &CUSTOMERS.as_written().replace("hooli", "umbrella"),
    );
    wait_for("the cancellation", || {
        shop.get("/usage?rule=calls&entry=umbrella")["usage"][0]["value"] == "free"
    });
    shop.close();

    let shop = Shop::open(&dir, NEW_YEAR_S - 2);
    wait_for("the new year", || {
        let page = shop.get("/usage?rule=calls&entry=hooli");
        page["usage"][0]["period_start"] == "2041-01-01T00:00:00Z"
    });
    assert!(shop.call("hooli", 4));
    shop.command("correct calls acme -500 --previous --id T-1043", "outage");
    assert_eq!(
        shop.print(python("invoice.py")),
        "2040-11-29T23:00:00Z/2040-12-30T23:00:00Z acme: 7500 calls, $150.00\n\
         2040-12-01T00:00:00Z/2041-01-01T00:00:00Z hooli: 6 calls, $0.12\n"
    );
    let admin = shop.ports.get("admin").unwrap();
    let reset = block_on(post(admin, "/reset?limiter=calls", "")).unwrap();
    assert_eq!(reset.status, 200, "{}", reset.body);
    let refused = shop.run(python("invoice.py"));
    assert!(!refused.status.success() && refused.stdout.is_empty());
    shop.close();

    wait_for("the last mail", || mails(&mailer).len() >= 4);
    let expected = [
        "hooli: you have used 80% of your 5 calls",
        "hooli: you have used 100% of your 5 calls",
        "acme: you have used 80% of your 10000 calls",
        "hooli: you have used 80% of your 5 calls",
    ];
    assert_eq!(mails(&mailer), expected);
}
