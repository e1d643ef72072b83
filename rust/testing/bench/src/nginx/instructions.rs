//! Instructions that a limiter adds to a request, counted by callgrind and so independent of load.
//!
//! nginx runs as one process. A location's cost is the difference between two runs of different
//! length, which excludes start-up and shutdown. A rule's cost is its location's minus that of a
//! location without a limiter.
//!
//! The heap's layout moves the counts by about 200 instructions.

use gabion_testkit::Scratch;
use gabion_testkit::raw::Connection;

use super::NginxOptions;
use super::rates::{self, Case, RULES, location};
use super::server::{Launch, Server};
use crate::BenchError;
use crate::callgrind::instrument;
use crate::limits::{
    NGINX_COUNTED_REQUESTS, NGINX_PREFIXED_INSTRUCTIONS_MAX, NGINX_REQUEST_INSTRUCTIONS_MAX,
};
use crate::report::{Bar, Figure};

/// Keeps the profile's lines independent of each other.
const CALLGRIND: [&str; 4] = [
    "valgrind",
    "--tool=callgrind",
    "--compress-strings=no",
    "--compress-pos=no",
];

const CONNECTION_ZONES: &str = "limit_conn_zone $binary_remote_addr zone=open:10m;
    gabion_limit_conn_zone $binary_remote_addr zone=open:10m;";

const CONDITION: Case = (
    "one rule with a condition",
    "gabion_headers off; gabion_limit unless;",
);
const TWO_KEYS: Case = (
    "one rule with two keys",
    "gabion_headers off; gabion_limit pair;",
);

const TIER: Case = ("a tier", "gabion_headers off; gabion_domain direct;");
const LISTED: Case = ("a lookup", "gabion_headers off; gabion_domain listed;");

const TOKEN: &str = "0123456789abcdef";
const BANNED_NETWORKS: u32 = 1_000;

/// Bans networks on both sides of the client's address.
fn ban_networks(connection: &mut Connection) -> Result<(), BenchError> {
    for n in 0..BANNED_NETWORKS {
        let network = format!("{}.{}.{}.0/24", 10 + n % 2 * 190, n / 4, n % 4);
        let line = format!("POST /admin/ban?client={network}&for=1d");
        let headers = format!("Authorization: Bearer {TOKEN}\r\nContent-Length: 0\r\n");
        let response = connection.request(&line, &headers)?;
        if response.status != 200 {
            return Err(BenchError::Void(format!("{line}: {}", response.body)));
        }
    }
    Ok(())
}

/// What a member has besides its limiter.
#[derive(Clone, Copy, PartialEq)]
enum Extra {
    Nothing,
    AdminApi,
    Bans,
}

/// Two rules that differ in whether a lookup gives their tier.
fn with_lookup(files: &Scratch) -> String {
    let keys = (0..1_000).map(|n| format!("10.0.{}.{} pro\n", n / 256, n % 256));
    files.file("plans", &(String::from_iter(keys) + "127.0.0.1 pro\n"));
    let rule = |name: &str, by: &str, tier: &str| {
        format!(
            "- {{name: {name}, domain: {name}, match: request, descriptors: [{{key: peer}}], \
             rate: 1r/d, tiers: {{by: {by}, rates: {{{tier}: 1000000r/d}}}}}}\n"
        )
    };
    let policy = "attributes: {plan: {lookup: {from: peer, file: plans, copy_dir: .}}}\nlimits:\n";
    let rules = rule("direct", "peer", "127.0.0.1") + &rule("listed", "plan", "pro");
    let file = files.file("policy.yaml", &(policy.to_owned() + &rules));
    format!("{RULES} gabion_rules_file {};", file.display())
}

/// A number of instructions.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Counted {
    all: f64,
    /// Those in the module's own functions, which the heap's layout does not move.
    in_module: f64,
}

impl Counted {
    /// Sums a profile of callgrind. The line after `calls=` repeats what the callee has counted.
    fn of(profile: &str, module: &str) -> Counted {
        let mut sum = Counted::default();
        let mut is_module = false;
        let mut lines = profile.lines();
        while let Some(line) = lines.next() {
            if let Some(object) = line.strip_prefix("ob=") {
                is_module = object.ends_with(module);
            } else if line.starts_with("calls=") {
                lines.next();
            } else if let Some(count) = own_cost(line) {
                sum.all += count;
                if is_module {
                    sum.in_module += count;
                }
            }
        }
        sum
    }
}

/// The count in a line of the form `POSITION COUNT`.
fn own_cost(line: &str) -> Option<f64> {
    let (position, count) = line.split_once(' ')?;
    position.parse::<u64>().ok()?;
    count.parse().ok()
}

/// Instructions of a whole run with `count` requests.
async fn run(
    options: &NginxOptions,
    case: Case,
    extra: Extra,
    count: u64,
) -> Result<Counted, BenchError> {
    let files = Scratch::new();
    let profile = files.file("profile", "");
    let output = format!("--callgrind-out-file={}", profile.display());
    let command = [&CALLGRIND[..], &[&output]].concat();
    let mode = Launch::Under(&command);
    let rules = &match case.1 {
        words if words.contains("limit_conn") => CONNECTION_ZONES.to_owned(),
        words if words.contains("gabion_domain") => with_lookup(&files),
        _ => RULES.to_owned(),
    };
    let mut locations = location(case.1);
    if extra != Extra::Nothing {
        let token = files.file("token", TOKEN);
        let token = token.display();
        locations += &format!("location /admin/ {{ gabion_admin token_file={token}; }}");
    }
    let server = Server::start(options, mode, rules, &locations).await?;
    let mut connection = Connection::to(server.addr)?;
    if extra == Extra::Bans {
        // What the commands cost varies by more than all the requests do.
        instrument(server.master(), "off")?;
        ban_networks(&mut connection)?;
        instrument(server.master(), "on")?;
    }
    for _ in 0..count {
        connection.get("/a")?;
    }
    drop(connection);
    let text = server.stop_and_read(&profile).await?;
    let module = options.module.file_name().unwrap_or_default();
    let counted = Counted::of(&text, &module.to_string_lossy());
    if counted.in_module == 0.0 {
        let why = "callgrind's profile has nothing of the module";
        return Err(BenchError::Void(why.to_owned()));
    }
    Ok(counted)
}

/// Instructions of one request to a location.
async fn cost(options: &NginxOptions, case: Case) -> Result<f64, BenchError> {
    Ok(cost_with(options, case, Extra::Nothing).await?.all)
}

async fn cost_with(
    options: &NginxOptions,
    case: Case,
    extra: Extra,
) -> Result<Counted, BenchError> {
    let few = run(options, case, extra, NGINX_COUNTED_REQUESTS).await?;
    let many = run(options, case, extra, 2 * NGINX_COUNTED_REQUESTS).await?;
    Ok(Counted {
        all: (many.all - few.all) / NGINX_COUNTED_REQUESTS as f64,
        in_module: (many.in_module - few.in_module) / NGINX_COUNTED_REQUESTS as f64,
    })
}

/// Counts the instructions of each case.
///
/// # Errors
/// valgrind or nginx does not run.
pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let none = cost(options, rates::NONE).await?;
    let mut figures = vec![Figure::stated(
        "a request without a limiter",
        none,
        "instructions",
    )];
    for (case, most) in [
        (rates::STOCK, None),
        (rates::PREFIXED, Some(NGINX_PREFIXED_INSTRUCTIONS_MAX)),
        (("limit_conn", "limit_conn open 100;"), None),
        (("gabion_limit_conn", "gabion_limit_conn open 100;"), None),
        (rates::ONE, Some(NGINX_REQUEST_INSTRUCTIONS_MAX)),
        (rates::BUCKET, Some(1_200.0)),
        (CONDITION, None),
        (TWO_KEYS, None),
        (rates::FOUR, Some(3_000.0)),
        (rates::HEADERS, Some(2_500.0)),
    ] {
        let (name, target) = (format!("added by {}", case.0), most.map(Bar::AtMost));
        let counted = cost_with(options, case, Extra::Nothing).await?;
        figures.push(Figure::new(
            name,
            counted.all - none,
            "instructions",
            target,
        ));
        let name = format!("in the module with {}", case.0);
        figures.push(Figure::stated(name, counted.in_module, "instructions"));
    }
    let added = cost(options, LISTED).await? - cost(options, TIER).await?;
    let name = "added to a rule by a lookup";
    let target = Some(Bar::AtMost(400.0));
    figures.push(Figure::new(name, added, "instructions", target));
    for case in [rates::PREFIXED, rates::ONE] {
        let without = cost_with(options, case, Extra::AdminApi).await?;
        let with = cost_with(options, case, Extra::Bans).await?;
        let name = format!("added to {} by 1,000 banned networks", case.0);
        let added = with.in_module - without.in_module;
        let target = Some(Bar::AtMost(300.0));
        figures.push(Figure::new(name, added, "instructions", target));
    }
    let core = cost(options, rates::STOCK_REJECTS).await?;
    let ours = cost(options, rates::REJECTS).await? - core;
    let name = "a rejection, more than limit_req's";
    figures.push(Figure::stated(name, ours, "instructions"));
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_counts_each_instruction_once() {
        let profile = "summary: 111\nob=/usr/sbin/nginx\nfn=main\n0 100\n\
                       cob=/a/gabion.so\ncfn=decide\ncalls=2 0\n0 11\n\n\
                       ob=/a/gabion.so\nfn=decide\n7 10\n8 1\ntotals: 111\n";
        let expected = Counted {
            all: 111.0,
            in_module: 11.0,
        };
        assert_eq!(Counted::of(profile, "gabion.so"), expected);
    }
}
