//! systemd notifications from a running process.

use std::os::unix::net::UnixDatagram;

use crate::common::*;

#[test]
fn systemd_is_notified_of_readiness_reloads_liveness_and_shutdown() {
    let scratch = Scratch::new();
    let path = scratch.0.join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let receive = || {
        let mut bytes = [0; 512];
        let length = socket.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };
    // Watchdog pings can arrive between any two messages.
    let receive_until = |wanted: &str| loop {
        let output = receive();
        if output.starts_with(wanted) {
            return output;
        }
        assert_eq!(output, "WATCHDOG=1\n", "before {wanted}");
    };
    let mut member = Member::start_with(
        &format!("{PORTS}limits: []\n"),
        &[
            ("NOTIFY_SOCKET", path.to_str().unwrap()),
            ("WATCHDOG_USEC", "20000"),
        ],
    );
    receive_until("READY=1");
    receive_until("WATCHDOG=1");
    member.hang_up();
    let reloading = receive_until("RELOADING=1");
    assert!(reloading.contains("\nMONOTONIC_USEC="), "{reloading}");
    receive_until("READY=1");
    member.log_line("SIGHUP: the configuration was reloaded");
    member.terminate();
    receive_until("STOPPING=1");
    assert_eq!(member.wait().code(), Some(0));
}

#[tokio::test]
async fn systemd_and_grpc_health_report_ready_no_earlier_than_readyz() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let scratch = Scratch::new();
    let path = scratch.0.join("notify");
    let socket = tokio::net::UnixDatagram::bind(&path).unwrap();
    let silent_peer = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let config = format!(
        "{PORTS}limits: []\ngossip: {{bind: '127.0.0.1:0'}}\ndiscovery: {{static: ['{}']}}\n",
        silent_peer.local_addr().unwrap()
    );
    let member = &Member::start_with(&config, &[("NOTIFY_SOCKET", path.to_str().unwrap())]);
    assert_eq!(member.send("POST", "/reload", "").0, 200);
    let systemd = async {
        let mut message = [0; 7];
        socket.recv(&mut message).await.unwrap();
        assert_eq!((&message, member.get("/readyz").0), (b"READY=1", 200));
    };
    let health = |name: &'static str| async move {
        let mut client = HealthClient::new(member.channel().await);
        let request = HealthCheckRequest {
            service: name.into(),
        };
        let mut updates = client.watch(request.clone()).await.unwrap().into_inner();
        while updates.message().await.unwrap().unwrap().status() != ServingStatus::Serving {}
        assert_eq!(member.get("/readyz").0, 200, "{name}");
        let checked = client.check(request).await.unwrap();
        assert_eq!(checked.get_ref().status(), ServingStatus::Serving);
    };
    let service = health(gabion_server::protocol::SERVICE_NAME);
    let all = async { tokio::join!(systemd, service, health(""), health("ratelimit")) };
    tokio::time::timeout(PATIENCE, all).await.unwrap();
}
