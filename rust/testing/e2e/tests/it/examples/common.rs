//! What the tests of both examples use.

use std::process::{Command, Output};

use gabion_envoy_e2e::doors::{Answer, Cluster, Doors, Programs};
use gabion_testkit::nginx::TEMP_PATHS;
use gabion_testkit::process::without_settings;

use crate::examples::sharing::with_admin;

pub(crate) const OCI_BODY: &str =
    r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"rate limit exceeded"}]}"#;

/// Starts the registry example with these lines of `[api.rate_limit]`.
pub(crate) fn registry(cluster: Cluster, settings: &str) -> Doors {
    registry_at(cluster, "info", settings)
}

/// The same, with another level of gabiond's log.
pub(crate) fn registry_at(cluster: Cluster, level: &str, settings: &str) -> Doors {
    let change = |name: &str, text: String| match name {
        "rate-limit.toml" => format!("[api.rate_limit]\n{settings}\n"),
        "gabiond.arguments" => format!("--log {level}"),
        "nginx.conf" => with_admin(&text),
        _ => text,
    };
    Doors::start(Programs::find().unwrap(), "registry", cluster, &change).unwrap()
}

/// Starts the package registries example with these replacements in the policy. Every window
/// becomes a day, so that none ends during a test.
pub(crate) fn packages(cluster: Cluster, replace: &[(&str, &str)]) -> Doors {
    let change = |name: &str, text: String| match name {
        "policy.yaml" => replaced(text, replace)
            .replace("16000r/m\n  window: 15s", "4000r/d")
            .replace("r/m", "r/d")
            .replace("r/h", "r/d"),
        "nginx.conf" => with_admin(&text),
        _ => text,
    };
    let programs = Programs::find().unwrap();
    Doors::start(programs, "virtual-registries", cluster, &change).unwrap()
}

/// Starts the package registries example with another policy, in the domain `edge`.
pub(crate) fn policy(cluster: Cluster, yaml: &str) -> Doors {
    let change = |name: &str, text: String| match name {
        "policy.yaml" => yaml.to_owned(),
        _ => text,
    };
    let programs = Programs::find().unwrap();
    Doors::start(programs, "virtual-registries", cluster, &change).unwrap()
}

/// Replaces each text, which must be there.
pub(crate) fn replaced(mut text: String, replace: &[(&str, &str)]) -> String {
    for (old, new) in replace {
        assert!(text.contains(old), "not in the policy: {old}");
        text = text.replace(old, new);
    }
    text
}

/// Statuses of `count` requests, each sent to both adapters.
pub(crate) fn statuses(
    doors: &Doors,
    count: usize,
    line: &str,
    headers: &[(&str, &str)],
) -> Vec<u16> {
    (0..count)
        .map(|_| doors.both(line, headers).status)
        .collect()
}

/// Sends a request to both adapters; returns the rule that denied it, or "passed".
pub(crate) fn denied_by(doors: &Doors, line: &str, headers: &[(&str, &str)]) -> String {
    let answer = doors.both(line, headers);
    match answer.status {
        429 => name(&answer),
        _ => "passed".to_owned(),
    }
}

/// `RateLimit-Name`.
pub(crate) fn name(answer: &Answer) -> String {
    answer
        .header("ratelimit-name")
        .unwrap_or("nobody")
        .to_owned()
}

/// Standard output followed by standard error.
pub(crate) fn printed(output: &Output) -> String {
    let printed = [output.stdout.clone(), output.stderr.clone()].concat();
    String::from_utf8_lossy(&printed).into_owned()
}

/// Whether `gabiond check` and `nginx -t` accept a policy file, and the output of each.
pub(crate) fn checked(file: &str, content: &str) -> [(bool, String); 2] {
    let programs = Programs::find().unwrap();
    let dir = gabion_testkit::RunDir::new("gabion-example-check").unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write(file, content);
    write(
        "nginx.conf",
        &format!(
            "load_module {}; pid nginx.pid; events {{}}\nhttp {{ gabion_limit_zone zone=z:1m;\n\
             gabion_rules_file {file}; access_log off; {TEMP_PATHS}\n\
             server {{ listen unix:{}/socket; location / {{ root /nowhere; }} }} }}\n",
            programs.module.display(),
            dir.path().display()
        ),
    );
    let mut check = without_settings(&programs.gabiond);
    check.arg("check").arg(file).current_dir(dir.path());
    let mut test = Command::new(&programs.nginx);
    test.args(["-t", "-e", "stderr", "-p"]).arg(dir.path());
    test.arg("-c").arg(dir.path().join("nginx.conf"));
    [check, test].map(|mut command| {
        let output = command.output().unwrap();
        (output.status.success(), printed(&output))
    })
}
