//! The manual's example configurations: nginx accepts each, and they behave as documented.

use std::path::Path;

use crate::common::server::{Folder, Nginx, check_in, module, tcp_port, whole_file_check};

/// Pages with nginx examples, relative to `docs`.
const PAGES: [&str; 8] = [
    "guides/bans.md",
    "guides/nginx.md",
    "guides/in-flight.md",
    "guides/migrate-limit-req.md",
    "guides/policies.md",
    "operations/security.md",
    "operations/upgrades.md",
    "reference/in-flight.md",
];

pub(crate) fn blocks_of(page: &str, language: &str) -> Vec<String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let text = std::fs::read_to_string(docs.join(page)).expect(page);
    let fence = format!("```{language}\n");
    let parts = text.split(&fence).skip(1);
    parts
        .map(|part| part.split("```").next().unwrap_or_default().to_owned())
        .collect()
}

/// The content of a whole file's `http` block.
pub(crate) fn http_of(file: &str) -> &str {
    let (_, http) = file.split_once("http {").expect(file);
    http.trim_end().strip_suffix('}').expect(file)
}

fn blocks() -> Vec<String> {
    PAGES.map(|page| blocks_of(page, "nginx")).concat()
}

/// The one block that contains `mark`.
fn block(mark: &str) -> String {
    let mut found = blocks().into_iter().filter(|block| block.contains(mark));
    let block = found
        .next()
        .unwrap_or_else(|| panic!("no block with {mark}"));
    assert!(found.next().is_none(), "several blocks with {mark}");
    block
}

/// A block as the content of `http`, for a port of this test.
fn as_http(block: &str) -> String {
    let mut http = block
        .replace("/var/log/nginx/limits.log", "DIR/limits.log")
        .replace("/etc/gabion", "DIR")
        .replace("0.0.0.0:7946", "127.0.0.1:0")
        .replace("server {", "server { listen 127.0.0.1:PORT; root DIR/html;");
    if !http.contains("gabion_limit_zone") {
        http = format!("gabion_limit_zone zone=gabion:1m;\n{http}");
    }
    if !http.contains("server {") {
        // A fragment, which needs a rule and a server around it.
        http += "gabion_limit_rule own $uri rate=1r/s;\nserver { listen 127.0.0.1:PORT; }\n";
    }
    http
}

/// A whole file without its `pid`, which only lets it run beside another nginx.
fn without_pid(file: &str) -> String {
    let lines = file.lines().filter(|line| !line.starts_with("pid "));
    lines.map(|line| format!("{line}\n")).collect()
}

#[test]
fn nginx_accepts_every_configuration_in_the_guide() {
    let folder = Folder::new();
    let blocks = blocks();
    assert!(blocks.len() >= 15, "{}", blocks.len());
    folder.write("policy.yaml", &blocks_of("guides/policies.md", "yaml")[0]);
    folder.write("gossip.keys", &format!("1:{}\n", "ab".repeat(32)));
    folder.write("admin.token", "0123456789abcdef");
    folder.write("counters.secret", &"0123456789abcdef".repeat(2));
    for block in blocks {
        let (accepted, printed) = match block.contains("load_module") {
            true => {
                let module = module().display().to_string();
                let mut file = without_pid(&block)
                    .replace("modules/ngx_http_gabion_module.so", &module)
                    .replace("0.0.0.0:7946", "127.0.0.1:0");
                for port in [8000, 8001, 8002] {
                    let own = format!("listen 127.0.0.1:{};", tcp_port());
                    file = file.replace(&format!("listen {port};"), &own);
                }
                whole_file_check(&folder, &file)
            }
            false => check_in(&folder, &as_http(&block)),
        };
        assert!(accepted, "{block}\n{printed}");
        // These warnings name the line of a mistake.
        let mut warnings = printed.lines().filter(|line| line.contains("[warn]"));
        let mistake = warnings.find(|line| line.contains("\" at "));
        assert_eq!(mistake, None, "{block}");
    }
}

#[test]
fn the_first_rule_fits_into_ten_lines() {
    let first = without_pid(&blocks_of("guides/nginx.md", "nginx")[0]);
    assert!(first.starts_with("load_module"), "{first}");
    assert!(first.lines().count() <= 10, "{first}");
}

/// Starts nginx with an example from the guide, taking client addresses from a header.
fn with_addresses(mark: &str) -> Nginx {
    behind_realip(&block(mark))
}

fn behind_realip(block: &str) -> Nginx {
    let realip = "set_real_ip_from 127.0.0.1; real_ip_header X-Real-IP;";
    let locations = "location = /x.txt { } location = /state { gabion off; gabion_status; }";
    let http = as_http(block).replace("root DIR/html;", &format!("root DIR/html; {realip}"));
    let http = http.replace(
        "location / {",
        &format!("{locations} location / {{ try_files /x.txt =404;"),
    );
    // Weekly windows, so that none ends during the test.
    Nginx::start("2", &http.replace("r/m", "r/w"))
}

fn from(nginx: &Nginx, address: &str, extra: &str) -> u16 {
    let header = format!("X-Real-IP: {address}\r\n{extra}");
    nginx.get_with("/", &header).status
}

#[test]
fn clients_are_counted_by_their_ipv6_network_or_ipv4_address() {
    let nginx = behind_realip(
        "gabion_limit_rule by_network $gabion_client_network rate=100r/d;
         server { location / { gabion_limit by_network; } }",
    );
    for host in 0..100 {
        // Three spellings of one network, with a newline byte in the host part.
        let network = [
            "2001:db8::a0a",
            "2001:db8:0:0:a0a:",
            "2001:DB8:0000::0:0a0a:0",
        ][host % 3];
        assert_eq!(from(&nginx, &format!("{network}:{host:x}"), ""), 200);
        assert_eq!(from(&nginx, "::ffff:192.0.2.1", ""), 200);
    }
    for same in ["2001:db8::ffff", "::ffff:192.0.2.1", "192.0.2.1"] {
        assert_eq!(from(&nginx, same, ""), 429, "{same}");
    }
    for other in [
        "2001:db8:0:1::1",
        "10.10.10.10",
        "2001:db8:a0a:a0a::1",
        "::ffff:192.0.2.2",
    ] {
        assert_eq!(from(&nginx, other, ""), 200, "{other}");
    }
}

#[test]
fn internal_traffic_is_exempt_as_documented() {
    let nginx = with_addresses("geo $internal");
    assert!((0..30).all(|_| from(&nginx, "10.1.2.3", "") == 200));
    assert!((0..30).all(|_| from(&nginx, "fd00::1", "") == 200));
    assert!((0..200).any(|_| from(&nginx, "192.0.2.1", "") == 429));
    assert_eq!(nginx.count("outside", "exempted"), 60);
}

#[test]
fn an_api_key_has_its_own_counter_and_requests_without_one_another() {
    let nginx = with_addresses("$without_key");
    assert!((0..2_000).any(|_| from(&nginx, "192.0.2.1", "X-API-Key: a\r\n") == 429));
    assert_eq!(from(&nginx, "192.0.2.1", "X-API-Key: b\r\n"), 200);
    assert_eq!(nginx.count("anonymous", "passed"), 0);
    assert!((0..100).any(|_| from(&nginx, "192.0.2.1", "") == 429));
    assert!(nginx.count("anonymous", "rejected") > 0);
}

#[test]
fn the_client_network_is_readable_text() {
    let http = "server { listen 127.0.0.1:PORT; set_real_ip_from 127.0.0.1;
        return 200 $gabion_client_network; }";
    let nginx = Nginx::start("1", http);
    for (address, network) in [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:c000:201", "192.0.2.1"),
        ("::1", "::/64"),
        ("::192.0.2.1", "::/64"),
        ("2001:DB8:aaaa:bbbb:1:2:3:4", "2001:db8:aaaa:bbbb::/64"),
    ] {
        let response = nginx.get_with("/", &format!("X-Real-IP: {address}\r\n"));
        assert_eq!(response.body, network);
    }
}
