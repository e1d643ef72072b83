//! One gabiond beside nginx, as a peer.

use gabion_testkit::http;
use gabion_testkit::member::launch;
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::wait::block_on;
use serde_json::{Value, json};

use crate::common::server::{Folder, program};
use crate::http::get_with;

pub(crate) struct Gabiond {
    process: Process,
    _folder: Folder,
    pub(crate) admin: u16,
    pub(crate) json: u16,
}

impl Gabiond {
    /// Starts one in the cluster `test`, with these limits, gossiping on `own` with `peer`.
    pub(crate) fn start(limits: &str, own: u16, peer: u16) -> Gabiond {
        let folder = Folder::new();
        let yaml = folder.write(
            "gabiond.yaml",
            &format!(
                "envoy_bind: 127.0.0.1:0\nadmin_bind: 127.0.0.1:0\njson_bind: 127.0.0.1:0\n\
                 limits:\n{limits}\
                 gossip: {{bind: '127.0.0.1:{own}', cluster_id: test}}\n\
                 discovery: {{static: ['127.0.0.1:{peer}']}}\n"
            ),
        );
        let mut command = without_settings(program("gabiond"));
        command.arg(yaml);
        let started = block_on(launch("gabiond", command, &folder.0.join("ports.json")));
        let (process, ports) = started.unwrap_or_else(|error| panic!("{error}"));
        let [admin, json] = ["admin", "json"].map(|name| ports.get(name).expect(name).port());
        Gabiond {
            process,
            _folder: folder,
            admin,
            json,
        }
    }

    /// Charges one hit in the domain `edge`; returns the HTTP status and the hits that remain.
    pub(crate) fn hit(&self, entries: &[(&str, &str)]) -> (u16, u64) {
        let entries = entries
            .iter()
            .map(|(key, value)| json!({"key": key, "value": value}));
        let descriptor = json!({"entries": entries.collect::<Value>()});
        let body = json!({"domain": "edge", "descriptors": [descriptor]}).to_string();
        let address = ([127, 0, 0, 1], self.json).into();
        let response = block_on(http::post(address, "/json", &body)).expect("a response");
        let answer: Value = serde_json::from_str(&response.body).expect("JSON");
        (
            response.status,
            answer["statuses"][0]["limitRemaining"]
                .as_u64()
                .unwrap_or(0),
        )
    }

    pub(crate) fn snapshot(&self) -> Value {
        let body = get_with(self.admin, "/snapshot", "").body;
        serde_json::from_str(&body).unwrap_or_default()
    }

    pub(crate) fn log(&self) -> String {
        self.process.log()
    }
}
