//! Peer discovery through Kubernetes EndpointSlices, against a mock API server.

use crate::common::*;
use gabion_testkit::kubernetes::ApiServer;

const RULES: &str = "limits:\n- {name: a, domain: d, rate: 3r/h, descriptors: [{key: k}]}\n";

fn start(kubeconfig: &str, discovery: &str) -> Member {
    let config = format!("{PORTS}{GOSSIP}discovery: {{{discovery}}}\n{RULES}");
    let environment = [("KUBECONFIG", kubeconfig), ("POD_NAMESPACE", "")];
    Member::start_with(&config, &environment)
}

#[test]
fn members_find_each_other_by_endpoint_slices_and_report_the_source() {
    let server = ApiServer::start(|stream| stream);
    let scratch = Scratch::new();
    let config = format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters: [{{name: c, cluster: \
         {{server: \"http://{}\"}}}}]\nusers: [{{name: u, user: {{token: pod}}}}]\ncontexts: \
         [{{name: c, context: {{cluster: c, user: u, namespace: here}}}}]\n",
        server.address
    );
    let config = scratch.file("kubeconfig", &config);
    let config = text(&config);
    let one = start(config, "service_allow: [edge]");
    let two = start(config, "kubernetes: true");
    let ends = [one.gossip.unwrap(), two.gossip.unwrap()];
    server.endpoints(&ends);
    for member in [&one, &two] {
        until("they have met", || {
            let gossip = member.snapshot()["gossip"].clone();
            let met = gossip["peers"][0]["hears_us"] == true && gossip["discovered_peers"] == 1;
            met.then_some(())
        });
        let source = &member.snapshot()["gossip"]["discovery"][0];
        assert_eq!(source["source"], "kubernetes");
        assert!(source["age_s"].as_f64().unwrap() >= 0.0, "{source}");
        let metrics = http_get(member.admin, "/metrics").1;
        let line = r#"gabion_discovery_peers{source="kubernetes"}"#;
        assert!(metrics.contains(line), "{metrics}");
        metrics.assert_contains("gabion_discovery_age_seconds{");
    }
    // A member that leaves the slices stops being a peer.
    server.endpoints(&[ends[0], ends[0]]);
    until("the other is gone", || {
        let gone = one.snapshot()["gossip"]["discovered_peers"] == 0;
        gone.then_some(())
    });
}

#[test]
fn without_an_api_server_a_member_serves_and_reports_the_error() {
    let member = start(
        "/nowhere/kubeconfig",
        "namespace_allow: [here], service_allow: [edge]",
    );
    assert_eq!(member.get("/healthz").0, 200);
    until("it says so", || {
        let output = member.log();
        output
            .contains("kubeconfig /nowhere/kubeconfig: ")
            .then_some(())
    });
    let errors = until("it is counted", || {
        let source = member.snapshot()["gossip"]["discovery"][0].clone();
        source["errors"]["access"]
            .as_u64()
            .filter(|count| *count > 0)
    });
    assert!(errors < 100, "{errors}");
    let metrics = http_get(member.admin, "/metrics").1;
    let line = r#"gabion_discovery_errors_total{source="kubernetes",kind="access"}"#;
    assert!(metrics.contains(line), "{metrics}");
    assert_eq!(
        member.log().matches("kubeconfig /nowhere").count(),
        1,
        "throttled"
    );
}
