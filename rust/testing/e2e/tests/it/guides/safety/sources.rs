//! Finds the configurations in the manual and the examples, and supplies the files that they name.

use std::fs::{read_dir, read_to_string};
use std::path::{Path, PathBuf};

use gabion_testkit::port::reserve;
use gabion_testkit::{Scratch, source_root};
use rcgen::generate_simple_self_signed;

use crate::guides::page::{block, example};

/// Files, and directories that are searched in depth.
const ROOTS: [&str; 9] = [
    "README.md",
    "docs",
    "examples",
    "envoy/gabiond.yaml",
    "envoy/module.yaml",
    "deploy/debian",
    "deploy/kubernetes/base",
    "deploy/kubernetes/nginx",
    "images/gabiond.yaml",
];

/// A file, or a fenced block of a page.
#[derive(Clone)]
pub(super) struct Source {
    path: PathBuf,
    /// Its path and line.
    pub(super) name: String,
    pub(super) text: String,
    /// Whether the file, or the page's line before the block, calls it `gabiond.yaml`.
    pub(super) is_gabiond_yaml: bool,
}

/// The files that end in `extension`, and the blocks in `language`.
pub(super) fn find(extension: &str, language: &str) -> Vec<Source> {
    let mut found = Vec::new();
    let mut paths = Vec::from(ROOTS.map(|root| source_root().join(root)));
    while let Some(path) = paths.pop() {
        let name = path.strip_prefix(source_root()).unwrap().display();
        if path.is_dir() {
            paths.extend(read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension() == Some("md".as_ref()) {
            found.extend(blocks(&path, &name.to_string(), language));
        } else if path.extension() == Some(extension.as_ref()) {
            found.push(Source {
                name: name.to_string(),
                text: read_to_string(&path).unwrap(),
                is_gabiond_yaml: path.ends_with("gabiond.yaml"),
                path,
            });
        }
    }
    found
}

fn blocks(path: &Path, name: &str, language: &str) -> Vec<Source> {
    let page = read_to_string(path).unwrap();
    let fence = format!("```{language}\n");
    let found = page.match_indices(&fence).map(|(start, _)| {
        let before = &page[..start];
        let introduction = before.trim_end().lines().last().unwrap_or_default();
        let (text, _) = page[start + fence.len()..].split_once("```").unwrap();
        Source {
            path: path.to_owned(),
            name: format!("{name}:{}", before.lines().count() + 1),
            text: text.to_owned(),
            is_gabiond_yaml: introduction.contains("`gabiond.yaml`"),
        }
    });
    found.collect()
}

impl Source {
    /// A directory with the files that it may name: its neighbours, and stand-ins for the rest.
    pub(super) fn directory(&self) -> Scratch {
        let dir = Scratch::new();
        let tls = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let token = "0123456789abcdef".repeat(2);
        for (name, text) in [
            ("gossip.keys", format!("1:{}\n", "ab".repeat(32))),
            ("counters.secret", token.clone()),
            ("admin.token", token.clone()),
            ("events.token", token.clone()),
            ("billing.token", token),
            ("tls/tls.crt", tls.cert.pem()),
            ("tls/ca.crt", tls.cert.pem()),
            ("tls/tls.key", tls.signing_key.serialize_pem()),
            // nginx's own line about a missing page has the whole request line.
            ("html/index.html", String::new()),
            ("blocked.txt", String::new()),
            ("allowed.txt", "192.0.2.0/24\n".to_owned()),
            ("asn.csv", "network,asn\n203.0.113.0/24,64496\n".to_owned()),
            ("plans.txt", "ann 5r/m\n".to_owned()),
            (
                "plans.csv",
                "customer,plan,since,zone,quota\nacme,pro,2026-01-31,UTC,\n".to_owned(),
            ),
            ("login.yaml", example("login/login.yaml")),
            ("form.yaml", example("login/form.yaml")),
            ("policy.yaml", self.policy()),
        ] {
            dir.file(name, &text);
        }
        if self.name.starts_with("examples/") {
            for entry in read_dir(self.path.parent().unwrap()).unwrap() {
                let path = entry.unwrap().path();
                if let Ok(text) = read_to_string(&path) {
                    dir.file(path.file_name().unwrap().to_str().unwrap(), &local(&text));
                }
            }
        }
        dir
    }

    /// The first policy on its page, or else that of the Kubernetes guide.
    fn policy(&self) -> String {
        let own = blocks(&self.path, "", "yaml").into_iter();
        let mut own = own.map(|block| block.text);
        own.find(|text| text.starts_with("limits:") || text.starts_with("attributes:"))
            .unwrap_or_else(|| block("kubernetes", "limits:").as_written())
    }
}

/// Makes installed paths relative, and points the URLs of billing and the mailer at closed ports.
pub(super) fn local(text: &str) -> String {
    let mut text = text.to_owned();
    for directory in ["gabion", "gabion-keys", "gabion-nginx"] {
        text = text.replace(&format!("/etc/{directory}/"), "");
    }
    for (address, path) in [
        ("127.0.0.1:8000", "/plans"),
        ("127.0.0.1:8002", "/"),
        ("billing.example.com", "/gabion"),
    ] {
        let url = format!("{address}{path}");
        if text.contains(&url) {
            text = text.replace(&url, &format!("{}{path}", reserve().unwrap()));
        }
    }
    text.replace("/var/lib/gabiond/", "")
}
