//! Connects the library's admin API to an nginx instance.
//!
//! Any worker can answer a read from shared memory. A write, such as a reset or a ban, must be
//! replicated, and only the leader can do that. So [`Site::write`] puts the request into the
//! [`Mailbox`] and polls for the answer, which the leader's [`Site::executor`] produces. Without a
//! driver, the worker applies the write itself.

pub(crate) mod explain;
pub(crate) mod key_text;
pub(crate) mod prometheus;
pub(crate) mod report;

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use gabion::deferrable::deferrable;
use gabion_admin::api as admin;
use gabion_admin::api::commands::{Controller, Store};
use gabion_admin::api::{Admin, Descriptor, KeyForm, Request, Response};
use gabion_admin::metrics::Scrape;
use gabion_driver::{DriverHandle, monotonic_now};
use gabion_observe::events::Events;
use gabion_observe::masking::has_credential_variable;
use gabion_rule::network::Network;
use gabion_rule::{ControlCommand, KeyHasher, RuleIdx};
use gabion_table::RawMem;
use serde_json::{Value, json};

use crate::admin::report::{Member, View};
use crate::config::catalog::{Bound, Catalog};
use crate::config::settings::Settings;
use crate::leader::mailbox::{Mailbox, Ticket};
use crate::leader::survey;
use crate::memory::commands;
use crate::memory::events::EVENTS;
use crate::memory::shared::Shared;
use crate::memory::zone::Zone;

/// One configuration, for use on any thread of a worker.
#[derive(Clone)]
pub(crate) struct Site {
    /// The settings.
    pub settings: Arc<Settings>,
    /// The rules.
    pub catalog: Arc<Catalog>,
    /// The counter tables, in the order of the catalog's zones; `None` for a zone without memory.
    pub zones: Vec<Option<Arc<Zone<RawMem>>>>,
    /// The hasher of keys; `None` without rules.
    pub hasher: Option<KeyHasher>,
    /// Instance-wide shared memory, if a location needs it.
    pub shared: Option<Arc<Shared>>,
    /// The version of nginx that the module was built for.
    pub built_for: &'static str,
}

type Work<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Polls without a waker, since the callers poll again on their own timers.
fn poll<T>(work: &mut Work<'_, T>) -> Poll<T> {
    work.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

/// Encodes a response for the mailbox. An oversized body is replaced; the status is kept.
fn message(response: &Response) -> String {
    let text = format!("[{},{}]", response.status, response.body);
    if text.len() > Mailbox::MESSAGE_BYTES {
        let body = json!({ "message": "the result is too long to show" });
        return json!([response.status, body]).to_string();
    }
    text
}

/// Whether a rule comes from `gabion_limit_req_zone` or `gabion_limit_conn_zone`, and its key has a
/// variable that is named like a credential. The entry of such a rule is always called `key`, so
/// its name alone would not get it masked.
pub(crate) fn has_secret_key(bound: &Bound) -> bool {
    let is_zone = matches!(&*bound.rule.domain, "limit_req" | "limit_conn");
    match &bound.bindings[..] {
        [only] if is_zone => has_credential_variable(&only.template),
        _ => false,
    }
}

impl Site {
    /// A view of its current state.
    pub(crate) fn view(&self) -> View<'_> {
        View {
            settings: &self.settings,
            catalog: &self.catalog,
            zones: self.zones.clone(),
            built_for: self.built_for,
            pid: std::process::id(),
            now_mono: monotonic_now(),
        }
    }

    pub(crate) fn member<'a>(&'a self, view: &'a View<'a>) -> Member<'a> {
        Member::new(view, self.hasher.as_ref(), self.shared.as_deref())
    }

    /// `None` when no worker runs a driver.
    pub(crate) fn mailbox(&self) -> Option<&Mailbox> {
        if !self.settings.needs_driver() || self.catalog.rules.is_empty() {
            return None;
        }
        self.shared.as_ref()?.mailbox.as_ref()
    }

    /// Answers a request that changes nothing.
    pub(crate) fn read(&self, request: &Request) -> Response {
        admin::read(&self.member(&self.view()), request)
    }

    /// Carries out a write in this process. Without a driver, it applies to this nginx only.
    fn execute(&self, request: Request, driver: Option<Arc<DriverHandle>>) -> Work<'_, Response> {
        Box::pin(async move {
            let view = self.view();
            let gossips = self.settings.gossip_bind().is_some();
            let controller = Controller::new(self, driver.as_deref(), gossips);
            let member = self.member(&view);
            admin::write(&member, controller, &request).await
        })
    }

    /// Advances a write without blocking. Call it with the same `ticket` until it is ready.
    ///
    /// The ticket identifies the request's tray in the mailbox. It stays `None` while all trays are
    /// taken, so the next call tries to send again.
    pub(crate) fn write(&self, request: &Request, ticket: &Cell<Option<Ticket>>) -> Poll<Response> {
        let Some(mailbox) = self.mailbox() else {
            // A write waits only for a driver, so without one the first poll completes it.
            return poll(&mut self.execute(request.clone(), None));
        };
        let Some(sent) = ticket.get() else {
            let message = json!([request.path, request.query]).to_string();
            if message.len() > Mailbox::MESSAGE_BYTES {
                return Response::error(414, "the request is too long").into();
            }
            ticket.set(mailbox.send(&message, monotonic_now()));
            return Poll::Pending;
        };
        let answer = mailbox.collect(sent);
        match answer.and_then(|text| serde_json::from_str::<(u16, Value)>(&text).ok()) {
            Some((status, body)) => Response::json(status, &body).into(),
            None if sent.has_expired(monotonic_now()) => {
                let error = "the worker that runs gossip did not answer; try again";
                Response::error(503, error).into()
            }
            None => Poll::Pending,
        }
    }

    /// Carries out a message of the mailbox, and gives the answer. `None` leaves a write to the
    /// next driver, because a stall or a reload has stopped this one. spec: ban-22
    fn answer(&self, text: &str, driver: Arc<DriverHandle>) -> Work<'_, Option<String>> {
        if let Some(question) = survey::question_in(text) {
            return Box::pin(async move { Some(survey::answer(driver, question).await) });
        }
        let (path, query) = serde_json::from_str(text).unwrap_or_default();
        // The worker that took the request has checked its access, so it sent no headers.
        let request = Request {
            path,
            query,
            ..Request::default()
        };
        Box::pin(async move {
            let response = self.execute(request, Some(Arc::clone(&driver))).await;
            let is_cut_short = response.status == 503 && driver.is_stopping();
            (!is_cut_short).then(|| message(&response))
        })
    }

    /// A function for the driver's worker to call regularly. It carries out the writes and surveys
    /// that workers have queued, and returns whether any is unfinished.
    pub(crate) fn executor(&self) -> impl FnMut(Option<&Arc<DriverHandle>>) -> bool + '_ {
        let mut running: Vec<(Ticket, Work<'_, Option<String>>)> = Vec::new();
        let mut known = Weak::new();
        move |driver| {
            // A driver restarts when this worker becomes the leader again, and each new driver
            // needs its callbacks. The weak pointer recognises the last driver without keeping it
            // alive.
            let new = driver.filter(|driver| known.as_ptr() != Arc::as_ptr(driver));
            if let Some(driver) = new {
                known = Arc::downgrade(driver);
                // The driver answers the peers' surveys from this nginx's state.
                self.respond_through(driver);
                // The timeline has the totals behind the console's chart. The driver wakes
                // regularly anyway, so it takes the timeline's readings.
                if let Some(events) = crate::memory::events::get() {
                    driver.set_ticker(Box::new(|| events.history().timeline.tick()));
                }
                // These are the rules whose updates may wait longer under heavy load.
                driver.set_deferrable(deferrable(&self.catalog.table));
            }
            let Some(mailbox) = self.mailbox() else {
                return false;
            };
            if let Some(driver) = driver {
                if new.is_some() {
                    // Give the driver this nginx's busiest keys, and its customers for usage
                    // exports.
                    self.report_to(driver);
                    if let (Some(hasher), Some(events)) = (&self.hasher, EVENTS.get().cloned()) {
                        let hides_values = !self.settings.formatter.shows_values();
                        let rules = &self.catalog.table;
                        driver.set_billing(events.billing(rules, hasher, hides_values));
                    }
                }
                while let Some((ticket, text)) = mailbox.receive(monotonic_now()) {
                    running.push((ticket, self.answer(&text, Arc::clone(driver))));
                }
            }
            running.retain_mut(|(ticket, work)| match poll(work) {
                Poll::Ready(None) => {
                    mailbox.put_back(*ticket);
                    false
                }
                Poll::Ready(Some(text)) => {
                    mailbox.answer(*ticket, &text);
                    false
                }
                Poll::Pending => true,
            });
            !running.is_empty()
        }
    }
}

impl Store for Site {
    fn generation(&self, limiter: u64) -> u32 {
        // A reset raises the generation of a limiter, whose rules can be in several zones.
        let rules = self.catalog.rules.iter();
        let rules = rules.filter(|rule| rule.control_ids.limiter == limiter);
        let all = rules.filter_map(|r| {
            Some(
                self.zones[r.zone]
                    .as_ref()?
                    .reset_generation(r.index.into()),
            )
        });
        all.max().unwrap_or(0)
    }

    fn events(&self) -> Option<&Events> {
        crate::memory::events::get()
    }

    fn apply(&self, update: ControlCommand) {
        for (plan, zone) in self.catalog.zones.iter().zip(&self.zones) {
            let Some(zone) = zone.clone() else { continue };
            commands::apply(&(zone, plan.control_ids.clone()), update);
        }
    }
}

impl Admin for Member<'_> {
    fn program(&self) -> &'static str {
        "nginx"
    }

    fn scrape(&self) -> Scrape {
        prometheus::scrape(self)
    }

    fn snapshot_fields(&self) -> Value {
        // `false` leaves out each zone's list of rules.
        self.own_fields(false)
    }

    fn locate(&self, rule: usize) -> Option<(KeyHasher, RuleIdx)> {
        let index = self.driver_index(self.view.catalog.rules.get(rule)?);
        self.hasher.cloned().zip(index.try_into().ok())
    }

    fn decode(&self, rule: usize, key: &[u8], value: &[u8]) -> Vec<u8> {
        self.view.decode(rule, key, value)
    }

    fn key_form(&self, rule: usize, key: &[u8]) -> Option<KeyForm> {
        self.view.key_form(rule, key)
    }

    fn why_clients_are_missed(&self) -> Option<String> {
        let rule = self.view.settings.addresses.blind_rule.as_ref()?;
        Some(format!(
            "rule {rule} takes the connection's address for its client; behind a proxy, add \
             set_real_ip_from"
        ))
    }

    fn trusted_proxies(&self) -> &[Network] {
        &self.view.settings.addresses.trusted
    }

    fn has_secret_key(&self, rule: usize) -> bool {
        self.view
            .catalog
            .rules
            .get(rule)
            .is_some_and(has_secret_key)
    }

    fn is_limit_of_location(&self, rule: usize, limit: u32) -> bool {
        // Each location can give a zone's rule its own burst or number of connections. The admin
        // API shows a key's recorded limit only if some location gives that limit, and otherwise
        // shows the rule's own.
        let by_rule = &self.view.settings.sharing.location_limits;
        let bound = self.view.catalog.rules.get(rule);
        let limits = bound.and_then(|bound| by_rule.get(&bound.rule.name));
        limits.is_some_and(|limits| limits.contains(&limit))
    }

    fn records_denials(&self) -> bool {
        true
    }

    fn counts_by_client(&self, rule: usize) -> bool {
        let Some(bound) = self.view.catalog.rules.get(rule) else {
            return false;
        };
        // The console's search uses the answer only to choose whether a client's row or a key's row
        // comes first, so the test is approximate. A key is taken to hold the client's address if:
        //
        // - its rule has no templates, and so takes the key from attributes, which are not
        //   examined;
        // - it has a forwarded address that bans of clients also follow; or
        // - a template contains `remote_addr`, as `$binary_remote_addr` does. That also accepts
        //   `$realip_remote_addr`, although behind a proxy that is the proxy's address.
        let mut templates = bound.bindings.iter().map(|binding| &binding.template);
        let forwarded = self.view.settings.addresses.forwarded_entries(rule);
        bound.bindings.is_empty()
            || !forwarded.is_empty()
            || templates.any(|template| template.contains("remote_addr"))
    }

    fn explain(&self, domain: &str, descriptors: &[Descriptor], hits: u32) -> Value {
        explain::explain(self, domain.as_bytes(), descriptors, hits)
    }
}
