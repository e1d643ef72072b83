//! One real request, from its client to the backend and back.

use std::io::{ErrorKind, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

use gabion_testkit::raw::{Connection, Response};
use gabion_testkit::wait::PATIENCE;
use serde_json::{Value, json};

use super::fleet::Fleet;
use super::policy::{EDGE, SITE};
use super::scenario::{DENIED_LATER, Location, Member, Port, Request, UNANSWERED};

pub(super) struct Call {
    id: u64,
    pub(super) request: Request,
    pub(super) sent: Instant,
    client: TcpStream,
    /// The backend's side, once it has the request.
    server: Option<TcpStream>,
    /// What a JSON caller must release.
    slot: Option<String>,
}

/// What has become of a request.
#[derive(Debug)]
pub(super) enum Seen {
    Admitted,
    Refused(Response),
}

fn method(request: &Request) -> &'static str {
    match request.client.is_post {
        true => "POST",
        false => "GET",
    }
}

/// The attributes that a proxy would send for a request.
pub(super) fn entries(request: &Request) -> Vec<(&'static str, String)> {
    let mut entries = Vec::from_iter(request.client.user.clone().map(|user| ("user", user)));
    if !request.is_for_site {
        entries.extend([
            ("method", method(request).into()),
            ("path", request.path()),
            ("peer", "127.0.0.1".into()),
            ("forwarded", request.client.address.clone()),
        ]);
    }
    entries
}

fn descriptor(entries: &[(&str, String)], hits: Option<u64>) -> Value {
    let entries = entries.iter();
    let entries = Value::from_iter(entries.map(|(key, value)| json!({"key": key, "value": value})));
    match hits {
        Some(hits) => json!({"entries": entries, "hitsAddend": hits}),
        None => json!({"entries": entries}),
    }
}

fn json_call(domain: &str, descriptors: &[Value]) -> String {
    let body = json!({"domain": domain, "descriptors": descriptors}).to_string();
    let length = body.len();
    format!("POST /json HTTP/1.1\r\nhost: site\r\ncontent-length: {length}\r\n\r\n{body}")
}

fn post(to: SocketAddr, call: &str) -> Result<Response, String> {
    let response = Connection::to(to).and_then(|mut connection| {
        connection.send_raw(call)?;
        connection.receive()
    });
    response.map_err(|error| format!("POST /json: {error}"))
}

/// Whether a gabiond admits one hit of a key of the rule `probe`.
pub(super) fn probe(to: SocketAddr, user: &str) -> Result<bool, String> {
    let call = json_call("probe", &[descriptor(&[("user", user.into())], None)]);
    Ok(post(to, &call)?.status == 200)
}

fn domain(request: &Request) -> &'static str {
    match request.is_for_site {
        true => SITE,
        false => EDGE,
    }
}

fn text(id: u64, request: &Request) -> String {
    let address = &request.client.address;
    let method = method(request);
    let path = request.path();
    let mut head = match request.port {
        Some(Port::Json) => {
            let mut first = descriptor(&entries(request), Some(request.hits));
            if request.has_numeric_user {
                let user = &mut first["entries"][0]["value"];
                *user = user.as_str().unwrap().parse::<u64>().unwrap().into();
            }
            let mut all = Vec::from_iter((0..request.items()).map(|_| first.clone()));
            if request.promises_status {
                all.push(descriptor(&[("gabion_will_report", "status".into())], None));
            }
            return json_call(domain(request), &all);
        }
        Some(Port::ForwardAuth) => format!(
            "GET / HTTP/1.1\r\nx-forwarded-for: {address}, 127.0.0.1\r\n\
             x-forwarded-method: {method}\r\nx-forwarded-uri: {path}\r\n"
        ),
        _ => format!("{method} {path} HTTP/1.1\r\nx-forwarded-for: {address}\r\n"),
    };
    if let Some(user) = &request.client.user {
        head += &format!("x-user: {user}\r\n");
    }
    if request.is_for_site {
        head += "x-site: 1\r\n";
    }
    let hits = request.hits;
    head + &format!("host: site\r\nx-id: {id}\r\nx-hits: {hits}\r\ncontent-length: 0\r\n\r\n")
}

impl Call {
    pub(super) fn send(id: u64, request: &Request, fleet: &Fleet) -> Result<Call, String> {
        let sent = Instant::now();
        let mut client = TcpStream::connect(fleet.address(request)).map_err(|e| e.to_string())?;
        let written = client.write_all(text(id, request).as_bytes());
        written.map_err(|error| error.to_string())?;
        Ok(Call {
            id,
            request: request.clone(),
            sent,
            client,
            server: None,
            slot: None,
        })
    }

    /// A connection that breaks reads as status 0.
    fn receive(&self) -> Response {
        let connection = self.client.try_clone().and_then(Connection::over_tcp);
        let response = connection.and_then(|mut connection| connection.receive());
        response.unwrap_or_default()
    }

    /// `None` while neither the backend nor the client has anything.
    pub(super) fn poll(&mut self, fleet: &Fleet) -> Option<Seen> {
        self.server = fleet.backend.take(self.id);
        if self.server.is_some() {
            return Some(Seen::Admitted);
        }
        self.client.set_nonblocking(true).unwrap();
        let peeked = self.client.peek(&mut [0]);
        self.client.set_nonblocking(false).unwrap();
        if peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            return None;
        }
        let response = self.receive();
        let is_verdict = matches!(self.request.port, Some(Port::Json | Port::ForwardAuth));
        if !is_verdict || response.status != 200 {
            return Some(Seen::Refused(response));
        }
        let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
        self.slot = body["dynamicMetadata"]["slot"].as_str().map(String::from);
        Some(Seen::Admitted)
    }

    /// The descriptors that release a slot.
    fn release(&self, slot: &str, status: &(&str, String), cost: Option<u64>) -> Vec<Value> {
        let request = &self.request;
        let slot = ("gabion_slot", slot.to_owned());
        let with_cost = |cost: Option<u64>| {
            let mut own = vec![slot.clone(), status.clone()];
            // A rule that matches whole descriptors is named only by its key alone.
            if request.is_for_site && request.repeats.is_some() {
                return own;
            }
            own.push(("method", method(request).into()));
            own.push(("path", request.path()));
            own.extend(cost.map(|cost| ("used", cost.to_string())));
            own
        };
        if request.repeats.is_none() {
            // A slot can also come in a descriptor without other entries.
            let alone = descriptor(std::slice::from_ref(&slot), cost);
            return vec![descriptor(&with_cost(cost), None), alone];
        }
        let mut keys = entries(request);
        keys.retain(|(name, _)| !["method", "path"].contains(name));
        let costs = (0..request.items()).map(|item| cost.map(|cost| cost + item));
        Vec::from_iter(
            costs.map(|cost| descriptor(&[with_cost(cost), keys.clone()].concat(), cost)),
        )
    }

    /// The call with which a service releases its slot and reports its status.
    fn report(&self, to: SocketAddr, status: u16, cost: Option<u64>) -> Result<(), String> {
        let status = ("status", status.to_string());
        let mut descriptors = Vec::new();
        if let Some(slot) = &self.slot {
            descriptors = self.release(slot, &status, cost);
        }
        if !self.request.is_for_site {
            let entries = [entries(&self.request), vec![status]].concat();
            let item = |_| descriptor(&entries, Some(self.request.hits));
            descriptors.extend((0..self.request.items()).map(item));
        }
        if descriptors.is_empty() {
            return Ok(());
        }
        match post(to, &json_call(domain(&self.request), &descriptors))? {
            Response { status: 200, .. } => Ok(()),
            response => Err(format!("the call at its end gets {response:?}")),
        }
    }

    /// Closes the client's connection, and waits until the proxy has closed the backend's.
    pub(super) fn hang_up(self) -> Result<(), String> {
        drop(self.client);
        let Some(mut server) = self.server else {
            return Ok(());
        };
        server.set_read_timeout(Some(PATIENCE)).unwrap();
        match std::io::copy(&mut server, &mut std::io::sink()) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err("it stays open".into()),
            _ => Ok(()),
        }
    }

    /// What the backend sends for the client to get `status`.
    fn answer(&self, status: u16, cost: Option<u64>) -> String {
        let cost = String::from_iter(cost.map(|cost| format!("x-cost: {cost}\r\n")));
        let (status, redirect) = match (self.request.location, status) {
            (Location::Accel, 200) => (200, "x-accel-redirect: /stored\r\n"),
            (Location::Accel, DENIED_LATER) => (200, "x-accel-redirect: /closed\r\n"),
            _ => (status, ""),
        };
        format!(
            "HTTP/1.1 {status} Status\r\n{cost}{redirect}connection: close\r\n\
             content-length: 2\r\n\r\nok"
        )
    }

    /// Ends an admitted request. Without a status, its client hangs up.
    pub(super) fn end(
        mut self,
        status: Option<u16>,
        cost: Option<u64>,
        at: Option<Member>,
        fleet: &Fleet,
    ) -> Result<(), String> {
        if self.request.port == Some(Port::Json) {
            let to = fleet.nodes[&at.unwrap_or(self.request.at)].json;
            return self.report(to, status.unwrap_or(499), cost);
        }
        let Some(status) = status else {
            return self.hang_up();
        };
        let mut server = self.server.take().unwrap();
        if status != UNANSWERED {
            let written = server.write_all(self.answer(status, cost).as_bytes());
            written.map_err(|error| format!("the backend cannot answer: {error}"))?;
        }
        drop(server);
        match self.receive() {
            response if response.status == status => Ok(()),
            // Envoy has a status of its own for that.
            Response { status: 503, .. } if status == UNANSWERED => Ok(()),
            response => Err(format!("the backend's {status} arrives as {response:?}")),
        }
    }
}
