//! `gabiond init`: writes a first configuration.
//!
//! The Python and Node packages rely on its addresses, its domain and its two rules.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;

const CONFIGURATION: &str = "\
# A gabiond configuration. gabiond reloads the rules when this file changes.

# json_bind has no password, so the listeners accept connections only from this machine.
json_bind: 127.0.0.1:8080   # Your service asks POST /check whether to serve a request.
admin_bind: 127.0.0.1:9090  # The admin API, and the console at /ui/.
envoy_bind: off             # The gRPC port for Envoy, such as 127.0.0.1:8081.

# Every answer has the x-ratelimit-* headers, not only a denial.
response_headers: always

# Each user gets 100 requests a minute, and each address 600. A call gives the attribute `user`,
# `address` or both.
limits:
- {name: per-user, by: user, rate: 100r/m}
- {name: per-address, by: address, rate: 600r/m}

# To share the limits with a second member, uncomment the lines below and copy this file.
# In the copy, change the three ports: 8080 to 8082, 9090 to 9092, and the gossip bind to 7947.
# On separate machines, use their private addresses, and sign the gossip: gabiond keygen --help
#gossip:
#  bind: 127.0.0.1:7946
#  cluster_id: api
#discovery:
#  static: [127.0.0.1:7946, 127.0.0.1:7947]
";

const CALL: &str = r#"{"attributes": {"user": "alice"}}"#;

#[derive(Debug, clap::Args)]
pub(super) struct Init {
    /// The file to write. It must not exist. `-` prints the configuration instead.
    #[arg(default_value = "gabiond.yaml")]
    file: PathBuf,
}

impl Init {
    pub(super) fn run(self) -> Result<String, String> {
        if self.file.as_os_str() == "-" {
            return Ok(CONFIGURATION.to_owned());
        }
        let name = self.file.display();
        if self.file.is_dir() {
            let inside = argument_for(&self.file.join("gabiond.yaml").to_string_lossy());
            return Err(format!(
                "{name} is a directory. Name a file in it, as in: gabiond init {inside}"
            ));
        }
        // `O_EXCL` also refuses a symbolic link, even if its target does not exist.
        let mut file = File::create_new(&self.file).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => format!(
                "{name} already exists, so nothing was written. Name a new file, as in: \
                 gabiond init other.yaml"
            ),
            _ => format!("{name}: the file cannot be created: {error}"),
        })?;
        if let Err(error) = file.write_all(CONFIGURATION.as_bytes()) {
            // A partial file would stop the next attempt.
            let _ = std::fs::remove_file(&self.file);
            return Err(format!("{name}: the file cannot be written: {error}"));
        }
        let argument = argument_for(&name.to_string());
        Ok(format!(
            "Wrote {name}. It allows 100 requests a minute for each user, and 600 for each \
             address.\n\n\
             1. Start gabiond:\n     gabiond {argument}\n\
             2. In another terminal, ask whether to serve a request (200 is yes, 429 is no):\n     \
             curl -i http://127.0.0.1:8080/check -d '{CALL}'\n\
             3. Print a link that opens the console:\n     gabiond console\n\
             4. Edit the rules, and check the file:\n     gabiond check {argument}\n"
        ))
    }
}

/// A path as it must be typed, so that neither the shell nor gabiond takes it for something else.
fn argument_for(path: &str) -> String {
    // A leading dash would be taken for an option, and a bare word may be a subcommand.
    let is_ambiguous = path.starts_with('-') || !path.contains(['.', '/']);
    let prefix = if is_ambiguous { "./" } else { "" };
    let is_plain = |c: char| c.is_alphanumeric() || "_-./".contains(c);
    if path.chars().all(is_plain) {
        return format!("{prefix}{path}");
    }
    format!("'{prefix}{}'", path.replace('\'', r"'\''"))
}
