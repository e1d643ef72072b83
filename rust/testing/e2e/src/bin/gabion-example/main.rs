//! `gabion-example`: runs an example on nginx and Envoy, sends requests and prints the responses.
//!
//! It exits with 0 only if every expectation is met.
#![forbid(unsafe_code)]

mod packages;
mod registry;

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;

use gabion_envoy_e2e::AnyError;
use gabion_envoy_e2e::doors::{Answer, Doors, wire};

fn main() -> ExitCode {
    let name = std::env::args().nth(1).unwrap_or_default();
    let shown = match name.as_str() {
        "registry" => registry::show(),
        "virtual-registries" => packages::show(),
        _ => Err("which example? registry, or virtual-registries".into()),
    };
    match shown {
        Ok(()) => {
            println!("\nEvery check passed.");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("example: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints a section heading.
fn heading(title: &str) {
    println!("\n== {title}");
}

/// Prints the addresses and the directory.
fn introduce(doors: &Doors) {
    println!("nginx with the module  http://{}", doors.nginx);
    println!("Envoy with gabiond     http://{}", doors.envoy);
    println!("gabiond's admin pages  http://{}", doors.admin);
    println!("configuration and logs {}", doors.folder().display());
}

/// Fails the example unless `held`.
fn check(held: bool, what: &str) -> Result<(), AnyError> {
    if held {
        return Ok(());
    }
    Err(format!("check failed: {what}").into())
}

/// Prints a response's status, rate-limit headers and body.
fn print(proxy: &str, line: &str, answer: &Answer) {
    println!("{proxy}: {line} -> {}", answer.status);
    for (name, value) in &answer.headers {
        let relevant = name.starts_with("ratelimit")
            || name.starts_with("docker-")
            || matches!(name.as_str(), "content-type" | "retry-after");
        if relevant {
            println!("    {}: {value}", capitalize(name));
        }
    }
    println!("    {}", answer.body.trim_end());
}

/// Capitalizes a header name: `retry-after` becomes `Retry-After`.
fn capitalize(name: &str) -> String {
    let mut start = true;
    let change = |letter: char| {
        let changed = if start {
            letter.to_ascii_uppercase()
        } else {
            letter
        };
        start = letter == '-';
        changed
    };
    name.chars()
        .map(change)
        .collect::<String>()
        .replace("Ratelimit", "RateLimit")
}

/// Sends `count` requests, alternating between the proxies. Returns how many passed, and the last
/// denial.
fn burst(
    doors: &Doors,
    count: usize,
    line: &str,
    headers: &[(&str, &str)],
) -> Result<(usize, Option<Answer>), AnyError> {
    let open = |proxy| wire::Connection::open(proxy, Ipv4Addr::LOCALHOST);
    let mut both = [open(doors.nginx)?, open(doors.envoy)?];
    let (mut passed, mut denied) = (0, None);
    for n in 0..count {
        let answer = both[n % 2].ask(line, headers)?;
        match answer.status {
            429 => denied = Some(answer),
            _ => passed += 1,
        }
    }
    Ok((passed, denied))
}

/// The name and address of each proxy.
fn proxies(doors: &Doors) -> [(&'static str, SocketAddr); 2] {
    [("nginx", doors.nginx), ("Envoy", doors.envoy)]
}

/// Prints the output of `gabiond explain` for a request.
fn explain(doors: &Doors, domain: &str, request: &str) -> Result<String, AnyError> {
    println!("$ gabiond explain {domain} '{request}'");
    let output = doors.gabiond(&["explain", domain, request])?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    print!("{text}");
    check(output.status.success(), "gabiond explain answers")?;
    Ok(text)
}
