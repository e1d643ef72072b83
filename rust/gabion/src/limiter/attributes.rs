//! One descriptor of a request, as the limiter passes it to rule selection.
//!
//! A program lists its attributes in advance. A proxy's attributes each cost a call into the proxy,
//! so they are read on demand through a [`Frame`].

use std::net::IpAddr;

use gabion_observe::unmatched::{Sender, Unmatched};
use gabion_pipeline::caller::Caller;
use gabion_rule::{KeyEntries, RuleIdx};

use gabion_pipeline::Entry;

#[derive(Clone, Copy)]
pub(crate) struct Attributes<'r> {
    /// `None` stands for the limiter's configured domain.
    pub(crate) domain: Option<&'r [u8]>,
    /// What `match: request` rules see. If it is empty, they skip this descriptor.
    pub(crate) all: All<'r>,
    /// What other rules see. `None` marks the charge for a response, which does not evaluate those
    /// rules and does not count as a request.
    pub(crate) pairs: Option<&'r [Entry<'r>]>,
}

/// All attributes of a request: a program's list, or a proxy's view that reads them on demand.
#[derive(Clone, Copy)]
pub(crate) enum All<'r> {
    Listed(&'r [Entry<'r>]),
    #[cfg_attr(not(feature = "exact"), allow(dead_code))] // only a proxy has these
    Framed(&'r dyn Frame),
    /// The request's first descriptor has them. This descriptor only repeats some, and may lack the
    /// forwarded header, so it must not name the client.
    #[cfg_attr(not(feature = "exact"), allow(dead_code))] // only a remote call has these
    InFirst,
}

/// A proxy's request, with the values that its rules have read and derived so far.
pub(crate) trait Frame {
    /// All attributes that have a value, whether or not a rule has asked for them.
    fn entries(&self) -> &[Entry<'_>];

    /// The attributes that a rule with `match: request` counts by. The result is empty if the
    /// request lacks them.
    fn key(&self, rule: RuleIdx) -> KeyEntries<'_>;

    /// The client's address, which bans of networks are compared with. spec: ban-18
    fn client(&self) -> Option<IpAddr>;

    /// Compares a sampled client with the addresses that proxies have forwarded. That shows whether
    /// the supposed client is itself a proxy, so that an operator can be warned before banning it.
    /// spec: ban-21
    fn compare_forwarded(&self, caller: &mut Caller);
}

impl<'r> All<'r> {
    #[inline]
    pub(super) fn entries(self) -> &'r [Entry<'r>] {
        match self {
            All::Listed(entries) => entries,
            All::Framed(frame) => frame.entries(),
            All::InFirst => &[],
        }
    }
}

impl<'r> Attributes<'r> {
    /// A descriptor that both kinds of rules see alike.
    #[inline]
    pub(super) fn of(all: &'r [Entry<'r>]) -> Self {
        Self {
            domain: None,
            all: All::Listed(all),
            pairs: Some(all),
        }
    }

    /// Describes it for the warning about requests that match no rule. `Sender::Attributes` is a
    /// proxy that gives all attributes of a request, and its request is reported by all of them.
    /// Any other is reported by its `pairs`.
    #[inline]
    pub(super) fn unmatched<'u>(&'u self, sender: Sender, domain: &'u [u8]) -> Unmatched<'u> {
        let all = self.all.entries();
        let is_whole_request = sender == Sender::Attributes && !all.is_empty();
        let entries = match self.pairs {
            Some(own) if !is_whole_request => own,
            _ => all,
        };
        Unmatched {
            sender,
            domain,
            entries,
        }
    }
}
