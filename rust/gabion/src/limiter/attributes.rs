//! One descriptor of a request, whose values are listed or read on demand.

use std::net::IpAddr;

use gabion_observe::unmatched::{Sender, Unmatched};
use gabion_pipeline::caller::Caller;
use gabion_rule::{KeyEntries, RuleIdx};

use crate::pipeline::Entry;

#[derive(Clone, Copy)]
pub(crate) struct Attributes<'r> {
    /// `None` is the policy's own.
    pub(crate) domain: Option<&'r [u8]>,
    /// What `match: request` rules see. They skip a descriptor that has only `own` entries.
    pub(crate) all: All<'r>,
    /// What other rules see; they are not evaluated after the response.
    pub(crate) own: Option<&'r [Entry<'r>]>,
}

#[derive(Clone, Copy)]
pub(crate) enum All<'r> {
    Listed(&'r [Entry<'r>]),
    #[cfg_attr(not(feature = "exact"), allow(dead_code))] // only a proxy has these
    Framed(&'r dyn Frame),
}

/// A proxy's request, with the values that its rules have read and derived so far.
pub(crate) trait Frame {
    /// All attributes that have a value, whether or not a rule has asked for them.
    fn entries(&self) -> &[Entry<'_>];

    /// The key of a rule with `match: request`. It is empty if the request lacks it.
    fn key(&self, rule: RuleIdx) -> KeyEntries<'_>;

    /// The client's address. spec: ban-18
    fn client(&self) -> Option<IpAddr>;

    /// Compares a sampled client with the addresses that proxies have forwarded. spec: ban-21
    fn compare_forwarded(&self, caller: &mut Caller);
}

impl<'r> All<'r> {
    #[inline]
    pub(super) fn entries(self) -> &'r [Entry<'r>] {
        match self {
            All::Listed(entries) => entries,
            All::Framed(frame) => frame.entries(),
        }
    }
}

impl<'r> Attributes<'r> {
    #[inline]
    pub(super) fn of(all: &'r [Entry<'r>]) -> Self {
        Self {
            domain: None,
            all: All::Listed(all),
            own: Some(all),
        }
    }

    /// The entries by which it is reported if it matches no rule.
    #[inline]
    pub(super) fn unmatched<'u>(&'u self, sender: Sender, domain: &'u [u8]) -> Unmatched<'u> {
        let all = self.all.entries();
        let is_whole_request = sender == Sender::Attributes && !all.is_empty();
        let entries = match self.own {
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
