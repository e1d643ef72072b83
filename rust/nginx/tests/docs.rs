//! Checks the directive reference and the troubleshooting page against the code.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use gabion_admit::headers::Families;
use gabion_nginx::config::level::{self, Level};
use gabion_nginx::config::settings::{self, Settings};
use gabion_nginx::limits;
use gabion_rule::Place;

const DIRECTIVES: &str = "reference/directives.md";
const ANY_LEVEL: &str = "http, server, location";
/// The directives that the FFI layer registers itself, with their contexts.
const OWN: [(&str, &str); 4] = [
    ("gabion_reject_body", ANY_LEVEL),
    ("gabion_status", "location"),
    ("gabion_after_access", ANY_LEVEL),
    ("gabion_admin", "location"),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn page(name: &str) -> String {
    fs::read_to_string(root().join("docs").join(name)).expect(name)
}

/// The text between a heading and the next one.
fn section(name: &str, heading: &str) -> String {
    let page = page(name);
    let (_, rest) = page.split_once(&format!("# {heading}\n")).expect(heading);
    rest[..rest.find("\n#").unwrap_or(rest.len())].to_owned()
}

/// The code spans of a text.
fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The cells of each row of a section's table.
fn rows(name: &str, heading: &str) -> Vec<Vec<String>> {
    let section = section(name, heading);
    let lines = section.lines().filter(|line| line.starts_with('|'));
    lines
        .skip(2) // the head
        .map(|line| {
            let line = line.replace("\\|", "\u{1}");
            let cells = line.trim_matches('|').split('|');
            cells
                .map(|cell| cell.replace('\u{1}', "|").trim().to_owned())
                .collect()
        })
        .collect()
}

struct Row {
    words: String,
    default: String,
    contexts: String,
}

/// The directives of one syntax block. If it has several, each default starts with its directive.
fn entries_of(block: &str) -> Vec<[String; 3]> {
    let block = block.strip_prefix("Syntax:").expect(block);
    let (syntaxes, rest) = block.split_once("\nDefault:").expect(block);
    let (defaults, rest) = rest.split_once("\nContext:").expect(block);
    let contexts = rest.lines().next().expect(block).trim();
    let lines = |text: &str| -> Vec<String> {
        let lines = text.lines().map(|line| line.trim_matches([' ', ';', '—']));
        lines.map(str::to_owned).collect()
    };
    let syntaxes = lines(syntaxes);
    let mut defaults = lines(defaults);
    if let ([syntax], [default]) = (&syntaxes[..], &defaults[..]) {
        return vec![[syntax.clone(), default.clone(), contexts.to_owned()]];
    }
    defaults.retain(|default| !default.is_empty());
    let mut entries = Vec::new();
    for syntax in syntaxes {
        let (name, _) = syntax.split_once(' ').expect("a directive with its words");
        let start = format!("{name} ");
        let default = match defaults.iter().position(|line| line.starts_with(&start)) {
            Some(index) => defaults.remove(index)[start.len()..].to_owned(),
            None => String::new(),
        };
        entries.push([syntax, default, contexts.to_owned()]);
    }
    assert!(defaults.is_empty(), "no such directive: {defaults:?}");
    entries
}

/// Syntax, default and context of each directive, however the page presents it.
fn entries() -> Vec<[String; 3]> {
    let page = page(DIRECTIVES);
    let blocks = page.split("```text\n").skip(1);
    let mut entries: Vec<[String; 3]> = blocks.flat_map(entries_of).collect();
    // These have nginx's own syntax and defaults, and are compared with nginx elsewhere.
    let stock = ["gabion_limit_req", "gabion_limit_conn"];
    entries.retain(|[syntax, ..]| !stock.iter().any(|name| syntax.starts_with(name)));
    for cells in rows(DIRECTIVES, "Tuning") {
        entries.push([cells[0].clone(), cells[1].clone(), "http".to_owned()]);
    }
    entries
}

fn runbook() -> Vec<Vec<String>> {
    ["Gossip log lines", "nginx log lines", "Discovery errors"]
        .map(|heading| rows("operations/troubleshooting.md", heading))
        .concat()
}

fn reference() -> BTreeMap<String, Row> {
    let mut all = BTreeMap::new();
    for [syntax, default, contexts] in entries() {
        let syntax = syntax.trim_matches('`');
        let (name, words) = syntax.split_once(' ').expect("a directive with its words");
        let row = Row {
            words: words.to_owned(),
            default: default.trim_matches('`').to_owned(),
            contexts,
        };
        assert!(
            all.insert(name.to_owned(), row).is_none(),
            "{name} is listed twice"
        );
    }
    all
}

#[test]
fn the_reference_has_every_directive_with_its_contexts_and_no_other() {
    let mut known: BTreeMap<&str, &str> = BTreeMap::from(OWN);
    known.extend(settings::DIRECTIVES.map(|name| (name, "http")));
    known.extend(level::DIRECTIVES.map(|name| (name, ANY_LEVEL)));
    let reference = reference();
    for (name, contexts) in &known {
        let row = reference
            .get(*name)
            .unwrap_or_else(|| panic!("{name} is missing"));
        assert_eq!(row.contexts, *contexts, "{name}");
    }
    for name in reference.keys() {
        assert!(
            known.contains_key(name.as_str()),
            "{name} is not a directive"
        );
    }
}

#[test]
fn the_reference_shows_which_directives_take_several_arguments() {
    for (name, row) in reference() {
        if OWN.iter().any(|(own, _)| *own == name) {
            continue; // nginx counts their words
        }
        let two = ["\u{1}", "\u{2}"]; // no value of any directive
        let printed = match row.contexts == "http" {
            true => Settings::default().apply(&name, &two, Place::new("f", 1, 0)),
            false => Level::default().apply(&name, &two),
        };
        let printed = printed.err().map(|e| e.to_string()).unwrap_or_default();
        let one = printed.contains("exactly one value") || printed.contains("write gabion on");
        let pair = row.words == "ATTRIBUTE TEXT";
        let several = pair || row.words.contains("...") || row.words.contains('[');
        assert_eq!(one, !several, "{name} {}: {printed}", row.words);
    }
}

/// A size or a number as nginx users write it.
fn short(bytes: u64) -> String {
    match bytes {
        u64::MAX => "unlimited".to_owned(),
        _ if bytes % 1_024 != 0 => bytes.to_string(),
        _ => format!("{}k", bytes >> 10),
    }
}

fn defaults() -> BTreeMap<&'static str, String> {
    let settings = Settings::default();
    let level = Level::default();
    let ms = |ns: u64| format!("{}ms", ns / 1_000_000);
    let tunables = &settings.tunables;
    let exact = gabion_admit::exact::Timeout::default();
    let timeout = format!("min={} max={}", ms(exact.min_ns), ms(exact.max_ns));
    let reject_status = limits::REJECT_STATUS_DEFAULT.to_string();
    let cluster = settings.member.gossip.cluster().text().to_owned();
    let on = |on: bool| if on { "on" } else { "off" }.to_owned();
    let bps = gabion_rule::limits::DEFAULT_ERROR_BUDGET_PPM / 100;
    BTreeMap::from([
        ("gabion", on(level.is_on())),
        ("gabion_limit", on(level.names.is_some())),
        ("gabion_domain", on(level.domain.is_some())),
        ("gabion_headers", on(level.families() == Families::ALL)),
        ("gabion_reject_status", reject_status),
        (
            "gabion_log_level",
            format!("{:?}", level.severity()).to_lowercase(),
        ),
        ("gabion_gossip_cluster", cluster),
        (
            "gabion_gossip_fanout",
            format!("{:?}", tunables.fanout).to_lowercase(),
        ),
        ("gabion_gossip_target_err_bps", bps.to_string()),
        (
            "gabion_gossip_min_emit_interval",
            ms(tunables.min_emit_interval_ns),
        ),
        (
            "gabion_gossip_heartbeat_interval",
            ms(tunables.heartbeat_ns),
        ),
        (
            "gabion_gossip_packets_per_second",
            tunables.packets_per_second.to_string(),
        ),
        (
            "gabion_discovery_kubernetes",
            on(settings.member.discovery.uses_kubernetes()),
        ),
        (
            "gabion_discovery_gossip_port",
            gabion_discovery::kubernetes::GossipPort::default().to_string(),
        ),
        (
            "gabion_storage_peer_capacity",
            gabion_node::limits::MAX_PEERS.to_string(),
        ),
        (
            "gabion_storage_max_key_bytes",
            short(settings.key_bytes_max),
        ),
        (
            "gabion_storage_max_descriptor_bytes",
            short(settings.descriptor_bytes_max),
        ),
        (
            "gabion_state_interval",
            format!("{:?}", gabion_driver::StateFile::new("", None).interval),
        ),
        ("gabion_exact_timeout", timeout),
        ("gabion_observe_values", "masked".to_owned()),
        ("gabion_after_access", "off".to_owned()),
        ("gabion_status", "json".to_owned()), // what nginx's callback takes for no word
    ])
}

#[test]
fn the_defaults_of_the_reference_are_those_of_the_code() {
    let expected = defaults();
    for (name, row) in reference() {
        let default = expected.get(name.as_str()).cloned().unwrap_or_default();
        assert_eq!(row.default, default, "{name}");
    }
}

#[test]
fn every_rule_setting_is_documented() {
    let words = section(DIRECTIVES, "`gabion_limit_rule`");
    let options = gabion_rule::config::DIRECTIVE_OPTIONS.into_iter();
    for setting in options.chain(gabion_nginx::config::words::OWN_SETTINGS) {
        let written =
            words.contains(&format!("`{setting}`")) || words.contains(&format!("`{setting}="));
        assert!(written, "{setting} is missing in: {words}");
    }
}

/// All Rust text of some folders, with line continuations joined.
fn sources(folders: &[&str]) -> String {
    let mut text = String::new();
    let mut open: Vec<PathBuf> = folders.iter().map(|name| root().join(name)).collect();
    while let Some(folder) = open.pop() {
        for entry in fs::read_dir(&folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                open.push(path);
            } else if path.extension().is_some_and(|end| end == "rs") {
                text += &fs::read_to_string(&path).expect("a file");
            }
        }
    }
    let mut joined = String::new();
    for line in text.lines() {
        match line.strip_suffix('\\') {
            Some(start) => joined += start.trim_start(),
            None => joined = joined + line.trim_start() + "\n",
        }
    }
    joined.replace("\\\"", "\"")
}

#[test]
fn every_line_of_the_runbook_is_one_that_the_code_writes() {
    let sources = sources(&[
        "rust/nginx/src",
        "rust/gabion/src",
        "rust/admin/src",
        "rust/lists/src",
        "rust/observe/src",
        "rust/support/src",
        "rust/driver/src",
        "rust/node/src",
        "rust/table/src",
        "rust/discovery/src",
    ]);
    let runbook = runbook();
    assert!(runbook.len() > 10, "{runbook:?}");
    for cells in runbook {
        // Compare each code span up to its first quote, after which names are filled in.
        for part in spans(&cells[0]) {
            let fixed = part.split('"').next().unwrap_or(part).trim();
            assert!(sources.contains(fixed), "no such line: {part}");
        }
    }
}

#[test]
fn every_request_and_gossip_warning_is_in_the_runbook() {
    let runbook: String = runbook()
        .into_iter()
        .map(|cells| cells[0].clone())
        .collect();
    let sources = sources(&["rust/nginx/src"]);
    let warnings =
        fs::read_to_string(root().join("rust/nginx/src/ffi/warnings.rs")).expect("a file");
    // A message there starts on a line of its own, or is the value of `text`.
    let mut texts: Vec<&str> = warnings
        .lines()
        .map(|line| line.trim_start().trim_start_matches("let text = "))
        .filter_map(|line| line.strip_prefix('"'))
        .collect();
    for start in ["Say::Notice(\"", "Say::Failure(\""] {
        let calls = sources.split(start).skip(1);
        texts.extend(calls.filter_map(|call| call.split('"').next()));
    }
    for start in ["self.line(\n", "Say::Notice(\n", "Say::Failure(\n"] {
        let calls = sources.split(start).skip(1);
        texts.extend(calls.filter_map(|call| call.split('"').nth(1)));
    }
    texts.retain(|text| !text.starts_with('{')); // formatted elsewhere
    assert!(texts.len() >= 8, "{texts:?}");
    for text in texts {
        // The runbook may quote only the first words.
        let words: Vec<&str> = text.split([' ', ';']).take(5).collect();
        assert!(
            runbook.contains(&words.join(" ")),
            "the runbook lacks: {text}"
        );
    }
}
