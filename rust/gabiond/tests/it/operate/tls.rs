//! TLS: client and server verification, and certificate rotation in a running process.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::SystemTime;

use crate::adapter::transport::{is_closed, mute};
use crate::common::*;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

const RULES: &str = "limits:\n- {name: ip, domain: edge, rate: 99r/h, descriptors: [{key: ip}]}\n";

/// A certificate authority.
struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn pem(&self) -> String {
        self.0.pem()
    }

    /// A certificate for `localhost` and its key, in PEM.
    fn sign(&self) -> (String, String) {
        self.sign_until(86_400 * 365)
    }

    fn sign_until(&self, seconds_from_now: i64) -> (String, String) {
        self.sign_name("localhost", seconds_from_now)
    }

    fn sign_name(&self, name: &str, seconds_from_now: i64) -> (String, String) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        let now = i64::try_from(now.as_secs()).unwrap();
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        params.not_after =
            epoch + std::time::Duration::from_secs(u64::try_from(now + seconds_from_now).unwrap());
        let key = KeyPair::generate().unwrap();
        let signed = params.signed_by(&key, &self.0).unwrap();
        (signed.pem(), key.serialize_pem())
    }
}

/// A member's certificate files, behind a symlink as in a mounted Secret.
struct Files {
    scratch: Scratch,
    generation: u32,
}

impl Files {
    fn new(pair: &(String, String)) -> Self {
        let mut files = Self {
            scratch: Scratch::new(),
            generation: 0,
        };
        files.renew(pair);
        files
    }

    /// Atomically replaces the certificate and key.
    fn renew(&mut self, (certificate, key): &(String, String)) {
        self.generation += 1;
        let files = [("tls.crt", &**certificate), ("tls.key", key)];
        remount(&self.scratch, &files, &self.generation.to_string());
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.0.join("..data").join(name)
    }

    /// The configuration section that names these files.
    fn section(&self, name: &str, more: &str) -> String {
        let certificate = self.path("tls.crt");
        let key = self.path("tls.key");
        let certificate = text(&certificate);
        let key = text(&key);
        format!("{name}: {{cert_file: '{certificate}', key_file: '{key}'{more}}}\n")
    }

    fn member(&self, more: &str) -> Member {
        Member::start(&format!("{}{RULES}", self.section("tls", more)))
    }
}

async fn connect(
    member: &Member,
    authority: &Authority,
    identity: Option<&(String, String)>,
) -> Result<RateLimitServiceClient<Channel>, tonic::transport::Error> {
    let mut tls = ClientTlsConfig::new()
        .domain_name("localhost")
        .ca_certificate(Certificate::from_pem(authority.pem()));
    if let Some((certificate, key)) = identity {
        tls = tls.identity(Identity::from_pem(certificate, key));
    }
    let endpoint = Endpoint::new(format!("https://{}", member.envoy)).unwrap();
    let channel = endpoint.tls_config(tls).unwrap().connect().await?;
    Ok(RateLimitServiceClient::new(channel))
}

async fn evaluate(client: &mut RateLimitServiceClient<Channel>) -> Result<Code, tonic::Status> {
    let answer = client.should_rate_limit(call("edge ip=a"));
    Ok(answer.await?.into_inner().overall_code())
}

/// Whether a client that trusts `authority` and presents `identity` gets a response.
async fn is_served(
    member: &Member,
    authority: &Authority,
    identity: Option<&(String, String)>,
) -> bool {
    // With TLS 1.3, a client learns of its rejection only when it reads the first response.
    match connect(member, authority, identity).await {
        Ok(mut client) => evaluate(&mut client).await.is_ok(),
        Err(_) => false,
    }
}

fn count(member: &Member, path: &str) -> u64 {
    member.snapshot()["ports"]["envoy"]
        .pointer(path)
        .unwrap()
        .as_u64()
        .unwrap()
}

#[tokio::test]
async fn plain_clients_and_those_that_trust_another_are_refused() {
    let authority = Authority::new();
    let untrusted = Authority::new();
    let files = Files::new(&authority.sign());
    let member = files.member("");
    assert!(is_served(&member, &authority, None).await);
    assert!(!is_served(&member, &untrusted, None).await);
    let plain = Endpoint::new(format!("http://{}", member.envoy)).unwrap();
    let refused = match plain.connect().await {
        Ok(channel) => evaluate(&mut RateLimitServiceClient::new(channel))
            .await
            .is_err(),
        Err(_) => true,
    };
    assert!(refused);
    until("both failures are counted and logged", || {
        let logged = member.log().contains("a TLS handshake with 127.0.0.1:");
        (logged && count(&member, "/handshakes_failed") >= 2).then_some(())
    });
    assert!(is_served(&member, &authority, None).await);
}

#[tokio::test]
async fn with_a_client_authority_only_its_clients_are_served() {
    let authority = Authority::new();
    let clients = Authority::new();
    let untrusted = Authority::new();
    let files = Files::new(&authority.sign());
    let ca = files.scratch.file("clients.pem", &clients.pem());
    let member = files.member(&format!(", client_ca_file: '{}'", text(&ca)));
    assert!(is_served(&member, &authority, Some(&clients.sign())).await);
    assert!(!is_served(&member, &authority, None).await);
    assert!(!is_served(&member, &authority, Some(&untrusted.sign())).await);
    assert!(!is_served(&member, &authority, Some(&clients.sign_until(-60))).await);
}

#[tokio::test]
async fn the_drop_in_demands_the_clients_name_even_if_it_is_a_wildcard() {
    const GATEWAY: &str = "*.envoy-gateway-system";
    let authority = Authority::new();
    let (certificate, key) = authority.sign();
    for (wanted, accepted, refused) in [
        ("envoy.test", "envoy.test", ["other.test", GATEWAY]),
        (GATEWAY, GATEWAY, ["envoy.envoy-gateway-system", "*.other"]),
        (
            GATEWAY,
            "*.Envoy-Gateway-System",
            ["envoy-gateway-system", "localhost"],
        ),
    ] {
        let scratch = directory(&[
            ("crt", &certificate),
            ("key", &key),
            ("ca", &authority.pem()),
        ]);
        let variables = format!(
            "GRPC_HOST=127.0.0.1 GRPC_SERVER_USE_TLS=true GRPC_SERVER_TLS_CERT=crt \
             GRPC_SERVER_TLS_KEY=key GRPC_CLIENT_TLS_CACERT=ca GRPC_CLIENT_TLS_SAN={wanted}"
        );
        let command =
            crate::migrate::ratelimit_environment::command(&scratch, "ratelimit", &variables);
        let member = Member::spawn(command, scratch);
        let client = authority.sign_name(accepted, 3_600);
        assert!(
            is_served(&member, &authority, Some(&client)).await,
            "{accepted}"
        );
        for name in refused {
            let client = authority.sign_name(name, 3_600);
            assert!(
                !is_served(&member, &authority, Some(&client)).await,
                "{name}"
            );
        }
    }
}

#[tokio::test]
async fn new_certificates_are_loaded_without_a_restart_and_bad_ones_are_not() {
    let old = Authority::new();
    let new = Authority::new();
    let mut files = Files::new(&old.sign());
    let member = files.member("");
    let mut open = connect(&member, &old, None).await.unwrap();
    assert_eq!(evaluate(&mut open).await.unwrap(), Code::Ok);
    files.renew(&new.sign());
    wait_for("they are loaded", || count(&member, "/tls/reloads") == 1);
    assert!(is_served(&member, &new, None).await);
    assert!(!is_served(&member, &old, None).await);
    assert_eq!(
        evaluate(&mut open).await.unwrap(),
        Code::Ok,
        "an open connection goes on"
    );
    // The key of another certificate.
    files.renew(&(new.sign().0, new.sign().1));
    wait_for("they are refused", || count(&member, "/tls/refusals") == 1);
    let log = member.log();
    log.assert_contains("it is not the key of the certificate in");
    log.assert_contains("The earlier certificates stay active");
    assert!(is_served(&member, &new, None).await);
    // Write in place, key first. The mismatched state is rejected, and the final one is loaded.
    let (certificate, key) = old.sign();
    std::fs::write(files.path("tls.key"), key).unwrap();
    std::fs::write(files.path("tls.crt"), certificate).unwrap();
    wait_for("they are loaded", || count(&member, "/tls/reloads") == 2);
    assert!(is_served(&member, &old, None).await);
    assert_eq!(evaluate(&mut open).await.unwrap(), Code::Ok);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_handshake_blocks_no_other_client_and_times_out() {
    let authority = Authority::new();
    let files = Files::new(&authority.sign());
    let start = |timeout: &str| {
        let server = format!("server: {{handshake_timeout: {timeout}}}\n");
        Member::start(&format!("{}{server}{RULES}", files.section("tls", "")))
    };
    let silent =
        |member: &Member| [&b""[..], b"\x16\x03\x01\x02\x00\x01"].map(|b| mute(member.envoy, b));
    let member = start("10m");
    let _held = silent(&member);
    assert!(is_served(&member, &authority, None).await);
    assert_eq!(count(&member, "/closed_silent"), 0);
    let member = start("3s");
    silent(&member).into_iter().for_each(is_closed);
    assert_eq!(count(&member, "/closed_silent"), 2);
}

#[test]
fn certificate_expiry_is_logged_in_advance() {
    let authority = Authority::new();
    for (seconds, words) in [
        (
            3 * 86_400 + 5_400,
            "tls: a certificate expires in 3 days and 1 hours; renew it",
        ),
        (-60, "tls: a certificate has expired"),
    ] {
        let files = Files::new(&authority.sign_until(seconds));
        let member = files.member("");
        until(words, || member.log().contains(words).then_some(()));
        assert!(count(&member, "/tls/expires_unix_s") > 1_000_000_000);
    }
    let files = Files::new(&authority.sign());
    let member = files.member("");
    assert!(!member.log().contains("expire"), "{}", member.log());
}

/// `GET path` over TLS.
fn get(addr: SocketAddr, authority: &Authority, path: &str) -> std::io::Result<String> {
    use tokio_rustls::rustls::{self, ClientConfig, ClientConnection, RootCertStore, pki_types};
    let mut roots = RootCertStore::empty();
    roots.add(authority.0.der().clone()).unwrap();
    #[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
    let provider = std::sync::Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = pki_types::ServerName::try_from("localhost").unwrap();
    let connection = ClientConnection::new(std::sync::Arc::new(config), name).unwrap();
    let socket = TcpStream::connect(addr)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    let stream = rustls::StreamOwned::new(connection, socket);
    let response = gabion_testkit::raw::Connection::over(stream).get(path)?;
    assert_eq!(response.status, 200);
    Ok(response.body)
}

#[test]
fn the_admin_port_has_certificates_of_its_own() {
    let authority = Authority::new();
    let files = Files::new(&authority.sign());
    let member = Member::start(&format!("{}{RULES}", files.section("admin_tls", "")));
    assert_eq!(get(member.admin, &authority, "/readyz").unwrap(), "ready\n");
    let only_13 = files.section("admin_tls", ", min_version: 1.3");
    let member = Member::start(&format!("{only_13}{RULES}"));
    assert!(
        get(member.admin, &authority, "/readyz").is_err(),
        "TLS 1.2 is refused"
    );
}

#[test]
fn the_command_line_reaches_an_admin_port_with_mutual_tls() {
    let authority = Authority::new();
    let files = Files::new(&authority.sign());
    let ca = files.scratch.file("ca.crt", &authority.pem());
    let section = files.section("admin_tls", &format!(", client_ca_file: '{}'", text(&ca)));
    let member = Member::start(&format!("{section}{RULES}"));
    let cert = files.path("tls.crt");
    let key = files.path("tls.key");
    let url = format!("https://{}", member.admin);
    let options = [
        &["explain", "edge", "a=b", "--member", &url][..],
        &["--ca-file", text(&ca)],
        &["--server-name", "localhost"],
        &["--cert-file", text(&cert), "--key-file", text(&key)],
    ];
    for (count, error) in [
        (1, "UnknownIssuer"),
        (2, "not valid for"),
        (3, "no response"),
    ] {
        let output = failure(&options[..count].concat());
        assert!(output.contains(error), "{output}");
    }
    stdout(&options.concat()).assert_contains("answer: OK");
}

#[test]
fn the_json_port_has_certificates_of_its_own() {
    let authority = Authority::new();
    let files = Files::new(&authority.sign());
    let tls = files.section("json_tls", "");
    let member = Member::start(&format!("{tls}json_bind: 127.0.0.1:0\n{RULES}"));
    let json = member.ports.get("json").unwrap();
    assert_eq!(get(json, &authority, "/healthcheck").unwrap(), "OK");
    let output = check(&format!("{tls}{RULES}")).unwrap_err();
    output.assert_contains("json_tls: it requires json_bind");
}

#[test]
fn the_forward_auth_port_has_certificates_of_its_own() {
    let authority = Authority::new();
    let files = Files::new(&authority.sign());
    let tls = files.section("forward_auth_tls", "");
    let member = Member::start(&format!(
        "{tls}{}{RULES}",
        crate::adapter::forward_auth::LISTEN
    ));
    let port = member.ports.get("forward_auth").unwrap();
    assert_eq!(get(port, &authority, "/healthcheck").unwrap(), "OK");
    let output = check(&format!("{tls}{RULES}")).unwrap_err();
    output.assert_contains("forward_auth_tls: it requires forward_auth_bind");
}

#[test]
fn certificates_that_cannot_be_used_are_found_before_the_start() {
    let authority = Authority::new();
    let mut files = Files::new(&authority.sign());
    let (certificate, key) = authority.sign();
    for (pair, place, word) in [
        (
            (certificate.clone(), authority.sign().1),
            "tls.key_file",
            "it is not the key of",
        ),
        (
            ("hello".to_owned(), key.clone()),
            "tls.cert_file",
            "no certificate found",
        ),
        (
            (certificate.clone(), certificate),
            "tls.key_file",
            "no private key found",
        ),
    ] {
        files.renew(&pair);
        let config = format!("{PORTS}{}{RULES}", files.section("tls", ""));
        let file = files.scratch.file("g.yaml", &config);
        for arguments in [&["check", text(&file)][..], &[text(&file)]] {
            let output = failure(arguments);
            assert!(output.contains(place) && output.contains(word), "{output}");
            assert!(output.contains("g.yaml:3:"), "{output}");
            assert!(!output.contains("PRIVATE"), "{output}");
        }
    }
}
