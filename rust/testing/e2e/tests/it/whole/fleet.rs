//! One cluster of nginx, two gabiond behind Envoy, the Envoy module and the layer.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use gabion::{Cluster, Limiter, RateLimitLayer};
use gabion_envoy_e2e::doors::wire;
use gabion_testkit::envoy_config::ANY_PORT;
use gabion_testkit::member::{Member, free_udp_ports, module_text};
use gabion_testkit::process::without_settings;
use gabion_testkit::wait::{PATIENCE, block_on};
use gabion_testkit::{Scratch, port};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::backend::Backend;
use super::config::{OF_STREAM, TIMEOUTS, limits, with_module, with_service};
use super::ideal::Adapter;
use super::nginx::Nginx;
use crate::module::proxy::Proxy;

/// A gabiond that keeps its ports over restarts.
pub(super) struct Service {
    pub(super) member: Member,
    pub(super) json: SocketAddr,
    forward_auth: SocketAddr,
    settings: String,
    folder: Scratch,
    version: usize,
}

impl Service {
    fn start(own: SocketAddr, peers: &[SocketAddr]) -> Self {
        let [grpc, json, forward_auth] = [(); 3].map(|()| port::reserve().unwrap());
        let settings = format!(
            "envoy_bind: {grpc}\nadmin_bind: 127.0.0.1:0\njson_bind: {json}\n\
             forward_auth_bind: {forward_auth}\ndrain_timeout: 2m\n{TIMEOUTS}\
             forward_auth: {{trusted_proxies: [127.0.0.1], domain: edge, \
             headers: {{user: x-user}}}}\n\
             gossip: {{bind: {own}}}\ndiscovery: {{static: {}}}\n",
            json!(peers)
        );
        let folder = Scratch::new();
        folder.file(
            "gabiond.yaml",
            &format!("{settings}{}{OF_STREAM}", limits(0)),
        );
        Service {
            member: Self::launch(&folder),
            json,
            forward_auth,
            settings,
            folder,
            version: 0,
        }
    }

    fn launch(folder: &Scratch) -> Member {
        let mut command = without_settings(gabion_envoy_e2e::gabiond().unwrap());
        command.arg(folder.0.join("gabiond.yaml"));
        block_on(Member::launch("gabiond", command, &folder.0)).unwrap()
    }

    /// Starts a reload that moves the counters, and does not wait for it.
    pub(super) fn reload(&mut self) {
        self.version += 1;
        let text = format!("{}{}{OF_STREAM}", self.settings, limits(self.version));
        self.folder.replace("gabiond.yaml", &text);
        self.member.process.hang_up();
    }

    pub(super) fn restart(&mut self) {
        self.member.process.terminate();
        assert!(self.member.process.wait().success());
        print!("{}", self.member.process.log());
        self.member = Self::launch(&self.folder);
        block_on(self.member.wait_ready()).unwrap();
    }
}

/// The library's member: an axum service whose handler calls the backend.
pub(super) struct Layer {
    limiter: Limiter,
    address: SocketAddr,
    version: usize,
    _runtime: Runtime,
}

impl Layer {
    /// A limiter has one domain, so it does not count stream sessions.
    fn start(own: SocketAddr, peers: &[SocketAddr], upstream: SocketAddr) -> Self {
        let mut cluster = Cluster::new(own);
        cluster.peers.listed =
            Vec::from_iter(peers.iter().map(|peer| peer.to_string().parse().unwrap()));
        let builder = Limiter::builder(limits(0)).cluster(cluster);
        let limiter = builder
            .exact_timeout(Duration::from_millis(50), PATIENCE)
            .build()
            .unwrap();
        let layer = RateLimitLayer::new(limiter.clone(), |request| {
            let user = request.headers.get("x-user");
            user.map(|user| ("user", user.as_bytes().to_vec()))
        });
        let app = Router::new().fallback(move |request| forward(request, upstream));
        let app = app
            .layer(layer)
            .nest_service("/admin", limiter.admin().with_token(None));
        let runtime = Runtime::new().unwrap();
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind(ANY_PORT))
            .unwrap();
        let address = listener.local_addr().unwrap();
        runtime.spawn(async move { axum::serve(listener, app).await });
        Layer {
            limiter,
            address,
            version: 0,
            _runtime: runtime,
        }
    }

    pub(super) fn reload(&mut self) {
        self.version += 1;
        self.limiter.reload(limits(self.version)).unwrap();
    }
}

pub(crate) async fn forward(request: axum::extract::Request, upstream: SocketAddr) -> Response {
    let stream = TokioIo::new(tokio::net::TcpStream::connect(upstream).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    match sender.send_request(request).await {
        Ok(response) => response.map(Body::new),
        Err(_) => StatusCode::BAD_GATEWAY.into_response(),
    }
}

pub(super) struct Fleet {
    pub(super) backend: Backend,
    pub(super) nginx: Nginx,
    pub(super) services: [Service; 2],
    pub(super) module: Proxy,
    pub(super) layer: Layer,
    front: Proxy,
    module_admin: SocketAddr,
}

impl Fleet {
    pub(super) fn start() -> Self {
        let backend = Backend::start();
        let upstreams = [backend.address, port::reserve().unwrap()];
        let gossip = free_udp_ports(5).unwrap();
        let services = [1, 2].map(|at| Service::start(gossip[at], &gossip));
        let module_admin = port::reserve().unwrap();
        let module = module_text(
            &format!("{}{OF_STREAM}", limits(0)),
            module_admin,
            3,
            &gossip,
        );
        let grpc = services.each_ref().map(|service| service.member.envoy);
        Fleet {
            nginx: Nginx::start(&gossip, upstreams),
            layer: Layer::start(gossip[4], &gossip, backend.address),
            module: Proxy::start(&with_module(&module, upstreams)),
            front: Proxy::start(&with_service(grpc, upstreams)),
            backend,
            services,
            module_admin,
        }
    }

    pub(super) fn address(&self, adapter: Adapter) -> SocketAddr {
        match adapter {
            Adapter::Nginx => self.nginx.http,
            Adapter::Stream => self.nginx.stream,
            Adapter::Module => self.module.envoy.listener,
            Adapter::Service => self.front.envoy.listener,
            Adapter::ForwardAuth => self.services[0].forward_auth,
            Adapter::Layer => self.layer.address,
        }
    }

    /// Each member's name, and the address and prefix of its admin API.
    pub(super) fn admins(&self) -> [(&'static str, SocketAddr, &'static str); 5] {
        [
            ("nginx", self.nginx.http, "/admin"),
            ("gabiond 0", self.services[0].member.admin, ""),
            ("gabiond 1", self.services[1].member.admin, ""),
            ("module", self.module_admin, ""),
            ("layer", self.layer.address, "/admin"),
        ]
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}\n{}", self.nginx.logs(), self.module.envoy.process.log());
            self.services
                .iter()
                .for_each(|each| println!("{}", each.member.process.log()));
        }
    }
}

/// Null if the member does not answer.
pub(super) fn admin_json(address: SocketAddr, target: &str) -> Value {
    let answer = wire::ask(address, &format!("GET {target}"), &[]).ok();
    let json = answer.and_then(|answer| serde_json::from_str(&answer.body).ok());
    json.unwrap_or_default()
}
