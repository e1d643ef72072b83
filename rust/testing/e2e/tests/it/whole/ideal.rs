//! What one limiter that saw every request would count. It shares no code with the product.

use std::collections::BTreeMap;

/// What a request under `/task` reserves, unless its adapter cannot be told.
pub(super) const ESTIMATE: u64 = 100;
/// A stream session's estimate and cost.
pub(super) const SESSION: (u64, u64) = (10, 7);
pub(super) const SLOTS: u64 = 3;
/// The requests under `/once` after which a user is banned.
pub(super) const ONCE: u64 = 2;
/// The wrong passwords that an account may have under `/guess`.
pub(super) const GUESSES: usize = 3;

/// The ways into the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Adapter {
    Nginx,
    Stream,
    Module,
    Service,
    ForwardAuth,
    Layer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// A slot, and the reservations `tokens` and `billed`. The second charges only status 200.
    Task,
    /// The same, with an upstream that is down.
    Outage,
    /// Counts failures and hang-ups.
    Login,
    /// An exact limit with a ban.
    Once,
    /// A bucket that delays.
    Slow,
}

/// The head of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head {
    /// What the rules should see.
    pub(super) status: u16,
    /// Whether that travels as the `grpc-status` of a 200.
    pub(super) is_grpc: bool,
    pub(super) tokens: Option<u64>,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) adapter: Adapter,
    pub(super) route: Route,
    pub(super) user: String,
    pub(super) head: Option<Head>,
}

/// The hits and slots that count against each rule and user.
#[derive(Debug, Default)]
pub(super) struct Ideal(pub(super) BTreeMap<(&'static str, String), u64>);

impl Request {
    fn estimate(&self) -> u64 {
        match self.adapter {
            Adapter::Layer | Adapter::ForwardAuth => 1,
            _ => ESTIMATE,
        }
    }

    fn is_failed_login(&self) -> bool {
        self.route == Route::Login && self.head.is_none_or(|head| head.status == 401)
    }
}

impl Ideal {
    fn used(&mut self, rule: &'static str, request: &Request) -> &mut u64 {
        self.0.entry((rule, request.user.clone())).or_default()
    }

    /// Returns whether the request is admitted.
    pub(super) fn begin(&mut self, request: &Request) -> bool {
        let has_slot = request.adapter != Adapter::ForwardAuth;
        match request.route {
            _ if request.adapter == Adapter::Stream => {
                *self.used("sessions", request) += 1;
                *self.used("traffic", request) += SESSION.0;
            }
            Route::Task | Route::Outage => {
                if has_slot && *self.used("parallel", request) == SLOTS {
                    return false;
                }
                if request.route == Route::Task {
                    *self.used("parallel", request) += u64::from(has_slot);
                    *self.used("tokens", request) += request.estimate();
                    *self.used("billed", request) += request.estimate();
                }
            }
            Route::Once if *self.used("once", request) == ONCE => return false,
            Route::Once => *self.used("once", request) += 1,
            Route::Login | Route::Slow => {}
        }
        true
    }

    /// The client has the head. Only Envoy's calls to gabiond wait for the end.
    pub(super) fn respond(&mut self, request: &Request) {
        if request.is_failed_login() && request.adapter != Adapter::Service {
            *self.used("login", request) += 1;
        }
    }

    /// The response has ended or, if there was no head, the client has hung up.
    pub(super) fn end(&mut self, request: &Request) {
        if request.adapter == Adapter::Stream {
            *self.used("sessions", request) -= 1;
            *self.used("traffic", request) -= SESSION.0 - SESSION.1;
        } else if request.route == Route::Task {
            let tokens = request.head.and_then(|head| head.tokens);
            let cost = tokens.filter(|_| request.adapter != Adapter::Layer);
            let cost = cost.unwrap_or(request.estimate());
            let is_billed = request.head.is_none_or(|head| head.status == 200);
            *self.used("parallel", request) -= 1;
            for (rule, cost) in [("tokens", cost), ("billed", cost * u64::from(is_billed))] {
                *self.used(rule, request) += cost;
                *self.used(rule, request) -= request.estimate();
            }
        } else if request.is_failed_login() {
            let is_new = request.head.is_none() || request.adapter == Adapter::Service;
            *self.used("login", request) += u64::from(is_new);
        }
    }
}
