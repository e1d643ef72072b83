//! Runs every command and configuration in the documentation, with the test's own ports and paths
//! substituted. A command that the test cannot run is a failure.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::*;
use crate::reference::lookups::server::Server;
use gabion_testkit::process::Process;
use rcgen::{CertifiedKey, generate_simple_self_signed};

/// Directories under `docs` whose pages are all run, except for those in `NOT_RUN`.
const DIRECTORIES: [&str; 4] = ["guides", "reference", "operations", "design"];
/// Pages whose commands need nginx, Kubernetes, a billing server or a built package; they have
/// their own tests.
const NOT_RUN: [&str; 8] = [
    "guides/migrate-app-limiters.md",
    "reference/packages.md",
    "guides/plans.md",
    "guides/python-and-node.md",
    "guides/nginx.md",
    "guides/kubernetes.md",
    "guides/migrate-ingress-nginx.md",
    "reference/nginx-versions.md",
];
/// Prefixes that mark an inline code span as a command.
const STARTS: [&str; 9] = [
    "gabiond ",
    "curl ",
    "systemctl ",
    "openssl ",
    "source ",
    "kill ",
    "./tools/",
    "GET ",
    "POST ",
];
/// gabiond's subcommands.
const COMMANDS: [&str; 19] = [
    "demo",
    "init",
    "console",
    "ban",
    "exempt",
    "grant",
    "correct",
    "usage",
    "denied",
    "keygen",
    "check",
    "explain",
    "replay",
    "import",
    "top",
    "reset",
    "licenses",
    "completions",
    "man",
];
const RULES: &str = "limits:
- {name: ip, domain: edge, rate: 100r/m, descriptors: [{key: ip}], if_flag: some}
- {name: per_tenant, domain: edge, rate: 100r/h, descriptors: [{key: tenant}]}
- {name: per_ip, domain: edge, rate: 100r/h, descriptors: [{key: remote_address}]}
- {name: login_account, domain: edge, rate: 5r/h, descriptors: [{key: account_name}]}
- {name: clients, domain: edge, rate: 100r/h, descriptors: [{key: key}]}
- {name: never_reset, domain: edge, rate: 100r/h, descriptors: [{key: customer}]}
attributes: {plan: {lookup: {from: ip, values: {1.2.3.4: pro}}}}
flags: {some: {default: on}}
json_bind: 127.0.0.1:0
";
const LOG: &str = "192.0.2.1 - - [01/Mar/2026:12:00:00 +0000] \"GET / HTTP/1.1\" 200 5 \
                   \"-\" \"curl\" \"198.51.100.1\"\n";
const REFERENCE: &str = "domain: mail
descriptors:
- {key: to, rate_limit: {unit: day, requests_per_unit: 3}}
";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn document(name: &str) -> String {
    std::fs::read_to_string(root().join("docs").join(name)).unwrap()
}

/// The pages to run, relative to `docs`.
fn documents() -> BTreeSet<String> {
    let mut names = BTreeSet::from(["performance.md".to_owned()]);
    for directory in DIRECTORIES {
        for entry in std::fs::read_dir(root().join("docs").join(directory)).unwrap() {
            let name = entry.unwrap().file_name();
            names.insert(format!("{directory}/{}", name.to_str().unwrap()));
        }
    }
    for name in NOT_RUN {
        assert!(names.remove(name), "{name} does not exist");
    }
    names
}

/// A fenced block: its language and its lines.
type Block = (String, String);

/// The fenced blocks of a document, and the text beside them.
fn blocks(document: &str) -> (Vec<Block>, String) {
    let mut blocks = Vec::<Block>::new();
    let mut text = String::new();
    let mut inside = false;
    for line in document.lines() {
        match (line.strip_prefix("```"), inside) {
            (Some(language), false) => {
                blocks.push((language.to_owned(), String::new()));
                inside = true;
            }
            (Some(_), true) => inside = false,
            (None, true) => blocks.last_mut().unwrap().1 += &format!("{line}\n"),
            (None, false) => text += &format!("{line}\n"),
        }
    }
    assert!(!inside, "a block does not end");
    (blocks, text)
}

/// Spans of code in a text.
fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2))
}

/// The command on a line such as `$ gabiond denied`. The proxies' tests cover the other programs.
fn gabiond_in_transcript(line: &str) -> Option<String> {
    let arguments = line.strip_prefix("$ gabiond ")?;
    Some(format!("gabiond {}", arguments.trim_end_matches(" &")))
}

/// The distinct commands in a document.
fn commands(document: &str) -> BTreeSet<String> {
    let (blocks, text) = blocks(document);
    let mut found = BTreeSet::new();
    for (language, lines) in blocks {
        match &*language {
            "" | "sh" | "bash" => {
                found.extend(lines.replace("\\\n", "").lines().map(str::to_owned))
            }
            "text" => found.extend(lines.lines().filter_map(gabiond_in_transcript)),
            "yaml" | "nginx" | "promql" | "rust" | "toml" | "json" => {}
            other => panic!("a block of {other}: add a case for it here"),
        }
    }
    let is_command = |span: &&str| STARTS.iter().any(|start| span.starts_with(start));
    found.extend(spans(&text).filter(is_command).map(str::to_owned));
    found.retain(|command| !command.trim().is_empty() && !command.starts_with('#'));
    found
}

/// Expands a synopsis: once without its optional parts, and once for each choice in each of them.
fn forms(command: &str) -> Vec<String> {
    let mut all = Vec::new();
    let program = command.split(' ').next().unwrap();
    for (at, one) in command.split(" | ").enumerate() {
        let one = match at {
            0 => one.to_owned(),
            _ => format!("{program} {one}"),
        };
        let mut plain = String::new();
        let mut optional = Vec::new();
        let mut rest = &*one;
        while let Some((before, after)) = rest.split_once('[') {
            let (inside, after) = after.split_once(']').unwrap();
            plain += before;
            optional.push(inside.to_owned());
            rest = after;
        }
        plain += rest;
        all.push(plain.trim().to_owned());
        for part in optional {
            let (option, words) = part.split_once(' ').unwrap_or((&part, ""));
            for word in words.split('|') {
                all.push(
                    format!("{} {option} {word}", plain.trim())
                        .trim()
                        .to_owned(),
                );
            }
        }
    }
    all
}

/// What the documents' commands are run against.
struct World {
    member: Member,
    json: SocketAddr,
    scratch: Scratch,
}

impl World {
    fn new() -> Self {
        // The examples of `--help` use a rule of `gabiond init`. The files keep a single domain.
        let per_user = "limits:\n- {name: per-user, domain: api, rate: 100r/h, \
                        descriptors: [{key: user}]}";
        let member = Member::start(&RULES.replacen("limits:", per_user, 1));
        let scratch = Scratch::new();
        std::fs::create_dir_all(scratch.0.join("keys")).unwrap();
        std::fs::create_dir_all(scratch.0.join("man")).unwrap();
        scratch.file("ratelimit/config/mail.yaml", REFERENCE);
        scratch.file("CONFIG.yaml", &format!("{}{RULES}", PORTS));
        scratch.file("FILE.toml", "[api.rate_limit]\nglobal_rps = 500\n");
        scratch.file("OLD.yaml", &format!("{}{RULES}", PORTS));
        scratch.file("access.log", LOG);
        scratch.file("admin.token", token::secret());
        World {
            json: member.ports.get("json").unwrap(),
            member,
            scratch,
        }
    }

    fn path(&self, name: &str) -> String {
        text(&self.scratch.0.join(name)).to_owned()
    }

    /// Substitutes a placeholder or path from the documentation.
    fn word(&self, word: &str) -> String {
        match word {
            "CONFIG.yaml" | "OLD.yaml" | "FILE.toml" => self.path(word),
            "access.log" | "LOG..." => self.path("access.log"),
            "report.html" | "admin.token" => self.path(word),
            "gabiond.yaml" | "policy.yaml" => self.path("CONFIG.yaml"),
            "DIR" | "config" => self.path("ratelimit/config"),
            "FILE" => self.path("ports.json"),
            "FOLDER" | "/usr/local/share/man/man1" => self.path("man"),
            "new.yaml" => self.path("OLD.yaml"),
            "ratelimit/config" => self.path(word),
            "LEVEL" => "debug".to_owned(),
            "LIMITER" | "RULE" => "ip".to_owned(),
            "KEY" | "VALUE" => "1.2.3.5".to_owned(),
            "NETWORK" => "198.51.100.0/24".to_owned(),
            "DOMAIN" => "edge".to_owned(),
            "KEY=VALUE" | "key=value,key=value..." => "ip=1.2.3.4".to_owned(),
            plain => {
                let marker = plain.len() > 1 && plain.chars().all(|c| c.is_ascii_uppercase());
                assert!(
                    !marker,
                    "the guide says {plain}: add a substitution for it here"
                );
                plain.to_owned()
            }
        }
    }

    fn gabiond(&self, form: &str) {
        let mut words: Vec<String> = form
            .split_whitespace()
            .skip(1)
            .map(|w| self.word(w))
            .collect();
        let first = words[0].clone();
        if words
            .iter()
            .any(|word| word == "--help" || word == "--version")
        {
            return self.runs(form, &words);
        }
        match &*first {
            "top" if words.len() == 1 => words.extend(["-n".to_owned(), "1".to_owned()]),
            "usage" if words[1] == "--lookup" => {
                // The member is new and its rules get reset, so the export may be incomplete (3).
                words.extend(["--member".to_owned(), self.member.admin.to_string()]);
                let output = output_of(gabiond().args(&words));
                let has_exported = matches!(output.status.code(), Some(0 | 3));
                assert!(has_exported && !output.stdout.is_empty(), "{output:?}");
                return;
            }
            "usage" if form.contains("--previous") => words[1] = "never_reset".to_owned(),
            "console" if words.len() > 1 => words.truncate(1), // its example names an nginx
            "console" | "top" | "explain" | "denied" | "ban" | "exempt" | "usage" => {}
            "grant" | "correct" => {}
            "reset" => {
                // If a call without an address were sampled, the ban of a network would be refused.
                self.member.hit("api user=alice remote_address=192.0.2.9");
                self.member
                    .hit("edge ip=1.2.3.4 tenant=acme account_name=ann key=127.0.0.1");
            }
            "demo" => return self.demonstrates(form),
            "init" => {
                let folder = Scratch::new();
                return self.runs(form, &[first, text(&folder.0.join("new.yaml")).to_owned()]);
            }
            "keygen" => return self.runs(form, &[first.clone(), self.path("keys")]),
            "check" | "replay" | "import" | "licenses" | "completions" | "man" => {
                return self.runs(form, &words);
            }
            _ => return self.serves(form, &words),
        }
        words.extend(["--member".to_owned(), self.member.admin.to_string()]);
        self.runs(form, &words);
    }

    /// Runs a command that must succeed and print something.
    fn runs(&self, form: &str, words: &[String]) {
        let output = output_of(gabiond().args(words));
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{form}: {message}");
        let folder = words[0] == "man" && words.len() > 1;
        assert!(folder || !output.stdout.is_empty(), "{form} prints nothing");
    }

    /// Runs a server until it is ready, and then stops it.
    fn serves(&self, form: &str, words: &[String]) {
        let ports = self.path("ports.json");
        let mut command = gabiond();
        command.args(words).env("RUNTIME_ROOT", self.path(""));
        command.env("RUNTIME_SUBDIRECTORY", "ratelimit");
        for port in ["ENVOY", "ADMIN", "JSON"] {
            command.env(format!("GABION_{port}_BIND"), "127.0.0.1:0");
        }
        let launch = gabion_testkit::member::launch("gabiond", command, ports.as_ref());
        let (mut process, ports) = block_on(launch).expect(form);
        let admin = ports.get("admin").unwrap();
        wait_for(form, || http_get(admin, "/readyz").0 == 200);
        process.terminate();
        assert_eq!(process.wait().code(), Some(0), "{form}");
    }

    /// Runs the demo until it names its console, and then stops it.
    fn demonstrates(&self, form: &str) {
        let mut command = gabiond();
        command.args(form.split_whitespace().skip(1));
        let mut demo = Process::start("demo", command, &self.scratch.0, "build gabiond").unwrap();
        demo.log_line("Console:");
        demo.terminate();
        assert_eq!(demo.wait().code(), Some(0), "{form}");
    }

    /// Runs a shell line with the binary in `PATH`.
    fn shell(&self, line: &str) -> String {
        let binary = Path::new(env!("CARGO_BIN_EXE_gabiond")).parent().unwrap();
        let path = format!("{}:{}", binary.display(), std::env::var("PATH").unwrap());
        let output = Command::new("bash")
            .args(["-c", line])
            .env("PATH", path)
            .output()
            .unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {message}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Sends a documented request, such as `GET /keys?rule=NAME`.
    fn request(&self, span: &str) {
        let (method, path) = span.split_once(' ').unwrap();
        let path = [
            ("rule=NAME", "rule=ip"),
            ("lookup=NAME", "lookup=plan"),
            ("/flags/NAME", "/flags/some"),
            ("value=V", "value=on"),
            ("limiter=L", "limiter=ip"),
            ("override:UNIT", "override:minute"),
            ("requests=N", "requests=3"),
            ("hits=N", "hits=3"),
            (
                "id=ID",
                if path.starts_with("/grant") {
                    "id=1"
                } else {
                    "id=2"
                },
            ),
            ("domain=D", "domain=edge"),
            ("KEY=VALUE", "ip=1.2.3.4"),
        ]
        .iter()
        .fold(path.to_owned(), |path, (from, to)| path.replace(from, to));
        if ["/json", "/check", "/finish", "/limits"].contains(&&*path) {
            return; // needs a body; `applications::reference` and the guides' tests cover these
        }
        let at = if path == "/healthcheck" {
            self.json
        } else {
            self.member.admin
        };
        let (status, _, body) = http(at, method, &path, "");
        assert_eq!(status, 200, "{span}: {body}");
    }

    /// kubectl needs a cluster. So this runs only what the command would run in a pod, or checks
    /// the port or the Secret that it names.
    fn kubectl(&self, command: &str) {
        if let Some((_, inside)) = command.split_once(" -- /usr/bin/") {
            self.run(inside);
        } else if command.contains(" port-forward ") {
            assert!(command.contains(" 9090"), "{command}");
        } else {
            assert!(
                command.contains(" get secret gabion-admin-token "),
                "{command}"
            );
            source("deploy/helm/gabion/templates/_helpers.tpl").assert_contains("-admin-token");
        }
    }

    fn run(&self, command: &str) {
        let first = command.split(' ').next().unwrap();
        match first {
            "gabiond" => forms(command).iter().for_each(|form| self.gabiond(form)),
            "GET" | "POST" => self.request(command),
            "curl" => {
                assert!(command.contains("127.0.0.1:9090"), "{command}");
                // A pipe only selects from the reply.
                let (request, _) = command.split_once(" | ").unwrap_or((command, ""));
                let line = request
                    .replace("rule=calls&entry=api_key=", "rule=ip&entry=ip=")
                    .replace("127.0.0.1:9090", &self.member.admin.to_string());
                let variables = format!("KEY=1.2.3.4 TOKEN={}", token::secret());
                let reply = self.shell(&format!("{variables}; {line} --fail --noproxy '*'"));
                if command.contains("$KEY") {
                    assert!(reply.contains(r#""key":"1.2.3.4""#), "{command}: {reply}");
                }
            }
            "TOKEN=$(cat" => {
                let line = command.replace("~/.local/state/gabion", text(&self.member.scratch.0));
                let read = self.shell(&format!("{line}; printf %s $TOKEN"));
                assert_eq!(read, token::secret());
            }
            "source" => {
                let known = self.shell(&format!("{command} && complete -p gabiond"));
                assert!(known.contains("gabiond"), "{known}");
            }
            "openssl" | "(umask" if Command::new("openssl").arg("version").output().is_err() => {
                println!("not run, as openssl is not here: {command}");
            }
            "openssl" => {
                let bytes: usize = command.rsplit(' ').next().unwrap().parse().unwrap();
                assert_eq!(self.shell(command).trim().len(), 2 * bytes, "{command}");
            }
            "mkdir" | "(umask" => {
                assert!(command.contains(" /etc/gabion"), "{command}");
                self.shell(&command.replace("/etc/gabion", &self.path("")));
            }
            "systemctl" => {
                assert_eq!(command, "systemctl reload gabiond");
                let unit = root().join("deploy/systemd/gabiond.service");
                let unit = std::fs::read_to_string(unit).unwrap();
                assert!(unit.contains("ExecReload=") || unit.contains("Type=notify-reload"));
            }
            "kubectl" => self.kubectl(command),
            "./tools/suite" => {
                for name in command.split(' ').skip(1) {
                    let script = root().join("tools/suites").join(name);
                    assert!(script.is_file(), "{command}");
                }
            }
            tool if tool.starts_with("./tools/") => {
                let script = std::fs::read_to_string(root().join(tool)).unwrap();
                let words = command.split(' ').skip(1);
                words.for_each(|word| assert!(script.contains(word), "{command}"));
            }
            other => panic!("the guide says {command}: add a case for {other} here"),
        }
    }
}

#[test]
fn every_command_of_the_documents_does_what_it_says() {
    let world = World::new();
    let mut seen = BTreeSet::new();
    for name in documents() {
        for command in commands(&document(&name)) {
            if seen.insert(command.clone()) {
                println!("{name}: {command}");
                world.run(&command);
            }
        }
    }
    assert!(seen.len() >= 45, "{seen:?}");
}

#[test]
fn every_option_of_the_documents_is_known_to_the_binary() {
    let help = |words: &[&str]| stdout(&[words, &["--help"]].concat());
    let mut known = help(&[]);
    for command in COMMANDS {
        known += &help(&[command]);
    }
    // The documents also mention the options of `tools/bench`, which starts with its usage text.
    known += &std::fs::read_to_string(root().join("tools/bench")).unwrap();
    for name in documents() {
        let (_, text) = blocks(&document(&name));
        for span in spans(&text).filter(|span| span.starts_with("--")) {
            let option = span.split([' ', '=']).next().unwrap();
            // An alias is shown as `[alias: --policy]`.
            let mut ends = [' ', '\n', ']'].into_iter();
            let is_known = ends.any(|end| known.contains(&format!("{option}{end}")));
            assert!(is_known, "{name}: {span}");
        }
    }
}

const PLANS: &str = "customer,plan,since,zone,quota\nacme,pro,2026-01-31,UTC,\n";
const PROVIDERS: &str = "network,asn\n203.0.113.0/24,64496\n";
const PLANS_JSON: &str = r#"{"customers": [{"user": "ann", "plan": "pro"}]}"#;

/// Files that configurations in the documents name.
fn files(scratch: &Scratch) -> Vec<(&'static str, String)> {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let gossip = format!("1:{}\n", "ab".repeat(32));
    let secret = "0123456789abcdef".repeat(2);
    let customers = String::from_iter((0..1_000).map(|number| format!("user{number} pro\n")));
    [
        ("/etc/gabion/gossip.keys", "gossip.keys", gossip),
        ("/etc/gabion/counters.secret", "counters.secret", secret),
        ("/etc/gabion/tls/tls.crt", "tls.crt", cert.pem()),
        (
            "/etc/gabion/tls/tls.key",
            "tls.key",
            signing_key.serialize_pem(),
        ),
        ("/etc/gabion/tls/ca.crt", "ca.crt", cert.pem()),
        ("plans.txt", "plans.txt", "ann 5r/m\n".to_owned()),
        ("blocked.txt", "blocked.txt", String::new()),
        ("allowed.txt", "allowed.txt", "192.0.2.0/24\n".to_owned()),
        ("asn.csv", "asn.csv", PROVIDERS.to_owned()),
        ("plans.csv", "plans.csv", PLANS.to_owned()),
        ("plans.json", "plans.json", PLANS_JSON.to_owned()),
        ("customers.txt", "customers.txt", customers),
        ("billing.token", "billing.token", "ab".repeat(16)),
    ]
    .map(|(path, name, content)| (path, text(&scratch.file(name, &content)).to_owned()))
    .to_vec()
}

/// First words that mark a YAML block as another program's configuration.
const NOT_OURS: [&str; 12] = [
    "apiVersion:",
    "bind:",
    "domain:",
    "http_filters:",
    "layered_runtime:",
    "load_assignment:",
    "rule_files:",
    "scrape_configs:",
    "static_resources:",
    "transport_socket:",
    "typed_per_filter_config:",
    "http2_protocol_options:",
];

#[test]
fn every_configuration_of_the_documents_is_served() {
    let scratch = Scratch::new();
    let files = files(&scratch);
    let billing = Server::start();
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}", PLANS.len());
    billing.answer(format!("{head}\r\n\r\n{PLANS}"));
    let mut served = 0;
    let peers = ["10.0.0.7:7946", "10.0.0.8:7946"];
    let peers = peers.map(|address| (address, UdpSocket::bind("127.0.0.1:0").unwrap()));
    for name in documents().into_iter().chain(["../README.md".to_owned()]) {
        for (language, yaml) in blocks(&document(&name)).0 {
            let first = yaml.trim_start().split([' ', '\n']).next().unwrap();
            if language != "yaml" || NOT_OURS.contains(&first) {
                continue;
            }
            let whole = match first {
                "-" => format!("limits:\n{yaml}"),
                "attributes:" if !yaml.contains("limits:") => format!("{yaml}limits: []\n"),
                // That page shows single sections, and gabiond also requires rules.
                _ if name == "reference/configuration.md" && !yaml.contains("limits:") => {
                    format!("{yaml}limits: []\n")
                }
                _ => yaml.clone(),
            };
            let mut config: String = whole
                .lines()
                .filter(|line| !line.contains("_bind:"))
                .map(|line| format!("{line}\n"))
                .collect();
            for (path, here) in &files {
                config = config.replace(path, here);
            }
            for (address, socket) in &peers {
                config = config.replace(address, &socket.local_addr().unwrap().to_string());
            }
            config = config.replace("bind: 0.0.0.0:7946", "bind: 127.0.0.1:0");
            config = config.replace("http://127.0.0.1:8000", billing.url());
            config = config.replace("/mnt/lists", text(&scratch.0));
            assert!(
                !config.contains("/etc/"),
                "{name}: add this file to `files`:\n{config}"
            );
            let member = Member::start(&config);
            wait_for("it is ready", || member.get("/readyz").0 == 200);
            served += 1;
        }
    }
    assert!(served >= 9, "{served}");
}

#[test]
fn commands_and_blocks_are_extracted_from_markdown() {
    let text =
        "Say `gabiond top` or `x`.\n```\ngabiond a [--b C|D] | --e\n```\n```yaml\nk: v\n```\n";
    let found = commands(text);
    assert!(
        found.contains("gabiond top") && found.len() == 2,
        "{found:?}"
    );
    assert_eq!(
        forms("gabiond a [--b C|D] | --e"),
        [
            "gabiond a",
            "gabiond a --b C",
            "gabiond a --b D",
            "gabiond --e"
        ]
    );
    let transcript = commands("```text\n$ gabiond a &\n$ curl b\ngabiond c\n```\n");
    assert_eq!(transcript, BTreeSet::from(["gabiond a".to_owned()]));
    assert_eq!(blocks(text).0[1], ("yaml".to_owned(), "k: v\n".to_owned()));
}
