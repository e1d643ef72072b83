//! Completes a guide's nginx block with a listener and an upstream, and runs it.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use gabion_envoy_e2e::doors::Programs;
use gabion_testkit::Scratch;
use gabion_testkit::nginx::{TEMP_PATHS, launch};
use gabion_testkit::port::reserve;
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::wait::block_on;

use crate::examples::sharing::{ADMIN_LOCATION, Adapter, NGINX_ADMIN};

const MODULE: &str = "modules/ngx_http_gabion_module.so";

/// An nginx with one worker, which handles each client's requests in order.
pub(super) struct Nginx {
    pub(super) process: Process,
    /// Where the block's servers listen.
    pub(super) address: SocketAddr,
    /// A further server, with the admin API.
    pub(super) admin: SocketAddr,
    pub(super) dir: Scratch,
}

impl Nginx {
    pub(super) fn start(block: &str, upstream: SocketAddr) -> Nginx {
        Self::start_in(Scratch::new(), block, upstream)
    }

    /// Runs a whole file, a `stream` block or the content of `http`, with the files in `dir`.
    pub(super) fn start_in(dir: Scratch, block: &str, upstream: SocketAddr) -> Nginx {
        let programs = Programs::find().unwrap();
        let [address, admin] = [(); 2].map(|()| reserve().unwrap());
        let lines = block.lines().filter(|line| !line.starts_with("pid "));
        let lines = lines.map(|line| with_content(line, upstream));
        let mut text = Vec::from_iter(lines).join("\n");
        for port in [80, 5432, 8000, 8001, 8002] {
            text = text.replace(&format!("listen {port};"), "");
        }
        let text = text.replace("/var/log/nginx/", "");
        let text = text.replace("server {", &format!("server {{ listen {address};"));
        let text = match text.split(' ').next() {
            Some("load_module") => text,
            Some("stream") => {
                let stream = load_stream(&programs.nginx);
                format!("load_module {MODULE}; {stream} events {{}} {text} http {{}}")
            }
            _ => format!("load_module {MODULE}; events {{}} http {{ {text}\n}}"),
        };
        let own = format!(
            "http {{ {TEMP_PATHS} keepalive_requests 100000; access_log access.log;
             server {{ listen {admin}; {ADMIN_LOCATION} }}"
        );
        let text = text
            .replacen("http {", &own, 1)
            .replace(MODULE, programs.module.to_str().unwrap())
            .replace("events {}", "events {} daemon off; pid nginx.pid;");
        dir.file("nginx.conf", &text);
        let mut command = without_settings(programs.nginx);
        // Kubernetes discovery must not find the cluster of whoever runs the tests.
        command.env_remove("KUBERNETES_SERVICE_HOST");
        command.env("KUBECONFIG", dir.0.join("no-kubeconfig"));
        let process = block_on(launch(command, &dir.0, 1)).unwrap();
        Nginx {
            process,
            address,
            admin,
            dir,
        }
    }

    pub(super) fn adapter(&self) -> Adapter {
        Adapter {
            listener: self.address,
            admin: self.admin,
            admin_path: NGINX_ADMIN,
        }
    }
}

/// The directive that loads `stream`, unless this nginx has it built in.
fn load_stream(nginx: &Path) -> String {
    let version = Command::new(nginx).arg("-V").output().unwrap();
    let is_dynamic = String::from_utf8_lossy(&version.stderr).contains("--with-stream=dynamic");
    let module = nginx.with_file_name("../lib/nginx/modules/ngx_stream_module.so");
    String::from_iter(is_dynamic.then(|| format!("load_module {};", module.display())))
}

/// Has a line's location, or a server without locations, proxy to `upstream` unless it has content.
fn with_content(line: &str, upstream: SocketAddr) -> String {
    let pass = format!("proxy_pass http://{upstream};");
    let handlers = ["proxy_pass", "empty_gif", "gabion_status", "gabion_admin"];
    if handlers.iter().any(|handler| line.contains(handler)) {
        return line.replace("127.0.0.1:3000", &upstream.to_string());
    }
    if let Some((before, location)) = line.split_once("location ") {
        let location = location.replacen('{', &format!("{{ {pass}"), 1);
        return format!("{before}location {location}");
    }
    match line
        .strip_suffix('}')
        .filter(|_| line.starts_with("server {"))
    {
        Some(server) => format!("{server} location / {{ {pass} }} }}"),
        None => line.to_owned(),
    }
}
