//! Envoy processes that run the shipped configuration with its marked ports replaced.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use super::process::{Process, build_dir};
use super::wait::{PATIENCE, POLL};
use super::{LocalError, http, source_root};

const INSTALL: &str = "Envoy is needed: run `./tools/test --install`, or set ENVOY_BINARY to one";

const SEARCH_PATH: &str = "ENVOY_DYNAMIC_MODULES_SEARCH_PATH";

/// Which timeouts Envoy gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeouts {
    /// Those of the example configuration: a request is admitted if its call takes over 0.25 s.
    AsShipped,
    /// Two minutes each, so that a slow verdict on a busy machine does not fail open.
    Patient,
}

/// A running Envoy.
#[derive(Debug)]
pub struct Envoy {
    /// Its process.
    pub process: Process,
    /// Where clients connect.
    pub listener: SocketAddr,
    /// Its admin page.
    pub admin: SocketAddr,
}

/// Finds Envoy: `ENVOY_BINARY`, or the newest that `tools/lib` has installed into `.cache`.
pub fn find() -> Result<PathBuf, LocalError> {
    if let Some(path) = std::env::var_os("ENVOY_BINARY") {
        return Ok(PathBuf::from(path));
    }
    let cache = source_root().join(".cache");
    let folders = |path: &Path| -> Vec<PathBuf> {
        let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    };
    let venvs = folders(&cache).into_iter().filter(|path| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("envoy-"))
    });
    let pythons = venvs.flat_map(|venv| folders(&venv.join("lib")));
    let found = pythons.map(|python| python.join("site-packages/envoy/_bin/envoy"));
    found
        .filter(|path| path.is_file())
        .max()
        .ok_or_else(|| LocalError::answer("Envoy", INSTALL))
}

/// Starts Envoy on `envoy/envoy.yaml` with `members` as its rate-limit service, and waits until it
/// serves.
pub async fn start(
    program: &Path,
    dir: &Path,
    upstream: SocketAddr,
    members: [SocketAddr; 2],
    timeouts: Timeouts,
) -> Result<Envoy, LocalError> {
    let example = source_root().join("envoy/envoy.yaml");
    let text = std::fs::read_to_string(&example).map_err(LocalError::file(&example))?;
    let ports = [
        ("admin", 0),
        ("listener", 0),
        ("upstream", upstream.port()),
        ("member-1", members[0].port()),
        ("member-2", members[1].port()),
    ];
    let text = match timeouts {
        Timeouts::AsShipped => text,
        Timeouts::Patient => patient(&text),
    };
    start_text(program, dir, &text, &ports).await
}

/// Starts Envoy on `text`, with `ports` filled in by [`render`], and waits until it serves.
pub async fn start_text(
    program: &Path,
    dir: &Path,
    text: &str,
    ports: &[(&str, u16)],
) -> Result<Envoy, LocalError> {
    let config = dir.join("envoy.yaml");
    std::fs::write(&config, render(text, ports)?).map_err(LocalError::file(&config))?;
    let mut command = command(program, &config);
    command.args(["--concurrency", "1", "--disable-hot-restart"]);
    command.args(["--log-level", "warning"]);
    launch(command, dir).await
}

/// The directory of `libgabion_envoy.so`: Envoy's own variable, or that of this build.
pub fn module_dir() -> PathBuf {
    std::env::var_os(SEARCH_PATH).map_or_else(build_dir, PathBuf::from)
}

/// A command that runs Envoy on `config`, and lets it find the module.
pub fn command(program: &Path, config: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("-c").arg(config).env(SEARCH_PATH, module_dir());
    // Access log lines come at once, not after ten seconds.
    command.args(["--file-flush-interval-msec", "50"]);
    command
}

/// Runs a [`command`], with its log in `dir`, and waits until it serves.
pub async fn launch(mut command: Command, dir: &Path) -> Result<Envoy, LocalError> {
    let admin_file = dir.join("envoy.admin");
    command.arg("--admin-address-path").arg(&admin_file);
    let mut process = Process::start("envoy", command, dir, INSTALL)?;
    let read = || {
        std::fs::read_to_string(&admin_file)
            .ok()
            .and_then(|t| t.trim().parse().ok())
    };
    let admin: SocketAddr = process.wait_until(PATIENCE, read).await?;
    // The admin port opens before the configuration is loaded, which can still end Envoy.
    let give_up = Instant::now() + PATIENCE;
    let listener = loop {
        match ready_listener(admin).await {
            Ok(listener) => break listener,
            Err(error) if Instant::now() > give_up => return Err(process.failed(error.to_string())),
            Err(_) => process.check_running()?,
        }
        tokio::time::sleep(POLL).await;
    };
    Ok(Envoy {
        process,
        listener,
        admin,
    })
}

async fn ready_listener(admin: SocketAddr) -> Result<SocketAddr, LocalError> {
    let ready = http::get(admin, "/ready", &[]).await?;
    let listeners = http::get_json(admin, "/listeners?format=json").await?;
    let address = listener_address(&listeners).filter(|_| ready.status == 200);
    address.ok_or_else(|| LocalError::answer("Envoy", format!("is not ready: {ready:?}")))
}

fn listener_address(listeners: &serde_json::Value) -> Option<SocketAddr> {
    let address = listeners.pointer("/listener_statuses/0/local_address/socket_address")?;
    let ip = address.get("address")?.as_str()?;
    let port = address.get("port_value")?.as_u64()?;
    Some(SocketAddr::new(ip.parse().ok()?, u16::try_from(port).ok()?))
}

/// Replaces the value of each `timeout` and `connect_timeout`, for [`Timeouts::Patient`].
pub fn patient(text: &str) -> String {
    let line = |line: &str| match line.split_once("timeout: ") {
        Some((before, _)) if matches!(before.trim(), "" | "connect_") => {
            format!("{before}timeout: 120s\n")
        }
        _ => format!("{line}\n"),
    };
    text.lines().map(line).collect()
}

/// Replaces the last number on each line that ends in `# port: NAME`, in any configuration format.
/// Fails unless each name marks exactly one such line.
pub fn render(text: &str, ports: &[(&str, u16)]) -> Result<String, LocalError> {
    let mut seen = vec![0u32; ports.len()];
    let mut out = String::with_capacity(text.len());
    for line in text.lines() {
        let marked = line.split_once("# port: ").and_then(|(before, name)| {
            let i = ports.iter().position(|(known, _)| *known == name.trim())?;
            Some((with_port(before, ports[i].1)?, i))
        });
        match marked {
            Some((line, i)) => {
                seen[i] += 1;
                out.push_str(&line);
            }
            None => out.push_str(line),
        }
        out.push('\n');
    }
    match seen.iter().position(|count| *count != 1) {
        None => Ok(out),
        Some(i) => Err(LocalError::answer(
            "the configuration",
            format!(
                "`# port: {}` must mark one line, not {}",
                ports[i].0, seen[i]
            ),
        )),
    }
}

/// Replaces the last number of the line and trims trailing white space.
fn with_port(line: &str, port: u16) -> Option<String> {
    let end = line.rfind(|c: char| c.is_ascii_digit())? + 1;
    let start = line[..end].rfind(|c: char| !c.is_ascii_digit())? + 1;
    Some(format!(
        "{}{port}{}",
        &line[..start],
        line[end..].trim_end()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_ports_are_replaced() {
        let text = "a:\n  port_value: 1 # port: x\n  port_value: 2\n  port_value: 3 # port: y\n";
        let want = "a:\n  port_value: 7\n  port_value: 2\n  port_value: 8\n";
        assert_eq!(render(text, &[("x", 7), ("y", 8)]).unwrap(), want);
        assert!(render(text, &[("x", 7), ("z", 8)]).is_err());
        let nginx = "listen 127.0.0.1:8000; # port: n\nlisten 127.0.0.1:80;\n";
        let want = "listen 127.0.0.1:9;\nlisten 127.0.0.1:80;\n";
        assert_eq!(render(nginx, &[("n", 9)]).unwrap(), want);
    }

    #[test]
    fn only_request_and_connect_timeouts_are_extended() {
        let text = "# timeout: 1s\n  timeout: 0.25s\nconnect_timeout: 1s\nidle_timeout: 9s\n";
        let want = "# timeout: 1s\n  timeout: 120s\nconnect_timeout: 120s\nidle_timeout: 9s\n";
        assert_eq!(patient(text), want);
    }

    #[test]
    fn the_listener_is_read_from_envoys_own_answer() {
        let address = serde_json::json!({ "address": "127.0.0.1", "port_value": 41 });
        let status = serde_json::json!({ "local_address": { "socket_address": address } });
        let answer = serde_json::json!({ "listener_statuses": [status] });
        let want = "127.0.0.1:41".parse().unwrap();
        assert_eq!(listener_address(&answer), Some(want));
        assert_eq!(listener_address(&serde_json::json!({})), None);
    }
}
